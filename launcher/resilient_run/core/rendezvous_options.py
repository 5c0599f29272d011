"""Reads and checks the `--rdzv-...` options, which say how the nodes of a job find each other.

The options have the same meaning as for torchrun. A job on one node needs no rendezvous, whatever
backend is given. The nodes of a larger job meet in etcd, or in a rendezvous that the agent at the
endpoint serves. The constants below show how each key of `--rdzv-conf` is used.
"""

import difflib
import os
import re
import secrets
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from resilient.core import on_demand
from resilient.core.protocol.model import Config
from resilient.core.stderr import write
from resilient.core.torch_private.elastic import parse_rendezvous_config
from resilient.errors import ConfigError
from resilient_run.core.durations import EXAMPLES, seconds_in
from resilient_run.core.network.endpoints import join_host_port, split_host_port
from resilient_run.core.rendezvous.conf import DEFAULT_TTL_S, ETCD_KEYS, SECRET_KEYS, parse_lease

if TYPE_CHECKING:
    from resilient_run.core.rendezvous import secret as job_secret
else:
    job_secret = on_demand.module("resilient_run.core.rendezvous.secret")

DEFAULT_PORT = 29400  # the default of torchrun's backend c10d
DEFAULT_MASTER_PORT = 29500  # the default of torchrun's backend static
MAX_ID_LENGTH = 200
STATIC_TIMEOUT_S = 900.0
"""How long the nodes of torchrun's backend static wait for each other by default."""
CONNECT_TIMEOUT_S = 60.0  # the default of torchrun's read_timeout

_IGNORED = (
    "cas_backoff_max_seconds",
    "close_timeout",
    "heartbeat_timeout",
    "keep_alive_interval",
    "keep_alive_max_attempt",
    "rank",
    "store_type",
    "use_libuv",
)
"""Keys of torchrun that have no effect here, because `resilient-run` does not need them."""
_C10D_KEYS = ("is_host",)
"""Keys that only the backend c10d has."""
_TIMES = {
    "timeout": "min_nodes_timeout_s",
    "join_timeout": "min_nodes_timeout_s",
    "last_call_timeout": "last_call_s",
    "grow_delay": "grow_delay_s",
    "orphan_timeout": "orphan_timeout_s",
}
"""The field of `Config` that each time in --rdzv-conf sets. A later key counts more."""
_WAITS = ("connect_timeout", "read_timeout")
KEYS = {*_TIMES, *_WAITS, *_IGNORED, *_C10D_KEYS, *ETCD_KEYS, *SECRET_KEYS}


@dataclass(frozen=True)
class RendezvousOptions:
    """How the nodes of the job find each other.

    Attributes:
        backend: "memory" (a job on one node), "etcd3" or "c10d".
        run_id: the id of the job. It is the same on all nodes.
        spec: options that must be the same on all nodes. See resilient_run.core.rendezvous.JobSpec.
        secret: the secret that all nodes have outside of etcd. b"": there is none.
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
    connect_timeout_s: float = CONNECT_TIMEOUT_S

    @property
    def has_peers(self) -> bool:
        return self.backend != "memory"

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The addresses of the rendezvous as "host:port". A job on one node has none."""
        if self.backend == "c10d":
            return (join_host_port(self.host, self.port),)
        return self.etcd.endpoints if self.has_peers else ()


def read(args: Any, secret: str | None) -> RendezvousOptions:
    """Return how the nodes find each other. A mistake raises a ConfigError.

    Args:
        args: the values of all options, after `options.read_values`.
        secret: the value of RESILIENT_RDZV_SECRET. None: it is not set.
    """
    backend, conf = args.rdzv_backend, args.rdzv_conf or {}
    run_id = "" if args.rdzv_id == "none" else args.rdzv_id  # "none" is torchrun's default
    if args.standalone and args.nnodes != "1:1":
        raise ConfigError(f"--standalone is for one node, but --nnodes is {args.nnodes}")
    if args.standalone or (args.nnodes == "1:1" and backend in ("static", "c10d")):
        if args.node_rank and backend == "static" and not args.standalone:
            raise ConfigError(f"--node-rank {args.node_rank}: with one node it can only be 0")
        return RendezvousOptions(run_id=run_id or _new_run_id(args))
    if backend == "etcd3":
        options = _etcd(args, conf, run_id)
    elif backend in ("c10d", "static"):
        options = _c10d(args, conf, run_id or "none")
    elif backend in ("etcd", "etcd-v2"):
        raise ConfigError(
            f"--rdzv-backend {backend} uses the v2 API, which etcd has removed. Use etcd3"
        )
    else:
        raise ConfigError(f"--rdzv-backend {backend}: must be etcd3, c10d or static")
    _check_run_id(options.run_id)
    return replace(
        options,
        ttl_s=parse_lease(conf.get("lease", str(DEFAULT_TTL_S))),
        connect_timeout_s=_connect_timeout_s(backend, conf),
        secret=job_secret.read(conf, secret, uses_home=backend != "etcd3"),
    )


def _connect_timeout_s(backend: str, conf: Mapping[str, str]) -> float:
    """Return how long a node waits for the rendezvous. Torchrun has a key for each backend."""
    is_static = backend == "static"
    keys = ("connect_timeout", *(("timeout", "join_timeout") if is_static else ("read_timeout",)))
    default_s = STATIC_TIMEOUT_S if is_static else CONNECT_TIMEOUT_S
    return next((_seconds(key, conf[key]) for key in keys if key in conf), default_s)


def _new_run_id(args: Any) -> str:
    """Return a new id that contains the name of the script. The log directory gets the same
    name."""
    name = os.path.basename(os.path.abspath(str(args.training_script))).removesuffix(".py")
    readable = re.sub(r"[^\w.-]", "_", name)[:40]
    return f"{readable}-{time.strftime('%Y%m%d-%H%M%S')}-{secrets.token_hex(2)}"


