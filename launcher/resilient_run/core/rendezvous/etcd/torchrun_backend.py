"""`torchrun --rdzv-backend etcd3`: torch's own launcher, with its rendezvous in etcd's v3 API.

torch finds this plug-in by its entry point if the extra `etcd` is installed:

    torchrun --rdzv-backend etcd3 --rdzv-endpoint host1:2379,host2:2379,host3:2379 \\
        --rdzv-id run-17 --nnodes 2:4 --nproc-per-node 8 --max-restarts 3 train.py

The plug-in keeps torch's rendezvous state under one key of etcd. torch does everything else as with
`--rdzv-backend c10d`, but a job can lose any of its nodes. torch compares the clocks of the nodes,
so synchronise them. `resilient-run` is the launcher that does not need synchronised clocks.

`--rdzv-conf` takes the options of etcd/options.py except `lease`, and those of torch's `c10d`:
`join_timeout`, `last_call_timeout`, `close_timeout`, `heartbeat_timeout`, `keep_alive_interval`,
`keep_alive_max_attempt` and `read_timeout`. If etcd does not answer for `read_timeout` seconds
(60 by default), the agent ends with a RendezvousConnectionError.

torch pickles its state for the plug-in, and it unpickles what the plug-in returns. So the plug-in
stores the state as JSON of a fixed shape. Otherwise, whoever can write to etcd could run code on
every node.
"""

import pickle
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Annotated
from urllib.parse import quote

import msgspec

from resilient.core.private_names import require
from resilient.core.torch_private.names import NEEDED_BY_TORCHRUN
from resilient.errors import ConfigError, RendezvousError
from resilient_run.core.rendezvous.etcd.connection import connect
from resilient_run.core.rendezvous.etcd.options import etcd_options

if TYPE_CHECKING:
    from torch.distributed.elastic.rendezvous import RendezvousHandler, RendezvousParameters
    from torch.distributed.elastic.rendezvous.dynamic_rendezvous import RendezvousBackend

    from resilient_run.core.rendezvous.etcd.client import EtcdClient, KeyValue
else:
    RendezvousBackend = object  # torch is not imported before the plug-in is used

STATE_TTL_S, CLOSED_TTL_S = 300, 20
"""How long etcd keeps the state after the last heartbeat of an agent. The second value is for a job
that has ended. Until then, torch refuses a new job with the same id."""


