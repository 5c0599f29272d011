"""Lets the large gloo groups of the runtime connect two ranks only when these first talk.

gloo usually connects all pairs of ranks when it creates a group. Each rank then reads the address
of every other one from the store. With `TORCH_GLOO_LAZY_INIT`, it reads only those that it needs.

A first message then blocks until the other rank uses this connection, too. A script that has asked
for gloo alone may not expect this. So the variable is set only for the runtime's own group, and for
groups with several back ends, whether the runtime or the script has named them.

A thread that waits for a connection has no socket that an abort could shut down. *Knocking* frees
it (gloo.py), and needs the rank for which it waits. Only the store shows this rank, because gloo
has just asked for its address. So each lazy group gets a store that notes these ranks.
"""

import functools
import os
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch.distributed as dist
from torch.distributed import distributed_c10d

from resilient.core.patches import patch

MAX_EAGER_RANKS = 16
"""A group of up to so many ranks connects all pairs at once, which takes milliseconds."""
OWN_GROUP = "resilient"
"""The description of the group in which the runtime talks to all ranks."""
VARIABLE = "TORCH_GLOO_LAZY_INIT"
_YES = ("1", "y", "yes", "t", "true")
_MAX_WAITING_THREADS = 8


class _NotingStore(dist.Store):
    """The store of one lazy gloo back end.

    Attributes:
        peers: the ranks whose addresses gloo has asked for, in this order.
    """

    def __init__(self, store: dist.Store) -> None:
        super().__init__()
        self._store, self.group_name, self.peers = store, "", list[int]()

    def set(self, key: str, value: Any) -> None:
        self._store.set(key, value)

    def wait(self, keys: list[str], timeout: Any = None) -> None:
        """Do nothing, because gloo calls `get` next, which waits, too."""

    def get(self, key: str) -> bytes:
        self.peers.append(int(key.rpartition("/")[2]))
        return self._store.get(key)


_stores: list[_NotingStore] = []


def prepare(world_size: int) -> None:
    """Apply the rules of this module to the later groups of this process, if one may be lazy."""
    if world_size > MAX_EAGER_RANKS or VARIABLE in os.environ:
        _install()


@functools.cache  # only the first call has an effect
def _install() -> None:
    patch(distributed_c10d, "_new_process_group_helper", _choosing_mode)
    patch(distributed_c10d.ProcessGroupGloo, "__init__", _noting_peers)


def _choosing_mode(make: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(make)
    def make_group(size: int, rank: int, ranks: Any, backend: str, *args: Any, **more: Any) -> Any:
        may_be_lazy = "," in str(backend) or more.get("group_desc") == OWN_GROUP
        num_before = len(_stores)
        with ExitStack() as call:
            if may_be_lazy and size > MAX_EAGER_RANKS and VARIABLE not in os.environ:
                os.environ[VARIABLE] = "1"
                call.callback(os.environ.pop, VARIABLE)
            group, _ = made = make(size, rank, ranks, backend, *args, **more)
        for store in _stores[num_before:]:
            store.group_name = group.group_name
        return made

    return make_group


def _noting_peers(init: Callable[..., None]) -> Callable[..., None]:
    def create(backend: Any, store: Any, *args: Any, **more: Any) -> None:
        if os.environ.get(VARIABLE, "").lower() in _YES:
            _stores.append(store := _NotingStore(store))
        init(backend, store, *args, **more)

    return create


def peers_of(group: Any) -> list[int] | None:
    """Return the ranks to which this rank has connected in a group. None: it is not lazy."""
    stores = [store for store in _stores if store.group_name == group.group_name]
    return [peer for store in stores for peer in store.peers] if stores else None


def awaited_peers() -> set[int]:
    """Return the ranks for whose connections a thread may be waiting, in any group."""
    return {peer for store in _stores for peer in store.peers[-_MAX_WAITING_THREADS:]}


def forget() -> None:
    """Release the stores. Call this when all groups have ended."""
    _stores.clear()
