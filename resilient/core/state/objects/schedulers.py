"""Restores a scheduler into the containers, arrays and tensors that its set-up has made.

The `load_state_dict()` of torch replaces all attributes, but the script may have other names for
them; see values.py. So a checkpoint notes where the objects of the set-up still are. After a load,
they get the loaded content, and return to these places.
"""

from collections import deque
from collections.abc import Callable, Collection
from operator import setitem
from typing import Any

import numpy
from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler

from resilient.core.state.encoding import encode
from resilient.core.state.fingerprint import digest_of, with_checksums
from resilient.core.state.manifest import MadeAs
from resilient.core.state.objects.protectable import Protectable
from resilient.core.state.objects.values import fill, parts_of
from resilient.core.state.objects.walk import elements_of, is_constant

_FILLED = (list, dict, set, deque, numpy.ndarray, Tensor)


class ProtectedScheduler(Protectable):
    """A scheduler in one call of the train function.

    Attributes:
        made_as: that of the state which was read last, or which will be loaded next.

    Args:
        parameters: the ids of the protected parameters, which are restored in another way.
    """

    def __init__(self, name: str, scheduler: LRScheduler, parameters: Collection[int]) -> None:
        self._name, self._scheduler, self._parameters = name, scheduler, parameters
        self.made_as: MadeAs = {}
        self._made: dict[str, Any] = {}
        self._origins: dict[int, tuple[str, int]] = {}  # the values for `made_as`, by id
        _visit(name, scheduler, scheduler.state_dict(), self._note_made)

    def state_dict(self) -> dict[str, Any]:
        state, self.made_as = self._scheduler.state_dict(), {}
        _visit(self._name, self._scheduler, state, self._note_place)
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._scheduler.load_state_dict(state)
        _visit(self._name, self._scheduler, self._scheduler.state_dict(), self._put_back)

    def _note_made(self, path: str, value: Any, state: Any) -> Any:
        self._made[path], self._origins[id(value)] = value, (path, _digest(state, path))
        return value

    def _note_place(self, path: str, value: Any, state: Any) -> Any:
        if id(value) in self._origins:
            self.made_as[path] = self._origins[id(value)]
        return value

    def _put_back(self, path: str, value: Any, state: Any) -> Any:
        first_path, first_digest = self.made_as.get(path, ("", 0))
        if (made := self._made.get(first_path)) is None or id(value) in self._origins:
            return value
        # The object may have the options with which a user has started the job again.
        if _digest(state, path) == first_digest != self._origins[id(made)][1]:
            return value
        if getattr(made, "dtype", None) != getattr(value, "dtype", None):
            return value
        if isinstance(made, Tensor) and made.shape == value.shape and 0 in made.stride():
            return made if made.equal(value) else value  # nothing can be copied into it
        return made if id(made) in self._parameters else fill(made, value)


def _visit(path: str, value: Any, state: Any, choose: Callable[[str, Any, Any], Any]) -> Any:
    """Replace each part of a value that its state has too by `choose`, the deepest ones first."""
    elements = elements_of(state)
    one_of_each_type = dict(zip(map(type, elements), elements, strict=True)).values()
    if not all(map(is_constant, one_of_each_type)):
        parts = parts_of(value)
        for key, saved in parts_of(state).items():
            if is_constant(saved) or key not in parts:
                continue
            if (new := _visit(f"{path}.{key}", parts[key], saved, choose)) is parts[key]:
                continue
            if isinstance(value, tuple):
                value = tuple.__new__(type(value), (*value[:key], new, *value[key + 1 :]))
            else:
                (setitem if isinstance(value, _FILLED) else object.__setattr__)(value, key, new)
    return choose(path, value, state) if isinstance(value, _FILLED) else value


def _digest(state: Any, path: str) -> int:
    return digest_of(encode(with_checksums(state, path)))