class TorchrunNode(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The attributes of torch's `_NodeDesc`: an agent of torchrun."""

    addr: str
    pid: int
    local_id: int


Time = Annotated[datetime, msgspec.Meta(tz=True)]


class TorchrunState(msgspec.Struct, forbid_unknown_fields=True):
    """The attributes of torch's `_RendezvousState`, with lists of pairs instead of dictionaries."""

    round: int
    complete: bool
    deadline: Time | None
    closed: bool
    participants: list[tuple[TorchrunNode, int]]
    wait_list: list[TorchrunNode]
    redundancy_list: list[TorchrunNode]
    last_heartbeats: list[tuple[TorchrunNode, Time]]


class EtcdBackend(RendezvousBackend):
    """Keeps torch's rendezvous state in one key of etcd. The tokens are revisions of the key.

    Raises, in every call:
        RendezvousConnectionError: etcd does not answer within `timeout_s`, or refuses.
        RendezvousStateError: the key holds anything but a `TorchrunState`.
    """

    def __init__(self, client: EtcdClient, key: str, timeout_s: float) -> None:
        self._client, self._key, self._timeout_s = client, key.encode(), timeout_s
        self._lease_id, self._ttl_s, self._renewed_s = 0, 0, 0.0

    @property
    def name(self) -> str:
        return "etcd3"

    def get_state(self) -> tuple[bytes, int] | None:
        found = self._read()
        return None if found is None else (self._pickled(found), found.mod_revision)

    def set_state(self, state: bytes, token: int | None = None) -> tuple[bytes, int, bool] | None:
        from resilient_run.core.rendezvous.etcd.client import OutcomeUnknown, Put, modified_at

        attributes = vars(pickle.loads(state))  # torch has pickled this state in this process.
        for name in ("participants", "last_heartbeats"):
            attributes[name] = list(attributes[name].items())
        value = msgspec.json.encode(attributes)
        with _errors_of_torch():
            ttl_s = CLOSED_TTL_S if attributes["closed"] else STATE_TTL_S
            put = Put(self._key, value, self._lease(ttl_s))
            is_unchanged = modified_at(self._key, token or 0)
            try:
                self._client.txn([is_unchanged], [put], timeout_s=self._timeout_s)
            except OutcomeUnknown:
                # The next read shows whether etcd has written the state. The next write asks for a
                # new lease, so that a full etcd ends with its error, and not in an endless loop.
                self._ttl_s = 0
        found = self._read()
        if found is None:
            return None
        return self._pickled(found), found.mod_revision, found.value == value

    def _lease(self, ttl_s: int) -> int:
        """Return a lease that lasts for at least half of this time. Each heartbeat needs one."""
        if ttl_s != self._ttl_s or time.monotonic() > self._renewed_s + ttl_s / 2:
            self._lease_id = self._client.grant(ttl_s, timeout_s=self._timeout_s)
            self._ttl_s, self._renewed_s = ttl_s, time.monotonic()
        return self._lease_id

    def _read(self) -> KeyValue | None:
        with _errors_of_torch():
            found = self._client.get(self._key, timeout_s=self._timeout_s).kvs
        return found[0] if found else None

    def _pickled(self, found: KeyValue) -> bytes:
        """Return a pickle of torch's state with the attributes that etcd has in JSON."""
        from torch.distributed.elastic.rendezvous import RendezvousStateError

        from resilient.core.torch_private.torchrun_handler import NodeDesc, RendezvousState

        def node(stored: TorchrunNode) -> NodeDesc:
            return NodeDesc(stored.addr, stored.pid, stored.local_id)

        try:
            stored = msgspec.json.decode(found.value, type=TorchrunState)
        except msgspec.MsgspecError as error:
            raise RendezvousStateError(
                f"the key {self._key.decode()} in etcd does not hold the state of a rendezvous "
                f"({error}). Delete the key, or choose another --rdzv-id."
            ) from None
        state = RendezvousState()
        state.round, state.complete, state.closed = stored.round, stored.complete, stored.closed
        state.deadline = stored.deadline
        state.participants = {node(one): rank for one, rank in stored.participants}
        state.wait_list = set(map(node, stored.wait_list))
        state.redundancy_list = set(map(node, stored.redundancy_list))
        state.last_heartbeats = {node(one): time for one, time in stored.last_heartbeats}
        return pickle.dumps(state)


@contextmanager
def _errors_of_torch() -> Iterator[None]:
    from torch.distributed.elastic.rendezvous import RendezvousConnectionError

    try:
        yield
    except RendezvousError as error:
        raise RendezvousConnectionError(str(error)) from error


def create_handler(params: RendezvousParameters) -> RendezvousHandler:
    """Create a rendezvous handler from the options of torchrun. Does not wait for etcd.

    Raises:
        ConfigError: an option is wrong, grpcio is not installed, or torch is not supported.
    """
    from torch.distributed import TCPStore
    from torch.distributed.elastic.rendezvous.dynamic_rendezvous import RendezvousTimeout

    require(NEEDED_BY_TORCHRUN)
    from resilient.core.torch_private.torchrun_handler import AgentStoreHandler

    if params.run_id in ("", "none"):
        raise ConfigError("give the job an --rdzv-id of its own, and use it on all nodes")
    conf = {key: str(value) for key, value in params.config.items()}
    options, _ = etcd_options(params.endpoint, conf)
    key = f"{options.prefix}/torchrun/{quote(params.run_id, safe='')}"

    def timeout(name: str) -> timedelta | None:
        duration_s = params.get_as_int(f"{name}_timeout")
        return None if duration_s is None else timedelta(seconds=duration_s)

    handler: RendezvousHandler = AgentStoreHandler.from_backend(
        params.run_id,
        TCPStore("localhost", 0, is_master=True, wait_for_workers=False),
        EtcdBackend(connect(options), key, params.get_as_int("read_timeout") or 60),
        params.min_nodes,
        params.max_nodes,
        params.local_addr,
        RendezvousTimeout(*map(timeout, ("join", "last_call", "close", "heartbeat"))),
        params.get_as_int("keep_alive_interval") or 5,
        params.get_as_int("keep_alive_max_attempt") or 3,
    )
    return handler
