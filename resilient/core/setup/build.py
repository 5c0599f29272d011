"""Keeps the results of `job.build` for the next call of the train function in the same process.

The next call gets the same module with the same parameters. So a rank that has survived a fault
has its state at once, and need not load or copy it.

This is only possible if the train function does not change the module between `job.build` and
`job.protect`. For example, if the function initialises the parameters there, it would do so again
after a fault, and overwrite the trained values. So the parameters are compared the first time. A
module that has changed is built again at each call, and its state is copied from another rank.

The module keeps its parameters, but its train/eval mode and `requires_grad` are reset to what the
factory has set. The fault may have interrupted an evaluation, for example.

Other results, such as data sets, may be the share of one rank. So they are kept only as long as the
process has the same place in the job.

A factory may also change options, global variables or the environment. Each call of the train
function begins with the first values of these, so the changes are repeated (initial_globals.py). If
that is not possible, or if the script has changed the result, the factory is called again.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.optim import Optimizer

from resilient.core.data.base import BaseLoader
from resilient.core.setup.initial_globals import Effects, InitialGlobals
from resilient.core.state.fingerprint import checksums_of
from resilient.core.state.small_state.rng import Generators, RandomState
from resilient.core.state.tensor_memory import pending_writes
from resilient.core.stderr import say
from resilient.errors import ConfigError

Key = tuple[str, int]


class _Built(NamedTuple):
    """The result of a factory.

    Attributes:
        num_calls: the number of calls of `job.build` so far, with those of the factory itself.
        before, after: the random number generators around the call of the factory.
        training, trained: the train/eval modes and `requires_grad` that the factory has set.
        effects: None if this process calls the train function only once.
    """

    result: Any
    num_calls: int
    before: Generators
    after: Generators
    training: list[tuple[nn.Module, bool]]
    trained: list[tuple[nn.Parameter, bool]]
    effects: Effects | None

    @property
    def fits_any_place(self) -> bool:
        """Whether the result is a module, and no option may have got a value from the rank."""
        return isinstance(self.result, nn.Module) and not (self.effects and self.effects.writes)


class BuildCache:
    """The results of `job.build`.

    The key of a result is the name of its factory, and the number of the call of `job.build` in the
    call of the train function.
    """

    def __init__(self) -> None:
        self._built: dict[Key, _Built] = {}
        self._watched: dict[Key, object] = {}  # fingerprints of new modules, until job.protect
        self._changing: set[Key] = set()  # modules that the train function changes itself
        self._num_calls = 0
        self._place: object = None

    def begin_generation(self, place: object = None) -> None:
        """Handle the beginning of a call of the train function, at this place in the job."""
        self._num_calls = 0
        # The last call may have ended before job.protect. Then it is unknown whether the function
        # has changed the watched modules.
        self._built = {
            key: built
            for key, built in self._built.items()
            if key not in self._watched and (place == self._place or built.fits_any_place)
        }
        self._watched, self._place = {}, place

    def build(
        self,
        factory: Callable[[], Any],
        device: torch.device,
        *,
        has_mesh: bool = False,
        initial_globals: InitialGlobals | None = None,
    ) -> Any:
        """Return the result from the last call of the train function, or else a new one.

        With a mesh, modules are not kept, because they belong to the process groups.
        """
        key, random = (name_of(factory), self._num_calls), RandomState()
        self._num_calls += 1
        before = random.read()
        if (built := self._reuse(key, device)) is not None:
            for part, is_training in built.training:
                part.training = is_training
            for param, is_trained in built.trained:
                param.requires_grad_(is_trained)
            states = zip(before, built.before, built.after, strict=True)
            random.write(Generators(*(new if now == old else b"" for now, old, new in states)))
            self._num_calls = built.num_calls
            return built.result
        result, effects = (
            initial_globals.run_factory(factory) if initial_globals else (factory(), None)
        )
        _check(result)
        modules = modules_in(result)
        for module in modules:
            if any(tensor.device != device for tensor in (*module.parameters(), *module.buffers())):
                module.to(device)  # FSDP2 reads all its shards in this call
        if key not in self._changing and not (has_mesh and modules):
            training = [(part, part.training) for module in modules for part in module.modules()]
            trained = [
                (param, param.requires_grad) for module in modules for param in module.parameters()
            ]
            self._built[key] = _Built(
                result, self._num_calls, before, random.read(), training, trained, effects
            )
            if modules:
                self._watched[key] = self._fingerprint(key)
        return result

    def _reuse(self, key: Key, device: torch.device) -> _Built | None:
        """Repeat the effects of a factory and return its result, unless it has to run again."""
        built = self._built.get(key)
        if built is None or any(param.device.type != device.type for param, _ in built.trained):
            return None
        if built.effects is not None and (reason := built.effects.repeat()):
            say(f"job.build() calls {key[0]} again, because {reason}")
            del self._built[key]
            return None
        return built

    def forget_changed(self) -> None:
        """Forget the modules that have changed since they were built. This ends the set-up."""
        for built in self._built.values():
            if built.effects is not None:
                built.effects.made.end_set_up()
        for key, seen in self._watched.items():
            if self._fingerprint(key) != seen:
                self._changing.add(key)
                del self._built[key]
        self._watched.clear()

    @contextmanager
    def allowing_changes(self) -> Iterator[None]:
        """Run a block whose changes to the modules are not repeated after a fault."""
        same = [key for key, seen in self._watched.items() if self._fingerprint(key) == seen]
        yield
        self._watched |= {key: self._fingerprint(key) for key in same}

    def drop_modules(self) -> None:
        """Forget the results that have modules."""
        self._built = {key: built for key, built in self._built.items() if not built.training}
        self._watched.clear()

    def drop(self) -> None:
        """Forget all results, because the training begins again at step 0."""
        self._built.clear()
        self._watched.clear()

    def _fingerprint(self, key: Key) -> object:
        """Return a value that changes with the parameters of a result.

        Version counters are not enough, because `weight.data.normal_()`, for example, does not
        change them. A parameter whose fill is put off is not read, because that would fill it.
        """
        params = [
            param for module in modules_in(self._built[key].result) for param in module.parameters()
        ]
        writes = [pending_writes(param) for param in params]
        readable: dict[str, torch.Tensor] = {
            str(index): param
            for index, param in enumerate(params)
            if not (writes[index] or nn.parameter.is_lazy(param) or param.is_meta)
        }
        return writes, checksums_of(readable)


def modules_in(result: Any) -> list[nn.Module]:
    """Return the result of a factory if it is a module, or the modules in a tuple."""
    return [part for part in _parts_of(result) if isinstance(part, nn.Module)]


def name_of(factory: Any) -> str:
    """Return a name by which the function is recognized in the next call of the train function."""
    factory = getattr(factory, "func", factory)  # functools.partial
    kind = factory if hasattr(factory, "__qualname__") else type(factory)
    return f"{kind.__module__}.{kind.__qualname__}"


def _parts_of(result: Any) -> tuple[Any, ...]:
    return result if isinstance(result, tuple) else (result,)


def _check(result: Any) -> None:
    for part in _parts_of(result):
        if isinstance(part, Iterator | Optimizer | BaseLoader):
            raise ConfigError(
                f"the factory of job.build() returns a {type(part).__name__}, which changes during "
                "the training: create it in the train function itself"
            )
