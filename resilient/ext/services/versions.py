"""The work behind `job.versions`: the last weights of a model, and their files for other programs.

**The versions are a part of the state, and their files are a cache.** Each version has a *slot*,
which is a copy of the weights with their sharding. A step fills the oldest slot just before its
commit. So each replica, each checkpoint and each roll-back has the versions that belong to its
step, and no file has to outlive a node.

Between two steps, the ranks *publish* each version whose files are missing; see publishing.py. This
is the only collective work, so any rank may look a version up alone.
"""

import json
import os
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from resilient.core.state.fingerprint import checksums_of, digest_of
from resilient.core.state.objects.protectable import Protectable
from resilient.core.torch_private.tensors import (
    is_dtensor,
    local_tensor,
    plain_storage,
    saved_tensors,
    unwrapped,
)
from resilient.errors import ConfigError
from resilient.ext.nan.finite import FINITE, grade_of
from resilient.ext.services.publishing import Contents, VersionWriter

if TYPE_CHECKING:
    from resilient.core.loop.context import ProcessContext
    from resilient.core.loop.steps import Steps
    from resilient.core.state.objects.registry import ProtectedObjects

_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


@dataclass(frozen=True)
class WeightVersion:
    """Published weights. `Job.versions` makes them.

    Attributes:
        name: 32 hexadecimal digits, which follow from the content of the files. Other weights have
            another name, even if a rollback has given them the same step.
        path: the directory with the files. It exists while the version is kept.
        step: the number of steps that these weights have behind them.
    """

    name: str
    path: Path
    step: int


