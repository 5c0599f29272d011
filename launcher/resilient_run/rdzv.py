"""Reads and checks `--nnodes` and the `--rdzv-...` options, which say how the nodes of a job find
each other.

The options have the same meaning as for torchrun. A job on one node needs no rendezvous, whatever
backend is given. The nodes of a larger job meet in etcd, or in a rendezvous that the agent at the
endpoint serves. The table `_TIMES` and the constants above it show how each key of `--rdzv-conf` is
used.
"""

from __future__ import annotations

import difflib
import importlib.metadata
import math
import os
import re
import secrets
import shlex
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from resilient.errors import ConfigError
from resilient.stderr import one_line, write

DEFAULT_PORT = 29400  # the default of torchrun's backend c10d
DEFAULT_MASTER_PORT = 29500  # the default of torchrun's backend static
MAX_ID_LENGTH = 200
MIN_SECRET_LENGTH = 16  # Somebody who has recorded a connection could guess a shorter one.

_IGNORED = (
    "close_timeout",
    "heartbeat_timeout",
    "keep_alive_interval",
    "keep_alive_max_attempt",
    "rank",
    "read_timeout",
    "store_type",
    "use_libuv",
)
"""Keys of torchrun that have no effect here, because `resilient-run` does not need them."""
_C10D_KEYS = ("is_host", "lease", "secret_file")
"""Keys that only the backend c10d has."""


@dataclass(frozen=True)
class RendezvousOptions:
    """How the nodes of the job find each other.

    Attributes:
        backend: "memory" (a job on one node), "etcd3" or "c10d".
        run_id: the id of the job. It is the same on all nodes.
        spec: options that must be the same on all nodes. See resilient.rendezvous.JobSpec.
        secret: the secret of the job, for c10d. b"": there is none.
        etcd: the `EtcdOptions`, for etcd3.
        host, port: the endpoint, for c10d.
        is_host: whether this node serves the rendezvous, for c10d. None: it does if `host` is an
            address of this machine.
        ttl_s: the time that a lease lasts without a renewal.
        connect_timeout_s: how long to wait for the rendezvous at the start.
    """

    backend: str = "memory"
    run_id: str = ""
    spec: Mapping[str, str] = field(default_factory=dict)
    secret: bytes = field(default=b"", repr=False)
    etcd: Any = None
    host: str = ""
    port: int = 0
    is_host: bool | None = None
    ttl_s: int = 10
    connect_timeout_s: float = 60.0

    @property
    def has_peers(self) -> bool:
        return self.backend != "memory"


@dataclass(frozen=True)
class RendezvousArguments:
    """The options of the command line that concern other nodes.

    Attributes:
        nodes: the minimum and the maximum number of nodes.
        endpoints: hosts of the rendezvous. The address of this node is the one from which it
            reaches them. Empty for a job on one node.
        times: times in seconds, by their names in `Config`.
        master_port: port of the first TCPStore. 0: any port.
    """

    options: RendezvousOptions
    nodes: tuple[int, int]
    endpoints: tuple[str, ...]
    times: Mapping[str, float]
    master_port: int


_TIMES = {
    "join_timeout": "min_nodes_timeout_s",
    "timeout": "min_nodes_timeout_s",
    "last_call_timeout": "last_call_s",
    "grow_delay": "grow_delay_s",
    "orphan_timeout": "orphan_timeout_s",
}
"""The field of `Config` that each time in --rdzv-conf sets."""


def read(
    args: Any, translated: Callable[..., Any], secret: str | None = None
) -> RendezvousArguments:
    """Read the options from the result of torchrun's parser.

    Args:
        translated: calls a parser of torchrun, and turns its exceptions into a ConfigError.
        secret: the value of RESILIENT_RDZV_SECRET. None: it is not set.

    Raises:
        ConfigError: an option is wrong.
    """
    from torch.distributed.run import parse_min_max_nnodes

    from resilient.torch_private.elastic import parse_rendezvous_config

    nodes = translated(parse_min_max_nnodes, args.nnodes, f"--nnodes {args.nnodes}")
    args.rdzv_conf = _without_quotes(args.rdzv_conf)
    if not 1 <= nodes[0] <= nodes[1]:
        raise ConfigError(f"--nnodes {args.nnodes}: must be MIN:MAX with 1 <= MIN <= MAX")
    conf = translated(parse_rendezvous_config, args.rdzv_conf, f"--rdzv-conf {args.rdzv_conf}")
    backend = args.rdzv_backend
    if conf:
        conf = _without_unknown_keys(conf)
    if args.standalone and nodes[1] > 1:
        raise ConfigError(f"--standalone is for one node, but --nnodes is {args.nnodes}")
    alone = args.standalone or (nodes == (1, 1) and backend in ("static", "c10d"))
    if alone:
        if args.node_rank:
            raise ConfigError(f"--node-rank {args.node_rank}: with one node it can only be 0")
        run_id = args.rdzv_id if args.rdzv_id not in ("", "none") else _new_run_id(args)
        times = _times(conf, others=conf)
        options = RendezvousOptions(run_id=run_id)
        return RendezvousArguments(options, (1, 1), (), times, args.master_port or 0)
    spec = _spec(args, nodes)
    if backend == "etcd3":
        return _etcd_meeting(args, nodes, conf, spec)
    if backend in ("c10d", "static"):
        return _c10d_meeting(args, nodes, conf, spec, secret)
    if backend in ("etcd", "etcd-v2"):
        raise ConfigError(
            f"--rdzv-backend {backend} uses the v2 API, which etcd has removed. Use etcd3"
        )
    raise ConfigError(f"--rdzv-backend {backend}: must be etcd3, c10d or static")