def _etcd(args: Any, conf: Mapping[str, str], run_id: str) -> RendezvousOptions:
    if not args.rdzv_endpoint:
        raise ConfigError("--rdzv-backend etcd3 needs --rdzv-endpoint HOST:PORT[,HOST:PORT...]")
    from resilient_run.core.rendezvous.etcd.options import etcd_options

    etcd, _ = etcd_options(args.rdzv_endpoint, conf)
    if not run_id:  # two jobs in one etcd would have the same id
        raise ConfigError("give the job an --rdzv-id of its own, and use it on all nodes")
    _refuse_keys(conf, _C10D_KEYS)
    return RendezvousOptions("etcd3", run_id, etcd=etcd)


def _c10d(args: Any, conf: Mapping[str, str], run_id: str) -> RendezvousOptions:
    endpoint, is_host = args.rdzv_endpoint.strip(), None
    what = f"--rdzv-endpoint {endpoint}"
    if args.rdzv_backend == "static":
        is_host = int(args.node_rank) == 0
        if not endpoint:
            master = str(args.master_addr).strip().strip("[]")
            if master.count(":") == 1:
                raise ConfigError(f"--master-addr {master}: give the port with --master-port")
            endpoint = join_host_port(master, args.master_port or DEFAULT_MASTER_PORT)
            what = "--master-addr and --master-port"
    if not endpoint and args.nnodes.startswith("1:"):
        endpoint = "localhost"  # as for torchrun
    if not endpoint:
        raise ConfigError(
            f"--nnodes {args.nnodes} with --rdzv-backend c10d needs --rdzv-endpoint HOST[:PORT]. "
            "HOST is the node that serves the rendezvous"
        )
    try:
        # Programs write the address in this form for `init_process_group`.
        bare = re.sub("(?i)^tcp://", "", endpoint).rstrip(",/")
        host, port = split_host_port(bare, DEFAULT_PORT)
    except ValueError:
        raise ConfigError(f"{what}: must be HOST or HOST:PORT") from None
    if "is_host" in conf:
        is_host = _yes_or_no("is_host", conf["is_host"])
    _refuse_keys(conf, [key for key in ETCD_KEYS if key != "lease"])
    return RendezvousOptions("c10d", run_id, host=host, port=port, is_host=is_host)


def _check_run_id(run_id: str) -> None:
    if run_id == "torchrun":
        raise ConfigError("--rdzv-id torchrun is reserved: choose another id")
    if "/" in run_id or not run_id.isprintable() or len(run_id) > MAX_ID_LENGTH:
        raise ConfigError(
            f"--rdzv-id {run_id[:60]!r}: must be up to {MAX_ID_LENGTH} printable characters "
            "without a slash"
        )


# ---------------------------------------------------------------- --rdzv-conf


def read_conf(text: str) -> dict[str, str]:
    """Return the settings by their keys.

    Raises:
        ConfigError: a key has no value, or no backend has it. Torchrun ignores such a key, but the
            job would then run without the secret or the certificate that the user has meant. The
            message shows no value, because one may be a password.
    """
    if len(text) > 1 and text[0] == text[-1] and text[0] in "'\"":  # a shell keeps doubled quotes
        write("resilient-run: ignoring the quotes around the value of --rdzv-conf")
        text = text[1:-1]
    try:
        conf = parse_rendezvous_config(text.strip().strip(","))
    except ValueError as error:
        raise ConfigError(f"--rdzv-conf: {error}") from None
    for key in sorted(conf.keys() - KEYS):
        close = difflib.get_close_matches(key.lower(), KEYS, n=1)
        advice = f"did you mean {close[0]}?" if close else "remove it"
        raise ConfigError(f"--rdzv-conf has the unknown key {key[:60]}: {advice}")
    return conf


def times(args: Any, rendezvous: RendezvousOptions) -> dict[str, float]:
    """Return the times of the rendezvous by their names in `Config`, in seconds."""
    conf, found = args.rdzv_conf or {}, {"lease_s": float(rendezvous.ttl_s)}
    if rendezvous.has_peers and args.rdzv_backend == "static":
        found["min_nodes_timeout_s"] = STATIC_TIMEOUT_S
    return found | {name: _seconds(key, conf[key]) for key, name in _TIMES.items() if key in conf}


def job_settings(config: Config) -> dict[str, str]:
    """Return the settings that must be the same on all nodes: the times of `Config` and the lease.

    The other keys only say how one node connects, and some of them are secret.
    """
    seconds = {key: getattr(config, name) for key, name in _TIMES.items() if key != "timeout"}
    seconds["lease"] = config.lease_s
    return {f"--rdzv-conf {key}": f"{value:.15g}" for key, value in seconds.items()}


def _refuse_keys(conf: Mapping[str, str], keys: Sequence[str]) -> None:
    """Refuse keys of another backend. The job would run without their secret or certificate."""
    for key in keys:
        if key in conf:
            raise ConfigError(f"--rdzv-conf {key}=… belongs to another --rdzv-backend: remove it")


def _seconds(key: str, value: str) -> float:
    seconds = seconds_in(value)
    if seconds is None or not (seconds or key in ("last_call_timeout", "grow_delay")):
        raise ConfigError(f"--rdzv-conf {key}={value}: must be a positive time, such as {EXAMPLES}")
    return seconds


def _yes_or_no(key: str, value: str) -> bool:
    if value.lower() in ("1", "true", "yes", "t", "y"):
        return True
    if value.lower() in ("0", "false", "no", "f", "n"):
        return False
    raise ConfigError(f"--rdzv-conf {key}={value}: must be true or false")
