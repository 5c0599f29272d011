"""Reads and checks the options for etcd: `--rdzv-endpoint` and these keys of `--rdzv-conf`.

    key            meaning                                                        default
    cacert         PEM file of the authorities that have signed the certificates of the servers
    cert, key      PEM files with the certificate of the client, and with its key
    user           name of a user of etcd
    password       the password of this user; other users of the machine can see it with `ps`
    password_file  a file whose first line is the password
    prefix         the beginning of all keys of all jobs                          /resilient
    lease          the time without a sign of life after which a node is lost     10

The connection uses TLS if one of the three files is given, or if the endpoints begin with
`https://`. Without `cacert`, the authorities of the system are trusted.

All mistakes are found before a connection is opened, so this module does not import gRPC. Both
`resilient-run` and the backend for torchrun use it.
"""

import ipaddress
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field

from resilient.errors import ConfigError
from resilient_run.core.rendezvous.conf import DEFAULT_TTL_S, ETCD_KEYS, parse_lease, whole_seconds

DEFAULT_PORT = 2379
DEFAULT_PREFIX = "/resilient"
MAX_REMEMBER_S = 365 * 24 * 3600

_SCHEME = re.compile(r"(?:([a-zA-Z][a-zA-Z0-9+.-]*)://)?(.*)")
_HOST_PORT = re.compile(r"(\[[^\]]*\]|[^:\[\]]*)(?::(.*))?")
_HOST = re.compile(r"[A-Za-z0-9_](?:[A-Za-z0-9_.-]*[A-Za-z0-9_.])?")


@dataclass(frozen=True)
class TlsFiles:
    """Paths of PEM files, or "". Without `ca`, the authorities of the system are trusted."""

    ca: str = ""
    cert: str = ""
    key: str = ""


@dataclass(frozen=True)
class EtcdOptions:
    """The options for the connection to etcd.

    Attributes:
        endpoints: "host:port" each, with IPv6 addresses in brackets. There is at least one.
        tls: None: the connection is not encrypted.
        prefix: begins with a slash and does not end with one.
        ttl_s: the time in seconds that the lease of a node lasts without a renewal.
        remember_s: how long etcd remembers that the job has succeeded. 0: not at all.
    """

    endpoints: tuple[str, ...]
    tls: TlsFiles | None = None
    user: str = ""
    password: str = field(default="", repr=False)
    prefix: str = DEFAULT_PREFIX
    ttl_s: int = DEFAULT_TTL_S
    remember_s: int = 0


def etcd_options(endpoint: str, conf: Mapping[str, str]) -> tuple[EtcdOptions, dict[str, str]]:
    """Read the options for etcd.

    Args:
        endpoint: the value of `--rdzv-endpoint`.
        conf: the parsed value of `--rdzv-conf`.

    Returns:
        The options, and the keys of `conf` that do not belong to etcd.

    Raises:
        ConfigError: a value is wrong, or the file with the password cannot be read.
    """
    endpoints = _endpoints(endpoint)
    user, password = conf.get("user", ""), _password(conf)
    if bool(user) != bool(password):
        raise ConfigError(
            "--rdzv-conf: the user needs a password. Add password_file=PATH"
            if user
            else "--rdzv-conf: the password needs a user. Add user=NAME"
        )
    options = EtcdOptions(
        endpoints=tuple(dict.fromkeys(address for _, address in endpoints)),
        tls=_tls({scheme for scheme, _ in endpoints}, conf),
        user=user,
        password=password,
        prefix=_prefix(conf.get("prefix", DEFAULT_PREFIX)),
        ttl_s=parse_lease(conf.get("lease", str(DEFAULT_TTL_S))),
        remember_s=whole_seconds("remember", conf.get("remember", "0"), 0, MAX_REMEMBER_S),
    )
    return options, {key: value for key, value in conf.items() if key not in ETCD_KEYS}


# ---------------------------------------------------------------- single options


def _endpoints(text: str) -> list[tuple[str, str]]:
    """Return the scheme and "host:port" of each endpoint in a text like "a,https://b:2380"."""
    if not (words := text.replace(",", " ").split()):
        raise ConfigError("--rdzv-endpoint is missing: give HOST[:PORT][,HOST[:PORT]...] of etcd")
    return [_endpoint(word) for word in words]


def _endpoint(text: str) -> tuple[str, str]:
    wrong = f"--rdzv-endpoint: {text!r} is not HOST[:PORT]"
    scheme, rest = _SCHEME.fullmatch(text).groups()  # type: ignore[union-attr]  # always matches
    scheme = "" if scheme is None or scheme.lower() == "tcp" else scheme.lower()
    if scheme not in ("", "http", "https"):
        raise ConfigError(f"{wrong}: use http:// or https:// instead of {scheme}://")
    rest = rest.removesuffix("/")
    if rest.count(":") > 1 and not rest.startswith("["):
        raise ConfigError(f"{wrong}: write an IPv6 address in brackets, [{rest}]")
    match = _HOST_PORT.fullmatch(rest)
    if match is None:
        raise ConfigError(wrong)
    host, port = match[1], match[2] if match[2] is not None else str(DEFAULT_PORT)
    if not _is_host(host):
        raise ConfigError(f"{wrong}: {host!r} is neither a name nor an address")
    if not (port.isascii() and port.isdigit() and 1 <= int(port[:6]) <= 65535):
        raise ConfigError(f"{wrong}: the port must be 1 to 65535")
    return scheme, f"{host}:{int(port)}"


def _is_host(host: str) -> bool:
    if not host.startswith("["):
        return _HOST.fullmatch(host) is not None
    try:
        ipaddress.IPv6Address(host[1:-1])
    except ValueError:
        return False
    return True


def _tls(schemes: set[str], conf: Mapping[str, str]) -> TlsFiles | None:
    files = TlsFiles(*(os.path.expanduser(conf.get(key, "")) for key in ("cacert", "cert", "key")))
    if bool(files.cert) != bool(files.key):
        raise ConfigError("--rdzv-conf: cert and key belong together. Give both, or neither")
    if "https" in schemes and len(schemes) > 1:
        raise ConfigError("--rdzv-endpoint: give https:// for each endpoint, or for none")
    if files == TlsFiles():
        return files if "https" in schemes else None
    if "http" in schemes:
        raise ConfigError(
            "--rdzv-conf has certificates, but --rdzv-endpoint begins with http://. Use https://"
        )
    return files


def _password(conf: Mapping[str, str]) -> str:
    path = conf.get("password_file", "")
    if not path:
        return conf.get("password", "")
    if "password" in conf:
        raise ConfigError("--rdzv-conf: give password or password_file, not both")
    source = f"--rdzv-conf password_file={path}"
    try:
        with open(os.path.expanduser(path), encoding="utf-8-sig") as file:
            line = file.readline().rstrip("\r\n")
    except (OSError, UnicodeDecodeError) as error:
        why = error.strerror if isinstance(error, OSError) else "not UTF-8"
        raise ConfigError(f"{source}: cannot be read: {why}") from None
    if not line:
        raise ConfigError(f"{source}: its first line is empty")
    return line


def _prefix(text: str) -> str:
    prefix = text.rstrip("/")
    if not prefix.startswith("/") or not prefix.isprintable() or "//" in prefix:
        raise ConfigError(f"--rdzv-conf prefix={text}: must be like {DEFAULT_PREFIX}")
    return prefix
