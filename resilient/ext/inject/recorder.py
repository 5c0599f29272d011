"""Writes a summary of a rank's state after each optimizer step, for `resilient check`.

The recorder reads the objects of the script, and not the copies of the runtime. So it sees the same
things under plain torch, and it also sees what the runtime fails to restore.

It does not rely on what `job.protect` takes for the state. Besides what an object shows, it records
the *hidden* values: the attributes of modules and optimizers, private attributes, and those that a
`state_dict()` leaves out. It does not look at the private parts of libraries.
"""

import functools
import math
import os
import zlib
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any

import msgspec
import numpy
import numpy.random  # only then are its generators seeded and watched
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader

from resilient.core.data.base import BaseLoader, StandIn
from resilient.core.data.contents import checksum_of, leaves_of
from resilient.core.data.kept import KeptLoader
from resilient.core.data.kinds import is_stream
from resilient.core.data.loader import JobLoader
from resilient.core.devices.device import is_capturing
from resilient.core.packages import Packages
from resilient.core.patches import patch
from resilient.core.state.fingerprint import checksums_of
from resilient.core.state.objects.marks import fingerprints
from resilient.core.state.objects.optimizer_values import plain_parts
from resilient.core.state.objects.plain import Fields
from resilient.core.state.objects.protectable import Protectable, Replicated
from resilient.core.state.objects.shard import Shard, derived_ids, shards_in
from resilient.core.state.objects.values import is_generator
from resilient.core.state.objects.walk import (
    CODE,
    CONTAINERS,
    MAX_OPENED,
    Fate,
    Ruling,
    attributes_of,
    elements_of,
    is_readable,
    parts_in,
)
from resilient.core.state.small_state.rng import RandomState
from resilient.core.torch_private.tensors import is_dtensor, local_tensor
from resilient.errors import ConfigError
from resilient.ext.inject.check_records import PATHS, Digest, Heading, Role, StepRecord, TrialRun

NUM_COLUMNS = 7
"""The sketch of a tensor has its norm, and the sums of so many columns."""

_WITHOUT_STATE = (*CODE, DataLoader, StandIn, set, frozenset)  # a set has no fixed order
_KNOWN_ATTRIBUTES = frozenset({*vars(nn.Module()), "state", "param_groups"})
"""Attributes of modules and optimizers whose content has other roles."""
_KEPT = Ruling(Fate.REFERENCE, "a replica or a checkpoint has these tensors")
_packages = functools.cache(Packages)
_MAX_DEPTH = 20
_TF32_EPSILON = 2.0**-10
_inputs: dict[int, list[int]] = {}
"""The checksum of each input row since the last record, by the id of a protected module."""
_epsilons = {0.0}
"""The precisions that the forward passes have had. Hooks are plain functions with global results,
because the script may copy or pickle a module together with its hooks."""


def simplify_layers() -> None:
    """Turn dropout off, and let BatchNorm normalise each sample by itself."""

    def attention(*args: Any, dropout_p: float = 0.0, **kwargs: Any) -> Any:
        return attend(
            *(0.0 if place == 4 else argument for place, argument in enumerate(args)), **kwargs
        )

    def batch_norm(x: Tensor, mean: Any, variance: Any, *args: Any, **kwargs: Any) -> Tensor:
        return functional.group_norm(x, 1, *args[:2])

    for name in ("dropout", "dropout1d", "dropout2d", "dropout3d", "alpha_dropout"):
        patch(functional, name, lambda _: lambda input, *args, **kwargs: input)
    attend = patch(functional, "scaled_dot_product_attention", lambda _: attention)
    patch(functional, "batch_norm", lambda _: batch_norm)
    patch(nn.SyncBatchNorm, "forward", lambda _: nn.BatchNorm1d.forward)