def _new_run_id(args: Any) -> str:
    """Return a new id that contains the name of the script. The log directory gets the same
    name."""
    name = os.path.basename(os.path.abspath(str(args.training_script))).removesuffix(".py")
    readable = re.sub(r"[^\w.-]", "_", name)[:40]
    return f"{readable}-{time.strftime('%Y%m%d-%H%M%S')}-{secrets.token_hex(2)}"


def _spec(args: Any, nodes: tuple[int, int]) -> dict[str, str]:
    """Return the options that must be the same on all nodes.

    If they differed, a new leader would take other decisions than the old one.
    """
    script = [args.training_script, *args.training_script_args]
    return {
        "the release of resilient": _installed_version(),
        "--nnodes": f"{nodes[0]}:{nodes[1]}",
        "the script and its arguments": shlex.join((["-m"] if args.module else []) + script),
        "--min-world-size": str(args.min_world_size or "not set"),
        "--replace": args.replace,
        "--spares": str(args.spares),
        "--max-restarts": str(args.max_restarts),
    }


def _installed_version() -> str:
    try:
        return importlib.metadata.version("resilient-run")
    except importlib.metadata.PackageNotFoundError:
        return "a source tree"


def _etcd_meeting(
    args: Any, nodes: tuple[int, int], conf: Mapping[str, str], spec: Mapping[str, str]
) -> RendezvousArguments:
    from resilient.rendezvous import etcd_options

    if not args.rdzv_endpoint:
        raise ConfigError("--rdzv-backend etcd3 needs --rdzv-endpoint HOST:PORT[,HOST:PORT...]")
    etcd, rest = etcd_options.etcd_options(args.rdzv_endpoint, conf)
    options = RendezvousOptions(
        backend="etcd3",
        run_id=check_run_id(args.rdzv_id),
        spec=spec,
        etcd=etcd,
        ttl_s=etcd.ttl_s,
        connect_timeout_s=_connect_timeout_s(rest),
    )
    return RendezvousArguments(options, nodes, etcd.endpoints, _times(rest), args.master_port or 0)


def _c10d_meeting(
    args: Any,
    nodes: tuple[int, int],
    conf: Mapping[str, str],
    spec: Mapping[str, str],
    secret: str | None,
) -> RendezvousArguments:
    from resilient.rendezvous import etcd_options
    from resilient_run.addresses import join_host_port, split_host_port

    endpoint, is_host = args.rdzv_endpoint, None
    what = f"--rdzv-endpoint {endpoint}"
    if args.rdzv_backend == "static":
        is_host = int(args.node_rank) == 0
        if not endpoint:
            master = str(args.master_addr).strip("[]")
            endpoint = join_host_port(master, args.master_port or DEFAULT_MASTER_PORT)
            what = "--master-addr and --master-port"
    if not endpoint:
        raise ConfigError(
            f"--nnodes {args.nnodes} with --rdzv-backend c10d needs --rdzv-endpoint HOST[:PORT]. "
            "HOST is the node that serves the rendezvous"
        )
    try:
        host, port = split_host_port(endpoint, DEFAULT_PORT)
    except ValueError:
        raise ConfigError(f"{what}: must be HOST or HOST:PORT") from None
    if "is_host" in conf:
        is_host = _yes_or_no("is_host", conf["is_host"])
    run_id = args.rdzv_id if args.rdzv_id not in ("", "none") else "none"
    options = RendezvousOptions(
        backend="c10d",
        run_id=check_run_id(run_id, needed=False),
        spec=spec,
        secret=_secret(conf, secret),
        host=host,
        port=port,
        is_host=is_host,
        ttl_s=etcd_options.parse_lease(conf.get("lease", str(etcd_options.DEFAULT_TTL_S))),
        connect_timeout_s=_connect_timeout_s(conf),
    )
    rest = {key: value for key, value in conf.items() if key not in _C10D_KEYS}
    return RendezvousArguments(options, nodes, (endpoint,), _times(rest, _C10D_KEYS), 0)