class Versions(Protectable):
    """The newest versions of some weights. `Job.versions` returns this object.

    `versions[step]` is the `WeightVersion` with the weights after so many steps, or the newest one
    before that. A step before the first version, such as a negative one, gives the first version.
    The call raises a ConfigError if the version is no longer kept, or if its step is still to come.
    """

    def __init__(
        self,
        model: nn.Module | Mapping[str, Tensor],
        *,
        keep: int,
        every: int,
        dtype: torch.dtype | None,
        directory: str | os.PathLike[str] | None,
    ) -> None:
        for name, number in {"keep": keep, "every": every}.items():
            if type(number) is not int or number < 1:
                raise ConfigError(f"job.versions({name}={number!r}): give an int of at least 1")
        if dtype is not None and not getattr(dtype, "is_floating_point", False):
            raise ConfigError(f"job.versions(dtype={dtype!r}): give one such as torch.bfloat16")
        is_named = isinstance(model, Mapping) and all(isinstance(key, str) for key in model)
        if not (is_named or isinstance(model, nn.Module)):
            raise ConfigError("job.versions() takes a module, or a dict of names and tensors")
        self._model, self._every, self._dtype = model, every, dtype
        self._directory = directory and os.path.abspath(directory)
        self._slots: list[dict[str, Tensor]] = [{} for _ in range(keep)]
        self._tensors: dict[str, Tensor] = {}
        self._dtypes: dict[str, torch.dtype] = {}
        self._steps = [-1] * keep  # of the version in each slot; -1: the slot is empty
        self._first = -1  # the step of the first version
        self._cached_names: dict[int, str] = {}  # by step; they only save the work of a recovery
        self._cache: _Published | None = None

    def __getitem__(self, step: int) -> WeightVersion:
        if self._cache is None:
            raise ConfigError("a version exists only after job.protect(), and not in a rehearsal")
        now = self._cache.step()
        if not isinstance(step, int) or step > now:
            raise ConfigError(f"versions[{step!r}]: give a step up to job.step, which is {now}")
        wanted = max(step - step % self._every, self._first)
        found = max((kept for kept in self._steps if 0 <= kept <= max(step, wanted)), default=-1)
        if found < 0:
            needed = (max(self._steps) - wanted - 1) // self._every + 2
            raise ConfigError(
                f"versions[{step}] is no longer kept in step {now}: ask for a newer one, or begin "
                f"a new training with keep={needed} in job.versions()"
            )
        if found not in self._cache.versions:
            raise ConfigError(
                f"versions[{step}] is not published yet, as after a break: ask for it in the next "
                "step, or within `with job.section(...)` on all ranks"
            )
        if (version := self._cache.versions[found]) is None:
            raise FloatingPointError(f"the weights after step {found} are not finite")
        return version

    __iter__ = None  # else Python would iterate with `__getitem__`

    # ------------------------------------------------------------ the state

    def tensors(self) -> Mapping[str, Tensor]:
        return self._tensors

    def state_dict(self) -> dict[str, Any]:
        names = [self._cached_names.get(step, "") for step in self._steps]
        return {"steps": list(self._steps), "first": self._first, "cached_names": names}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._steps, self._first = list(state["steps"]), state["first"]
        self._cached_names |= {
            step: name
            for step, name in zip(self._steps, state["cached_names"], strict=True)
            if name
        }

    # ------------------------------------------------------------ the calls of the job

    def _read(self) -> dict[str, Tensor]:
        """Return the tensors that a version consists of, as the model has them now."""
        if isinstance(self._model, Mapping):
            found = dict(self._model)
        elif hasattr(self._model, "peft_config"):
            from peft import get_peft_model_state_dict

            saved = saved_tensors(self._model)
            name = _adapter_of(self._model)
            found = get_peft_model_state_dict(self._model, saved, name, save_embedding_layers=False)
        else:  # the format has no shared memory, so a tied weight has only its first name
            saved = saved_tensors(self._model)
            first = {id(tensor): name for name, tensor in reversed(saved.items())}
            found = {name: tensor for name, tensor in saved.items() if first[id(tensor)] == name}
        if not found or not all(isinstance(tensor, Tensor) for tensor in found.values()):
            raise ConfigError("job.versions() needs at least one tensor, and nothing but tensors")
        return found

    def _refuse_copies(self, registry: "ProtectedObjects | None") -> None:
        """Raise a ConfigError if a given dict has a tensor that would keep old values."""
        if not isinstance(self._model, Mapping) or registry is None:
            return
        trained = _storages_of([*registry.parameters.values(), *registry.read_buffers().values()])
        for name, tensor in self._model.items():
            if not _storages_of([tensor]) <= trained:
                raise ConfigError(
                    f"job.versions(): {name} is no parameter or buffer of a protected object, and "
                    "no view of one: pass the tensor itself instead of a copy, and use dtype="
                )

    def allocate(self, unwrap: Callable[[Any], Any], objects: Iterable[Any]) -> None:
        """Make the slots, before the state is restored. objects: the protected ones."""
        modules = [value for value in objects if isinstance(value, nn.Module)]
        buffers = _storages_of(buffer for module in modules for buffer in module.buffers())
        if isinstance(self._model, nn.Module):
            self._model = unwrapped(unwrap(self._model))
        for name, tensor in self._read().items():
            may_be_detached = isinstance(self._model, Mapping) and not buffers & _storages_of(
                [tensor]
            )
            is_weight = isinstance(tensor, nn.Parameter) or may_be_detached
            is_weight &= tensor.is_floating_point()
            self._dtypes[name] = dtype = (self._dtype if is_weight else None) or tensor.dtype
            if not is_weight and not is_dtensor(tensor):  # a mask may be infinite, and is no poison
                dtype = _INTEGERS.get(dtype.itemsize, dtype)
            for index, slot in enumerate(self._slots):
                like = tensor.detach()
                copy = torch.zeros_like(like, dtype=dtype, memory_format=torch.contiguous_format)
                slot[name] = self._tensors[f"{index}.{name}"] = copy

    def _typed(self, index: int) -> dict[str, Tensor]:
        """Return the tensors of a slot with their real dtypes."""
        return {
            name: tensor if tensor.dtype == self._dtypes[name] else tensor.view(self._dtypes[name])
            for name, tensor in self._slots[index].items()
        }

    @torch.no_grad()
    def _take(self, step: int) -> None:
        """Copy the weights into the oldest slot."""
        index, weights = self._steps.index(min(self._steps)), self._read()
        if weights.keys() != self._dtypes.keys():
            name = min(weights.keys() ^ self._dtypes.keys())
            raise ConfigError(f"job.versions() needs the same tensors in each step, but not {name}")
        for name, tensor in self._typed(index).items():
            tensor.copy_(weights[name])
        self._steps[index] = step
        self._cached_names.pop(step, None)

    def attach(self, name: str, context: "ProcessContext", steps: "Steps", writer: Any) -> None:
        """Add the versions to the steps, after the state was restored. Collective.

        Args:
            name: of this object in the state.
            writer: makes a `VersionWriter` from its last two arguments.
        """
        if not (parent := self._directory or context.node_directory):
            raise ConfigError("job.versions() needs directory= in a job without resilient-run")
        self._refuse_copies(context.protected.registry)
        if self._first < 0:
            steps.check_state()
            with steps.sections.begin(name) as section:  # the step gets a new version
                self._take(steps.step)
                self._first = steps.step
                section.end()

        def step() -> int:
            steps.begin_call()
            return steps.step

        own_writer = writer(Path(parent, name), outlives_node=bool(self._directory))
        self._cache = _Published(own_writer, steps.check_state, step)
        self._cache.adopt({step: self._cached_names.get(step, "") for step in self._steps})
        self.publish()

    def take_if_due(self, context: "ProcessContext", steps: "Steps") -> None:
        """Copy the weights of the step that is made, if it gets a version."""
        if (context.step + 1) % self._every == 0:
            self._refuse_copies(context.protected.registry)
            context.protected.begin_change()
            self._take(context.step + 1)

    def publish(self) -> None:
        """Write the files of the versions that have none. Collective."""
        cache = self._cache
        assert cache is not None
        missing = [step for step in self._steps if step >= 0 and step not in cache.versions]
        if not missing:
            return
        cache.check_finite()
        cache.versions = {step: one for step, one in cache.versions.items() if step in self._steps}
        for step in sorted(missing):
            index = self._steps.index(step)
            grade = grade_of(*self._slots[index].values())
            # Buffers may differ only after a step. Later differences come from faults.
            is_early = step <= self._first + self._every
            cache.publish(step, self._contents(index), grade, compares_values=is_early)
        names = {step: one.name for step, one in cache.versions.items() if one}
        cache.writer.remove_except(names.values())
        cache.disputed &= names.keys()
        self._cached_names = {step: names[step] for step in names.keys() - cache.disputed}

    def _contents(self, index: int) -> Contents:
        """Return the files of a version, in the layout of transformers or of PEFT."""
        model, tensors = self._model, self._typed(index)
        if isinstance(model, nn.Module) and hasattr(model, "peft_config"):
            values = model.peft_config[_adapter_of(model)].to_dict()  # type: ignore[index,union-attr]
            text = json.dumps(values, default=sorted, sort_keys=True, indent=2)
            return Contents(
                tensors, "adapter_model", {"adapter_config.json": text}, may_split=False
            )
        to_text = getattr(getattr(model, "config", None), "to_json_string", None)
        return Contents(tensors, "model", {"config.json": to_text()} if to_text else {})