class Recorder:
    """Records the protected objects of one rank in one generation.

    Attributes:
        last_step: the step of the newest record, or -1.

    Args:
        name: "GENERATION-RANK".
        step: returns the number of the step in progress.
    """

    def __init__(
        self, trial: TrialRun, objects: Mapping[str, Any], name: str, step: Callable[[], int]
    ) -> None:
        self._path = os.path.join(trial.directory, f"{name}.jsonl")
        self._objects, self.last_step = objects, -1
        self.optimizers = [value for value in objects.values() if isinstance(value, Optimizer)]
        if not self.optimizers:
            raise ConfigError("resilient check needs an optimizer in job.protect()")
        self._modules = [value for value in objects.values() if isinstance(value, nn.Module)]
        self._generators = RandomState()
        self._random = self._read_generators()
        _inputs.clear()
        self._hooks = []
        for module in self._modules:
            _inputs[id(module)] = []
            self._hooks.append(module.register_forward_pre_hook(_note_input, with_kwargs=True))
            # Only a few layers get a hook, because it cuts a compiled graph. Some never run.
            layers = [layer for layer in module.modules() if hasattr(layer, "weight")]
            for layer in layers[:2] + layers[-1:]:
                self._hooks.append(layer.register_forward_hook(_note_precision))
        for optimizer in self.optimizers:
            self._hooks.append(optimizer.register_step_post_hook(lambda *_: self._record(step())))

    def begin(
        self, step: int, world_size: int, *, is_exact: bool, has_mesh: bool, feature: str = ""
    ) -> None:
        """Write the heading.

        Args:
            feature: what the script uses of an extension that plain torch lacks.
        """
        loaders = [value for value in self._objects.values() if isinstance(value, JobLoader)]
        keeps_loader = any(isinstance(value, KeptLoader) for value in self._objects.values())
        features = {
            "parallel= or mesh=": has_mesh,
            feature: bool(feature),
            "iterable data": any(is_stream(loader.dataset) for loader in loaders),
            "num_replicas=": any(loader.first_world_size != world_size for loader in loaders),
        }
        parts = [part for module in self._modules for part in module.modules()]
        heading = Heading(
            step,
            is_exact,
            has_batch_norm=any(hasattr(part, "running_mean") for part in parts),
            has_loader=bool(loaders),
            has_random_data=any(map(self._draws_random_numbers, loaders)),
            has_seeded_workers=any(
                loader.num_workers and loader.source.division.seeds_each_batch for loader in loaders
            ),
            not_plain=next((name for name, is_used in features.items() if is_used), ""),
            is_fixed=keeps_loader or bool(shards_in(self._objects)),
        )
        self._write(heading)

    def _read_generators(self) -> Any:
        """Return the states of the global generators, and of those in the protected objects."""
        objects = self._objects.values()
        parts = [*objects, *(part for value in objects for part in attributes_of(value).values())]
        return self._generators.read(), fingerprints(list(filter(is_generator, parts)))

    def _draws_random_numbers(self, loader: DataLoader) -> bool:
        if is_stream(loader.dataset):
            return False
        before = self._generators.read()
        with suppress(Exception):  # the data set may have other keys, or need a data worker
            loader.collate_fn([loader.dataset[0]])
        after = self._generators.read()
        self._generators.write(before)
        return before != after

    @torch.no_grad()
    def _record(self, step: int) -> None:
        """Write the record of an optimizer step."""
        values = {name: _digest(role, group, value) for name, role, group, value in self._values()}
        seen = {id(tensor) for module in self._modules for _, tensor in _tensors_of("", module)}
        seen.update(map(id, self._objects.values()))
        for name, value in self._objects.items():
            for path, part in _hidden(name, value, seen):
                if path not in values:
                    values[path] = _digest(Role.HIDDEN, path, part)
        rows = next((seen for seen in _inputs.values() if seen), [])
        for param in self.optimizers[0].param_groups[0]["params"][:1]:
            _note_precision(None, None, param)
        before, self._random = self._random, self._read_generators()
        is_random = before != self._random
        self._write(StepRecord(step, values, len(rows), sum(rows), is_random, max(_epsilons)))
        for part in _inputs.values():
            part.clear()
        self.last_step = step

    def _values(self) -> Iterator[tuple[str, Role, str, Any]]:
        """Yield the name, the role, the group and the content of each value."""
        names: dict[Tensor, str] = {}
        param: Tensor
        named = {id(tensor) for module in self._modules for _, tensor in _tensors_of("", module)}
        named.update(
            id(optimizer.param_groups) for optimizer in self.optimizers
        )  # a wrapper has the same list
        for name, value in self._objects.items():
            if isinstance(value, nn.Module):
                for path, param in value.named_parameters(name):
                    names.setdefault(param, path)
                for path, buffer in value.named_buffers(name):
                    yield path, Role.BUFFER, f"the buffers of {name}", buffer
        for name, value in self._objects.items():
            if isinstance(value, Optimizer):
                for index, group in enumerate(value.param_groups):
                    for param in group["params"]:
                        names.setdefault(param, f"parameter {len(names)}")
                    options = {key: value for key, value in group.items() if "param" not in key}
                    for path, part in _parts(f"{name}.param_groups.{index}", options):
                        yield path, Role.RATE, path, part
                # ZeroRedundancyOptimizer keeps its state in an inner optimizer.
                for param, state in getattr(value, "optim", value).state.items():
                    for path, part in _parts(name, state):
                        yield f"{path} of {names.get(param, param)}", Role.OPTIMIZER, path, part
            elif not isinstance(value, (Fields, Replicated)):  # those belong to the runtime
                yield from _values_of_object(name, value, named)
        yield from self._parameters(names)

    def _parameters(self, names: Mapping[Tensor, str]) -> Iterator[tuple[str, Role, str, Any]]:
        """Yield the same as `_values`, for these parameters and their gradients."""
        derived = derived_ids(self._objects)  # a framework may compute them at any later time
        for param, path in (pair for pair in names.items() if id(pair[0]) not in derived):
            owner = path.partition(".")[0]
            yield path, Role.PARAMETER, f"the parameters of {owner}", param
            if param.grad is not None:
                gradients = f"the gradients of {owner}"
                yield f"the gradient of {path}", Role.GRADIENT, gradients, param.grad

    def _write(self, line: Heading | StepRecord) -> None:
        with open(self._path, "ab") as file:
            file.write(msgspec.json.encode(line) + b"\n")

    def write_paths(self, of_rank: Iterable[tuple[str, Ruling]]) -> None:
        """Write the fate of each path. `of_rank` has the result of `ProtectedFields.fates`."""
        rulings = dict(of_rank)
        for name, value in self._objects.items():
            if isinstance(value, Replicated) and not isinstance(value, BaseLoader):
                continue  # it belongs to the runtime
            if isinstance(value, nn.Module):
                rulings[f"{name}.parameters()"] = _KEPT
                rulings[f"{name}.buffers()"] = Ruling(Fate.COPIED, "they are state as a whole")
            elif isinstance(value, Optimizer):
                rulings[f"{name}.state"] = _KEPT
                rulings[f"{name}.param_groups"] = Ruling(Fate.COPIED, "they are state as a whole")
            elif isinstance(value, (Protectable, LRScheduler, torch.amp.GradScaler)):
                rulings[name] = Ruling(Fate.COPIED, "its state_dict() decides")
                if isinstance(value, Protectable) and value.tensors():
                    rulings[f"{name}.tensors()"] = _KEPT
        rows = [(path, ruling.fate.value, ruling.reason) for path, ruling in rulings.items()]
        with open(os.path.join(os.path.dirname(self._path), PATHS), "wb") as file:
            file.write(msgspec.json.encode(rows))

    def close(self) -> None:
        """Remove the hooks, because `job.build` may use the modules again."""
        for hook in self._hooks:
            hook.remove()


