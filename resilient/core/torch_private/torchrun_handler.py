"""The rendezvous handler that plain torchrun gets with `--rdzv-backend etcd3`."""

from datetime import timedelta
from typing import Any

from torch.distributed import Store, TCPStore
from torch.distributed.elastic.rendezvous import dynamic_rendezvous

NodeDesc = dynamic_rendezvous._NodeDesc
RendezvousState = dynamic_rendezvous._RendezvousState

CONNECT_TIMEOUT = timedelta(seconds=60)


class AgentStoreHandler(dynamic_rendezvous.DynamicRendezvousHandler):
    """torch's rendezvous handler, changed so that a job may lose any of its nodes.

    torch uses a single TCPStore for all agents of a job. If the job loses the node that serves this
    store, the job ends. Here, every agent serves a TCPStore, and the agents of a round share the
    store of rank 0. `from_backend` takes the store that this agent serves.

    The other agents must know the port of this store. So the port is the `local_id` in the agent's
    `NodeDesc`. torch only needs the `local_id` to be unique in the process.
    """

    def __init__(
        self, node: NodeDesc, settings: Any, backend_name: str, store: TCPStore, state_holder: Any
    ) -> None:
        node = NodeDesc(node.addr, node.pid, store.port)
        super().__init__(node, settings, backend_name, store, state_holder)

    def _get_store(self) -> Store:
        """Return the store that the agents of this round share. torch calls this in each round."""
        # Make torch create a new store for the workers, too. In the store of the last round, they
        # would find the addresses of workers that have ended, and fail.
        self._bootstrap_store_info = self._shared_tcp_store_server = None
        participants = self._state_holder.state.participants
        first = min(participants, key=participants.__getitem__)
        if first == self._this_node:
            return self._wrap_store(self._store)
        store = TCPStore(first.addr, first.local_id, is_master=False, timeout=CONNECT_TIMEOUT)
        return self._wrap_store(store)