def _secret(conf: Mapping[str, str], secret: str | None) -> bytes:
    """Return the secret of the job, from the file in --rdzv-conf or from the environment."""
    from resilient.rendezvous import etcd_options

    source = "RESILIENT_RDZV_SECRET"
    if "secret_file" in conf:
        source = f"--rdzv-conf secret_file={conf['secret_file']}"
        secret = etcd_options.first_line("secret_file", conf["secret_file"])
    if secret is None:
        return b""
    if len(secret) < MIN_SECRET_LENGTH:
        raise ConfigError(
            f"{source}: the secret has fewer than {MIN_SECRET_LENGTH} characters. Make one with "
            "`openssl rand -hex 32`"
        )
    return secret.encode(errors="surrogateescape")


def check_run_id(run_id: str, *, needed: bool = True) -> str:
    """Return the id of the job.

    Args:
        needed: an id must be given. Otherwise two jobs could have the same one.

    Raises:
        ConfigError: the id cannot be used.
    """
    if needed and run_id in ("", "none"):
        raise ConfigError("give the job an --rdzv-id of its own, and use it on all nodes")
    if run_id == "torchrun":
        raise ConfigError("--rdzv-id torchrun is reserved: choose another id")
    if "/" in run_id or not run_id.isprintable() or len(run_id) > MAX_ID_LENGTH:
        raise ConfigError(
            f"--rdzv-id {run_id[:60]!r}: must be up to {MAX_ID_LENGTH} printable characters "
            "without a slash"
        )
    return run_id


# ---------------------------------------------------------------- --rdzv-conf


def _without_quotes(text: str) -> str:
    """Remove quotes around the whole value. A shell leaves them there if they are doubled."""
    if len(text) < 2 or text[0] != text[-1] or text[0] not in "'\"":
        return text
    write("resilient-run: ignoring the quotes around the value of --rdzv-conf")
    return text[1:-1]


def _without_unknown_keys(conf: Mapping[str, str]) -> dict[str, str]:
    """Remove the keys that no backend has, as torchrun does, and print their names.

    The values are not printed, because one of them may be a password.
    """
    from resilient.rendezvous import etcd_options

    known = {*_TIMES, *_IGNORED, *_C10D_KEYS, *etcd_options.KEYS, "connect_timeout"}
    unknown = []
    for key in conf.keys() - known:
        close = difflib.get_close_matches(key, known, n=1)
        unknown.append(f"{key} (did you mean {close[0]}?)" if close else key)
    if unknown:
        names = ", ".join(sorted(unknown))
        write(f"resilient-run: ignoring unknown keys of --rdzv-conf: {one_line(names)}")
    return {key: value for key, value in conf.items() if key in known}


def _times(
    conf: Mapping[str, str], others: Sequence[str] | Mapping[str, str] = ()
) -> dict[str, float]:
    """Return the times in --rdzv-conf by their names in `Config`, in seconds.

    Args:
        others: further keys that are allowed.

    Raises:
        ConfigError: a time is impossible, or a key belongs to another backend. Such a key may be a
            secret or a certificate, and the job would run without that protection.
    """
    times = {}
    for key, value in conf.items():
        if key in _TIMES:
            times[_TIMES[key]] = _seconds(key, value)
        elif key not in (*_IGNORED, "connect_timeout", *others):
            raise ConfigError(f"--rdzv-conf {key}=… belongs to another --rdzv-backend: remove it")
    return times


def _seconds(key: str, value: str) -> float:
    try:
        seconds = float(value)
    except ValueError:
        seconds = math.nan
    if not 0 < seconds < math.inf and not (
        seconds == 0 and key in ("last_call_timeout", "grow_delay")
    ):
        raise ConfigError(f"--rdzv-conf {key}={value}: must be a positive number")
    return seconds


def _connect_timeout_s(conf: Mapping[str, str]) -> float:
    return _seconds("connect_timeout", conf.get("connect_timeout", "60"))


def _yes_or_no(key: str, value: str) -> bool:
    if value.lower() in ("1", "true", "yes", "t", "y"):
        return True
    if value.lower() in ("0", "false", "no", "f", "n"):
        return False
    raise ConfigError(f"--rdzv-conf {key}={value}: must be true or false")