@torch.compiler.disable
def _note_input(module: nn.Module, args: Any, kwargs: Any) -> None:
    """Note the rows of the first tensor that a protected module trains on."""
    tensors = (
        leaf for leaf in leaves_of([args, kwargs]) if isinstance(leaf, Tensor) and leaf.dim()
    )
    first = next(tensors, None)
    if first is None or is_capturing(first.device):  # a CUDA graph cannot copy to the host
        return
    if id(module) in _inputs and torch.is_grad_enabled():
        _inputs[id(module)] += [] if is_dtensor(first) else map(checksum_of, first.detach().cpu())


@torch.compiler.disable
def _note_precision(layer: nn.Module | None, args: Any, output: Any) -> None:
    if isinstance(output, Tensor) and output.is_floating_point():
        device, dtype = output.device.type, output.dtype
        dtype = torch.get_autocast_dtype(device) if torch.is_autocast_enabled(device) else dtype
        is_tf32 = dtype is torch.float32 and device != "cpu"
        _epsilons.add(_TF32_EPSILON if is_tf32 else torch.finfo(dtype).eps)


def _tensors_of(path: str, module: nn.Module) -> list[tuple[str, Tensor]]:
    return [*module.named_parameters(path), *module.named_buffers(path)]


def _values_of_object(
    name: str, value: Any, named: Container[int]
) -> Iterator[tuple[str, Role, str, Any]]:
    """Yield the same as `Recorder._values`, for an object that is no module and no optimizer."""
    declared = _parts(name, dict(value.tensors()), named) if isinstance(value, Protectable) else ()
    for path, part in (*_parts(name, value, named), *declared):
        if isinstance(part, Tensor) and part.is_floating_point() and part.numel() > 1:
            yield path, Role.ARRAY, f"the arrays of {name}", part
        else:
            yield path, Role.OBJECT, path, part