class _Published:
    """The versions that have files in this call of the train function.

    Attributes:
        versions: by step. None: the weights are not finite, and the job has let this pass.
        disputed: the steps whose names differ between the ranks, and so stay out of the state.
    """

    def __init__(
        self, writer: VersionWriter, check_finite: Callable[[], None], step: Callable[[], int]
    ) -> None:
        self.writer, self.check_finite, self.step = writer, check_finite, step
        self.versions: dict[int, WeightVersion | None] = {}
        self.disputed: set[int] = set()

    def adopt(self, names: dict[int, str]) -> None:
        """Take the files that an earlier call has left for all ranks. Collective."""
        paths = {step: self.writer.directory / name for step, name in names.items()}
        lacks = [not (names[step] and path.is_dir()) for step, path in paths.items()]
        for (step, path), is_missing in zip(paths.items(), self.writer.maxima(lacks), strict=True):
            if not is_missing:
                self.versions[step] = WeightVersion(path.name, path, step)

    def publish(self, step: int, contents: Contents, grade: int, *, compares_values: bool) -> None:
        """Write the files of a version, unless any rank has a part that is not finite."""
        whole = {key: value for key, value in contents.tensors.items() if not is_dtensor(value)}
        layout = [(key, value.shape) for key, value in contents.tensors.items()]
        digest = digest_of(repr((layout, compares_values and checksums_of(whole))).encode()) >> 1
        worst, highest, negated_lowest = self.writer.maxima([grade, digest, -digest])
        if worst != FINITE:
            self.versions[step] = None
        elif highest != -negated_lowest:
            raise ConfigError(
                "the ranks have given job.versions() different tensors, such as the stages of a "
                "pipeline or the buffers of BatchNorm: pass a dict of DTensors and equal tensors"
            )
        else:
            path, is_common = self.writer.write(contents)
            self.disputed |= set() if is_common else {step}
            self.versions[step] = WeightVersion(path.name, path, step)


def _storages_of(tensors: Iterable[Tensor]) -> set[torch.UntypedStorage]:
    """Return the memory of these tensors on this rank, as far as they are dense and not empty."""
    parts = (part for part in map(local_tensor, tensors) if part.numel())
    return {storage for storage in map(plain_storage, parts) if storage is not None}


def _adapter_of(model: Any) -> str:
    """Return the name of the only active adapter of PEFT."""
    active = model.active_adapters
    names = active() if callable(active) else active
    if len(names) != 1:
        raise ConfigError("job.versions() needs exactly one active adapter: pass a dict of tensors")
    return str(names[0])
