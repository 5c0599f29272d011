"""Finds the secret with which the nodes of a job keep strangers out. tcp/handshake.py uses it.

The user may give one in a file or in a variable. Otherwise a job without etcd takes the one in the
home directory, which the nodes of most clusters share. A job with etcd keeps a random secret there,
so that the access rules of etcd decide who may join.
"""

import os
import secrets
import stat
import tempfile
from collections.abc import Mapping
from contextlib import suppress

from resilient.errors import ConfigError
from resilient_run.core.rendezvous.conf import SECRET_VARIABLE

HOME_FILE = "~/.resilient-secret"
WAYS = (
    f"Unless the nodes share a home directory, copy {HOME_FILE} from one node to the others, or "
    f"give all of them the same {SECRET_VARIABLE} or --rdzv-conf secret_file=PATH. To let anybody "
    "join, as torchrun does, give all of them --rdzv-conf secret=none"
)
"""The advice for nodes that have no common secret."""
MIN_LENGTH = 16  # Somebody who has recorded a connection could guess a shorter secret.
_MAX_READ = 2**16


def read(conf: Mapping[str, str], of_variable: str | None, *, uses_home: bool) -> bytes:
    """Return the secret, or b"" if there is none. A mistake raises a ConfigError.

    Args:
        conf: the settings of `--rdzv-conf`, which count more than the variable.
        of_variable: the value of the variable. None: it is not set.
        uses_home: take the secret in the home directory if the user has given none.
    """
    if "secret" in conf:
        if conf["secret"].lower() != "none":
            raise ConfigError(
                "--rdzv-conf secret can only be none, because all users of this machine can see "
                f"the command line. Pass a secret with secret_file=PATH or in {SECRET_VARIABLE}"
            )
        if "secret_file" in conf:
            raise ConfigError("--rdzv-conf: give secret=none or secret_file, not both")
        return b""
    if path := conf.get("secret_file"):
        return _of_file(os.path.expanduser(path), f"--rdzv-conf secret_file={path}")
    if of_variable is not None:
        return _of_text(of_variable, SECRET_VARIABLE)
    return _of_file(path := _home_file(), path) if uses_home else b""


def _of_text(text: str, source: str) -> bytes:
    """Return the text without the marks and the white space that editors and tools add. All lines
    count, because the first one may be a comment or the heading of a key."""
    line = "\n".join(map(str.strip, text.removeprefix("\ufeff").strip().split("\n")))
    if len(line) < MIN_LENGTH:
        raise ConfigError(
            f"{source}: the secret has fewer than {MIN_LENGTH} characters. Make one with "
            "`openssl rand -hex 32`"
        )
    return line.encode(errors="surrogateescape")


def _of_file(path: str, source: str) -> bytes:
    try:
        with open(path, encoding="utf-8") as file:
            text, status = file.read(_MAX_READ), os.fstat(file.fileno())
    except (OSError, UnicodeDecodeError) as error:
        why = error.strerror if isinstance(error, OSError) else "not UTF-8"
        raise ConfigError(f"{source}: cannot be read: {why}") from None
    secret = _of_text(text, source)
    # An administrator, or Kubernetes with `fsGroup`, hands a file of root to a group on purpose.
    allowed = stat.S_IRWXU | (stat.S_IRWXG if status.st_uid == 0 else 0)
    if status.st_mode & 0o666 & ~allowed:
        raise ConfigError(
            f"{source}: other users can read or change this file. Run `chmod 600 {path}`, or pass "
            f"the secret in {SECRET_VARIABLE}"
        )
    return secret


def _home_file() -> str:
    """Return the path of the file in the home directory. The first node that needs it creates it.

    A link fails if another node was faster, and no node can read a file that is half written.
    """
    path = os.path.expanduser(HOME_FILE)
    try:
        if not os.path.exists(path):
            with tempfile.NamedTemporaryFile("w", dir=os.path.dirname(path)) as file:  # mode 0600
                print(secrets.token_hex(32), file=file, flush=True)
                os.fsync(file.fileno())
                with suppress(FileExistsError):
                    os.link(file.name, path)
    except OSError as error:
        raise ConfigError(
            f"{path} cannot hold the secret of the job ({error.strerror}). {WAYS}"
        ) from None
    return path