def _parts(
    path: str, value: Any, named: Container[int] = (), depth: int = 6
) -> Iterator[tuple[str, Any]]:
    """Yield the numbers, strings and tensors in an object, each with its path. Large containers
    are left out, because they are data.

    Args:
        named: the ids of the tensors and the parameter groups that are recorded under other names.
    """
    if isinstance(value, (numpy.ndarray, numpy.generic)) and value.dtype.kind in "biuf":
        if value.size <= 1 << 20:
            yield path, torch.tensor(numpy.array(value, dtype=float))
    elif isinstance(value, Tensor):
        yield from plain_parts(value, path).items()
    elif value is None or isinstance(value, (int, float, str)):
        yield path, value
    elif isinstance(value, nn.Module):
        yield from (pair for pair in _tensors_of(path, value) if id(pair[1]) not in named)
    elif isinstance(value, Optimizer):
        if id(value.param_groups) not in named:
            params = (param for group in value.param_groups for param in group["params"])
            yield from _parts(f"{path}.state", [value.state.get(param) for param in params])
    elif depth and not isinstance(value, _WITHOUT_STATE):
        shown = value.state_dict() if hasattr(value, "state_dict") else value
        for key, part in _keyed(shown).items():
            if not str(key).startswith("_"):
                yield from _parts(f"{path}.{key}", part, named, depth - 1)


def _keyed(value: Any) -> dict[Any, Any]:
    """Return the parts of an object, unless it is data."""
    is_data = len(elements_of(value)) > MAX_OPENED
    return {} if is_data else dict(parts_in(value, is_complete=True))


def _hidden(path: str, value: Any, seen: set[int], depth: int = 0) -> Iterator[tuple[str, Any]]:
    """Yield the numbers, strings and tensors in the attributes of an object, each with its path.

    Args:
        seen: the ids of the objects that are recorded under other names. This call adds to them.
    """
    if isinstance(value, Tensor):
        if is_readable(value):
            yield path, local_tensor(value)
    elif value is None or isinstance(value, (int, float, str, numpy.ndarray, numpy.generic)):
        yield from _parts(path, value)
    elif is_generator(value):
        yield path, repr(fingerprints([value]))
    elif depth < _MAX_DEPTH and not isinstance(value, (*_WITHOUT_STATE, Fields, Replicated, Shard)):
        for key, part in _all_parts(value, is_given=not depth).items():
            if id(part) not in seen:
                if not isinstance(part, (int, float, str, tuple, type(None))):  # these are shared
                    seen.add(id(part))
                yield from _hidden(f"{path}.{key}", part, seen, depth + 1)


def _all_parts(value: Any, *, is_given: bool) -> dict[Any, Any]:
    """Return the items of a container, or the attributes that `_hidden` looks at.

    Args:
        is_given: the object is protected under a name of its own.
    """
    if isinstance(value, CONTAINERS):  # a number may be an address, which differs between runs
        items = enumerate(_keyed(value).items())
        return {key if type(key) is str else place: part for place, (key, part) in items}
    is_of_script = any(map(_packages().has, type(value).__mro__))
    is_of_torch = isinstance(value, (nn.Module, Optimizer))
    if not (is_of_script or is_of_torch or is_given):
        return {}
    parts = {
        name: part
        for name, part in _keyed(value).items()
        if (is_of_script or not name.startswith("_")) and "cache" not in name
        if not (is_of_torch and name in _KNOWN_ATTRIBUTES)
    }
    return parts | dict(value.named_children()) if isinstance(value, nn.Module) else parts


def _digest(role: Role, group: str, value: Any) -> Digest:
    """Return the summary of a value. A sharded tensor is gathered, so all ranks must call this."""
    if isinstance(value, Tensor):
        whole = (value.full_tensor() if is_dtensor(value) else value).to_dense()  # type: ignore[attr-defined]
        bits = checksums_of({"": whole})[""]
        flat = (whole.abs() if whole.is_complex() else whole).reshape(-1)
        flat = flat if flat.dtype is torch.float64 else flat.float()
        rest = len(flat) % NUM_COLUMNS
        sums = flat[rest:].view(-1, NUM_COLUMNS).sum(0)
        sums[:rest] += flat[:rest]
        sketch = flat.tolist() if len(flat) == 1 else [flat.norm().item(), *sums.tolist()]
    else:
        bits = zlib.crc32(repr(value).encode())
        sketch = [float(value)] if isinstance(value, (int, float)) else []
    # JSON has only finite numbers. The checksum still tells the others apart.
    return Digest(
        role, group, bits, [number if math.isfinite(number) else 0.0 for number in sketch]
    )
