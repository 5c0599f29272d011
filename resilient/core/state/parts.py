"""Defines a *part*: one shard of the state, in a form that other processes can use.

Checkpoints in memory and on disk consist of parts, and so do the messages between processes. A part
describes itself, so it needs neither its process nor its device mesh. A rank has one part for each
component that it holds; see moving/holders.py.
"""

from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any, NamedTuple

from msgspec.structs import replace
from torch import Tensor

from resilient.core.state.encoding import dtype_name
from resilient.core.state.manifest import (
    Component,
    Entry,
    Kind,
    Manifest,
    Metadata,
    Placement,
    Scope,
    StateDivision,
    entry_of,
)
from resilient.core.state.snapshot import KINDS, StateSnapshot, Tensors
from resilient.core.torch_private.tensors import local_tensor

_SCOPES: dict[Kind, Scope] = {
    "parameters": Scope.SHARED,
    "states": Scope.SHARED,
    "buffers": Scope.OWN,
    "others": Scope.ANY,
}
"""The scope of a tensor that has no entry yet. Such a buffer was created after `job.protect`. It
may belong to the place of its rank, as a cache for the local attention heads does."""

Hashes = Mapping[str, bytes]
"""Some results of `WriteWatch.hashes`."""


class Part(NamedTuple):
    """Some state of one rank at one step.

    Attributes:
        tensors: the local tensor of each entry.
        hashes: those that some of the tensors had at their checkpoint. A restore takes them over,
            so it need not read these tensors for new ones.
    """

    manifest: Manifest
    metadata: Metadata
    tensors: Tensors
    hashes: Hashes = {}  # noqa: RUF012

    def snapshot(self) -> StateSnapshot:
        """Return the form in which the protected objects take this state. Nothing is copied."""
        entries = self.manifest.entries
        snapshot = StateSnapshot(self.manifest.step, self.metadata, entries=entries)
        for name, tensor in self.tensors.items():
            snapshot.of_kind(entries[name].kind)[name] = tensor
        return snapshot

    def select(self, is_wanted: Callable[[str], bool]) -> Part:
        """Return only the tensors and the values with some names. The record stays as it is."""

        def some(by_name: Mapping[str, Any]) -> dict[str, Any]:
            return {name: value for name, value in by_name.items() if is_wanted(name)}

        manifest, old, tensors, hashes = self
        objects, optimizers = some(old.objects), some(old.optimizers)
        metadata = Metadata(objects, optimizers, old.record, some(old.fields), some(old.made_as))
        manifest = replace(manifest, entries=some(manifest.entries))
        return Part(manifest, metadata, some(tensors), some(hashes))

    def of_component(self) -> Part:
        """Return only the tensors and the values of the component that the placement names."""
        placement = self.manifest.placement
        if len(placement.components) == 1:
            return self
        return self.select(in_component(placement, self.manifest.entries))

    def together_with(self, other: Part) -> Part:
        """Return this part with the tensors and the values of another one, but not its record."""
        manifest, own, more = self.manifest, self.metadata, other.metadata
        objects, optimizers = own.objects | more.objects, own.optimizers | more.optimizers
        made_as = own.made_as | more.made_as
        return Part(
            replace(manifest, entries=manifest.entries | other.manifest.entries),
            Metadata(objects, optimizers, own.record, own.fields | more.fields, made_as),
            self.tensors | other.tensors,
            {
                **{k: one for k, one in self.hashes.items() if k not in other.tensors},
                **other.hashes,
            },
        )


def in_component(placement: Placement, entries: Mapping[str, Entry]) -> Callable[[str], bool]:
    """Return a test of whether a tensor or a value belongs to the component of this placement.

    Optimizer state belongs to the component of its parameter. An attribute of an optimizer may
    depend on all of its parameters, so it stays in the main component.
    """
    indexes = _indexes_by_name(placement.components)
    own = placement.components.index(placement.component)

    def belongs(name: str) -> bool:
        entry = entries.get(name)
        key = entry.parameter if entry and entry.parameter and not entry.is_attribute else name
        return (indexes.get(key) or indexes.get(key.partition(".")[0], 0)) == own

    return belongs


@lru_cache(maxsize=2)
def _indexes_by_name(components: tuple[Component, ...]) -> dict[str, int]:
    return {name: index for index, component in enumerate(components) for name in component.names}


def as_part(snapshot: StateSnapshot, manifest: Manifest | None = None) -> Part:
    """Return a part that refers to the tensors of this snapshot.

    Args:
        manifest: has everything but the step and the entries.
    """
    manifest, entries, tensors = manifest or Manifest(), {}, {}
    is_by_rank = manifest.placement.component.division is StateDivision.BY_RANK
    for kind in KINDS:
        for name, tensor in snapshot.of_kind(kind).items():
            tensors[name] = local_tensor(tensor)
            entry = _current_entry(name, tensors[name], kind, snapshot.entries.get(name))
            is_own = is_by_rank and entry.scope is Scope.SHARED
            entries[name] = replace(entry, scope=Scope.OWN) if is_own else entry
    return Part(replace(manifest, step=snapshot.step, entries=entries), snapshot.metadata, tensors)


def _current_entry(name: str, local: Tensor, kind: Kind, known: Entry | None) -> Entry:
    """Return the entry of a local tensor, which the script may have converted or resized."""
    if known is None:
        return entry_of(name, local, kind, _SCOPES[kind])
    dtype = dtype_name(local.dtype)
    if known.local_shape == local.shape and known.dtype == dtype:
        return known
    if known.local_shape == local.shape and known.scope is not Scope.ANY:
        return replace(known, dtype=dtype)
    return replace(entry_of(name, local, kind, Scope.OWN), parameter=known.parameter)
