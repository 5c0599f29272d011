"""Declares a state that a framework has divided among the ranks in its own way."""

from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping, Sequence
from contextlib import ExitStack
from functools import cache, partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from resilient.core.patches import patch
from resilient.core.state.manifest import FlatRange, axes_of
from resilient.core.state.objects.protectable import Protectable
from resilient.core.state.snapshot import Tensors
from resilient.core.state.watch import WriteWatch
from resilient.core.torch_private.tensors import unwrapped


class Range(NamedTuple):
    """The elements start..stop-1 of a flattened parameter, which lie in a flat partition.

    Attributes:
        keys: those of the parameter in the `state_dict()` of the model. A tied one has several.
        shape: that of the whole parameter.
        offset: the index of the first of these elements in the partition.
        module: the protected module that has these keys, if it is not `Shard.model`.
    """

    keys: Sequence[str]
    shape: Sequence[int]
    start: int
    stop: int
    offset: int
    module: nn.Module | None = None


class Slice(NamedTuple):
    """The place of a parameter or a buffer of this rank in the undivided model.

    Attributes:
        key, shape: those of the whole tensor in the `state_dict()` of that model.
        axes: (dim, size, position, split_factor) for each group of ranks that cuts the tensor. The
            dim has `split_factor` equal sections, and the rank has one of `size` pieces of each.
    """

    key: str
    shape: Sequence[int]
    axes: Sequence[tuple[int, int, int, int]] = ()

    @classmethod
    def of_dtensor(cls, key: str, tensor: Any) -> Slice:
        """Return the slice that this rank has of a DTensor."""
        return cls(key, tensor.shape, axes_of(key, tensor))


class Shard(Protectable):
    """Base class of this rank's share of a state that only a framework can divide.

    Protect such an object on every rank. All protected objects of a rank then form its shard. They
    may have flat partitions, or DTensors on any mesh. The job keeps a shard by reference, and
    copies it to the memory of the nodes and to disk as it is. So the number of ranks is fixed,
    unless the shard describes its `partitions`. The framework averages the gradients itself.

    Attributes:
        number: ranks with the same number are replicas, and can give each other their state. None
            means that this rank has no replica.
        layout: the settings on which the division depends, in any words. A checkpoint with another
            layout is refused, or resharded.
        model: the protected module whose parameters lie in the `partitions`.
        can_reshard: the `partitions` are all tensors that differ between the ranks. Each of them
            with optimizer state is a parameter of an optimizer. The number of ranks may change.
        derives_late: the framework completes the derived parameters only after the step has ended.
            Otherwise the job refuses those that differ from the checkpoint after `restored`.
    """

    number: int | None = None
    layout: str = ""
    derives_late: bool = False
    model: nn.Module | None = None
    can_reshard: bool = False

    def parts(self) -> Mapping[str, Any]:
        """Return further objects to protect by name, such as modules, optimizers and schedulers.

        The trained tensors may change only from the step of one of these optimizers to its end.
        """
        return {}

    def partitions(self) -> Iterable[tuple[Tensor, Sequence[Range]]]:
        """Return each protected flat tensor with a range for each of its parameters, also for one
        of which this rank has no element. The elements outside of all ranges are padding.

        `resilient export` joins the weights from them. A partition that only an optimizer has
        contains master weights.
        """
        return ()

    def slices(self) -> Mapping[nn.Module, Mapping[str, Slice]] | None:
        """Return the protected modules that have only a part of the model, as with tensor, pipeline
        or expert parallelism, each with the slices of its tensors by their keys.

        `resilient export` joins these modules of all ranks, under the name of `model`. A tensor
        without a slice is whole, and keeps its key. None means that only the framework can join the
        shards, which is the default without `partitions`. Use no collective.
        """
        return {} if any(self.partitions()) else None

    def derived(self) -> Iterable[Tensor]:
        """Return the parameters of protected modules that the job must neither save nor write, such
        as weights that are gathered from the shares of all ranks."""
        return ()

    def restored(self) -> None:
        """Compute the derived parameters, after a restore has written all objects.

        All ranks call this together, so it may use collectives.
        """

    def state_dict(self) -> Any:
        return {}

    def load_state_dict(self, state: Any) -> None:
        pass


