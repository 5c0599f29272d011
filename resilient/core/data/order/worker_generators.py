"""Reads and sets the generators of persistent data workers at the beginning of a pass.

Such a worker is seeded once, and its generators go on through all epochs. Without their states, a
kept loader could return to its position only by reading all these epochs again.

The loader is the script's own, so its workers run no code of the job. But torch sends each of them
a message when a pass begins, and waits for it to come back. The worker has then loaded all earlier
requests, and none of the new ones. Pickle does the rest: a `_Question` in this message turns into
a `_WorkerReply` in the worker, and this one into a call of `WorkerGenerators._receive` in the rank.
"""

import itertools
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any
from weakref import WeakValueDictionary

import msgspec
from torch.utils.data import DataLoader, get_worker_info

from resilient.core.data.processes import Drawn
from resilient.core.data.variables import Values, VariableWatch
from resilient.core.state.small_state.rng import RandomState
from resilient.core.torch_private.data_loader import seed_as_data_worker, send_at_next_pass

KEY = "(generators of data workers)"
"""The key of each state begins with this. No path of a variable does."""

_numbers = itertools.count()
_waiting = WeakValueDictionary[int, "WorkerGenerators"]()


class WorkerGenerators:
    """The exchange with the workers of one DataLoader. It is made once, if a pass begins.

    Args:
        path: the place of the loader in the pipeline.
        states: the workers take those that have their keys.
        note: gets the key and the state of each worker that has drawn. Any thread may call it.
    """

    def __init__(
        self, loader: DataLoader, path: str, states: Values, note: Callable[[str, bytes], None]
    ) -> None:
        self._loader, self._note, self._num_missing = loader, note, loader.num_workers
        _waiting[number := next(_numbers)] = self
        send_at_next_pass(loader, _Question(number, f"{KEY}{path} ", states))

    def _receive(self, key: str, state: bytes) -> None:
        if state:
            self._note(key, state)
        self._num_missing -= 1
        if not self._num_missing:  # a further pass must go on from the end of this one
            send_at_next_pass(self._loader, None)


@dataclass(frozen=True)
class _Question:
    number: int
    prefix: str
    states: Mapping[str, bytes]

    def __reduce__(self) -> tuple[Any, ...]:
        return _answer, (self.number, self.prefix, self.states)


@dataclass(frozen=True)
class _WorkerReply:
    number: int
    key: str
    state: bytes

    def __reduce__(self) -> tuple[Any, ...]:
        return _deliver, (self.number, self.key, self.state)


def _answer(number: int, prefix: str, states: Mapping[str, bytes]) -> _WorkerReply:
    """Take the given state, if there is one, and return the present one. This runs in a worker."""
    info: Any = get_worker_info()
    key, state = f"{prefix}{info.id}", b""
    with suppress(Exception):  # it would end the worker; the checksums show what is missing
        generators, watch = RandomState(), VariableWatch(info.dataset)
        if key in states:
            given = msgspec.msgpack.decode(states[key], type=Drawn)
            generators.write(given.of_process)
            watch.fill_generators(given.of_data)
        now = generators.read()
        try:  # each checkpoint has the state, so it leaves out the generators that are still unused
            seed_as_data_worker(info.seed - info.id, info.id)
            drawn = Drawn(now.without(generators.read()), watch.generators())
        finally:
            generators.write(now)
        state = b"" if drawn == Drawn() else msgspec.msgpack.encode(drawn)
    return _WorkerReply(number, key, state)


def _deliver(number: int, key: str, state: bytes) -> None:
    if (exchange := _waiting.get(number)) is not None:
        exchange._receive(key, state)