class OptimizerView(Optimizer):
    """Shows the update of a framework as one step of an ordinary optimizer.

    A framework may call its inner optimizer several times in an update, with other parameter groups
    each time, or not at all after an overflow. So the hooks of the inner optimizer do not show
    where the state changes. Protect `view = OptimizerView(inner, groups)` instead. Make each update
    with `view.update(function, *arguments)`.

    Args:
        inner: has the state and the hyperparameters. The view shares both with it.
        groups: the tensors that each of its parameter groups trains.
    """

    def __init__(self, inner: Optimizer, groups: Sequence[Sequence[Tensor]]) -> None:
        self._inner = lambda: inner  # an attribute would count as a further optimizer
        self._due: list[Callable[[], object]] = []
        super().__init__([{"params": []}], {})
        views: list[Any] = [
            _GroupView(inner, index, list(group)) for index, group in enumerate(groups)
        ]
        self.param_groups = views

    @property
    def inner(self) -> Optimizer:
        return self._inner()

    @property
    def state(self) -> Any:
        return self.inner.state

    @state.setter
    def state(self, first: Any) -> None:
        """Drop the empty state that the constructor of `Optimizer` creates."""

    def update(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Call the function of the framework that makes the update, and return its result.

        If the job skips the step, the function still runs, so that it frees its gradients. The
        inner optimizer does nothing then.
        """
        self._due = [lambda: function(*args, **kwargs)]
        result = self.step()
        if not self._due:
            return result
        with ExitStack() as skipped:
            patch(self.inner, "step", lambda _: lambda *_, **__: None, until=skipped)
            return self._due.pop()()

    def step(self, closure: Any = None) -> Any:
        return self._due.pop()()


class _GroupView(MutableMapping[str, Any]):
    """A parameter group of an optimizer, with a list of parameters that stays the same."""

    def __init__(self, optimizer: Optimizer, index: int, params: list[Tensor]) -> None:
        self._optimizer, self._index, self._params = optimizer, index, params

    @property
    def _values(self) -> dict[str, Any]:
        return self._optimizer.param_groups[self._index]

    def __getitem__(self, key: str) -> Any:
        return self._params if key == "params" else self._values[key]

    def __setitem__(self, key: str, value: Any) -> None:
        self._values[key] = value

    def __delitem__(self, key: str) -> None:
        del self._values[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)


def shards_in(objects: Mapping[str, Any]) -> dict[str, Shard]:
    """Return the shards among the protected objects, by name."""
    return {name: value for name, value in objects.items() if isinstance(value, Shard)}


def derived_ids(objects: Mapping[str, Any]) -> set[int]:
    """Return the identities of all results of `Shard.derived`."""
    return {id(tensor) for shard in shards_in(objects).values() for tensor in shard.derived()}


def ranges_in(objects: Mapping[str, Any], names: Mapping[int, str]) -> dict[str, list[FlatRange]]:
    """Return `Manifest.ranges`. A weight has the name that it would have without partitions.

    Args:
        names: those of the protected tensors, by id.
    """
    found = {}
    for shard in shards_in(objects).values():
        name_of = cache(partial(name_of_module, objects, shard))
        for tensor, ranges in shard.partitions():
            name = names[id(tensor)]
            prefix = prefix_of_ranges(objects, name)
            # A partition of ZeRO 2 has few of the parameters. One without any still needs a name.
            filled = [piece for piece in ranges if piece.start < piece.stop] or ranges[:1]
            found[name] = [
                FlatRange(f"{prefix}{name_of(module)}.{keys[0]}", (*shape,), start, stop, offset)
                for keys, shape, start, stop, offset, module in filled
            ]
    return found


def prefix_of_ranges(objects: Mapping[str, Any], partition: str) -> str:
    """Return what tells the names of the master weights in a partition from those of the weights.
    It is "" if the partition with this name has the weights themselves."""
    owner = partition.partition(".")[0]
    return f"{owner}.param." if isinstance(objects[owner], Optimizer) else ""


def name_of_module(objects: Mapping[str, Any], shard: Shard, module: nn.Module | None) -> str:
    """Return the name under which a module of a shard is protected, with or without its wrappers.
    None stands for `Shard.model`."""
    wanted = shard.model if module is None else module
    assert wanted is not None
    modules = (item for item in objects.items() if isinstance(item[1], nn.Module))
    return next(name for name, other in modules if unwrapped(other) is unwrapped(wanted))


def without_derived_checksums[T](objects: Mapping[str, Any], saved: dict[str, T]) -> dict[str, T]:
    """Leave out the results of `derived_checksums`, whose order may depend on the partitions."""
    own = _complete_derived(objects)
    return {key: value for key, value in saved.items() if key not in own}


def derived_checksums(objects: Mapping[str, Any]) -> Tensors:
    """Return a number for each derived parameter, in a few tensors. This waits for no device."""
    return {key: _checksums_of(params) for key, params in _complete_derived(objects).items()}


def wrongly_derived(objects: Mapping[str, Any], saved: Tensors) -> list[str]:
    """Return the paths of the parameters that do not fit an earlier `derived_checksums`."""
    wrong = set[int]()
    for key, params in _complete_derived(objects).items():
        before = saved[key].tolist() if key in saved else ()  # it may come from another device
        found = zip(params, before, _checksums_of(params).tolist(), strict=False)
        wrong.update(id(param) for param, old, new in found if old and new and old != new)
    modules = (item for item in objects.items() if wrong and isinstance(item[1], nn.Module))
    return [
        k for name, module in modules for k, p in module.named_parameters(name) if id(p) in wrong
    ]


def _complete_derived(objects: Mapping[str, Any]) -> dict[str, list[Tensor]]:
    found: dict[str, list[Tensor]] = {}
    for name, shard in shards_in(objects).items():
        if not shard.derives_late:
            for param in shard.derived():
                found.setdefault(f"{name}.derived.{param.device.type}", []).append(param)
    return found


def _checksums_of(params: list[Tensor]) -> Tensor:
    """Return one number for each parameter. It is 0 while the framework has freed its memory."""
    numbers = torch.zeros(len(params), dtype=torch.int64, device=params[0].device)
    watch = WriteWatch({str(index): param for index, param in enumerate(params)})
    for name, place in watch.plan.places.items():
        if len(data := watch.on_devices[place.device][place.start : place.end]):
            numbers[int(name)] = data.cumsum(0).cumsum_(0).sum() + len(data)
    return numbers
