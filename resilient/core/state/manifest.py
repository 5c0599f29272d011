"""Describes the state of a rank, in the same way for every job and for every place.

**A tensor has one name and one `Entry`.** The name is that of its protected object, and a path:

    model.fc.weight                            a parameter or a buffer
    optimizer.state.model.fc.weight.exp_avg    the optimizer state of this parameter

The entry is made where the tensor is read, while its device mesh still exists. Everything that
stores, sends or reshards the tensor uses this entry. With DDP, no entry has a mesh axis, so each
box is a whole tensor.
"""

from enum import Enum
from itertools import accumulate
from math import prod
from typing import Annotated, Any, Literal, TypeAlias

import torch
from msgspec import Meta, Struct
from torch import Tensor

from resilient.core.protocol.model import SourceName, StateCopy
from resilient.core.state.boxes import MeshAxis, Span, spans_of
from resilient.core.state.encoding import Node, dtype_name, dtype_of
from resilient.core.torch_private.tensors import is_dtensor, local_tensor, split_factor_of
from resilient.errors import ConfigError

Mesh: TypeAlias = tuple[int, int, int]
"""Sizes of the axes (pp, dp, tp). A job without a mesh has all ranks on the axis dp."""

Shape = Annotated[tuple[Annotated[int, Meta(ge=0, le=2**63 - 1)], ...], Meta(max_length=1000)]
"""The length is limited, because the product of a million large numbers would take minutes."""

Kind: TypeAlias = Literal["parameters", "buffers", "states", "others"]
"""The attribute of a `StateSnapshot` that has a tensor."""


class Scope(Enum):
    """The ranks whose copy of a box can replace that of another rank."""

    SHARED = "shared"  # all copies are equal, as those of a parameter
    ANY = "any"  # they may differ, but any of them serves, as with the statistics of BatchNorm
    OWN = "own"  # nothing says which elements the tensor has, so it belongs to its shard


class Entry(Struct, frozen=True, omit_defaults=True, gc=False):
    """The description of one tensor of a rank.

    Attributes:
        shape: that of the whole tensor.
        local_shape: that of the elements which the rank has.
        axes: the mesh axes that divide the tensor. They determine its `spans`, and so its boxes.
        device: the type of the device on which the tensor was used.
        parameter: for optimizer state, the name of its parameter, if it has one.
        is_like_parameter: the tensor is divided like this parameter, on every mesh.
        is_attribute: an optimizer has the tensor outside of its `state`.
        is_offloaded: an optimizer has the tensor on the CPU, and its parameter on a device.
        made_as: for optimizer state that the set-up has made, the key that it had then.
        is_frozen: this is a parameter that is not expected to change; see frozen.py.
        dim_order: the order of the dims in memory, for optimizer state that has an unusual one.
            The result of a sum depends on it. A file always has the contiguous order.
        span: the elements that the rank has of a flattened tensor, if no axis describes them.
    """

    kind: Kind
    dtype: str
    shape: Shape
    local_shape: Shape
    scope: Scope
    axes: tuple[MeshAxis, ...] = ()
    device: str = "cpu"
    parameter: str = ""
    is_like_parameter: bool = False
    is_frozen: bool = False
    dim_order: tuple[int, ...] = ()
    is_attribute: bool = False
    is_offloaded: bool = False
    made_as: str = ""
    span: Span | None = None

    @property
    def is_cut(self) -> bool:
        """Whether the rank may have only some of the elements."""
        return bool(self.axes or self.span)

    @property
    def spans(self) -> tuple[tuple[Span, ...], ...]:
        """For each dim, the spans of the whole tensor that the rank has. Each combination of them
        is one of its boxes."""
        return ((self.span,),) if self.span else spans_of(self.shape, self.axes)

    @property
    def num_bytes(self) -> int:
        """The size of the local tensor."""
        return prod(self.local_shape) * dtype_of(self.dtype).itemsize

    def empty(self) -> Tensor:
        """Return uninitialised host memory for the local tensor."""
        return torch.empty(self.local_shape, dtype=dtype_of(self.dtype), device="cpu")

    def is_consistent(self) -> bool:
        """Return whether the boxes fill the local tensor. An empty one may have any shape."""
        if self.dim_order and sorted(self.dim_order) != list(range(len(self.local_shape))):
            return False
        expected = tuple(sum(stop - start for start, stop in spans) for spans in self.spans)
        return expected == self.local_shape or (0 in expected and 0 in self.local_shape)


def entry_of(name: str, tensor: Tensor, kind: Kind, scope: Scope = Scope.SHARED) -> Entry:
    """Describe a plain tensor, or a DTensor whose mesh still exists.

    Raises:
        ConfigError: the local part of a DTensor does not consist of boxes of the whole tensor.
    """
    local, axes = local_tensor(tensor), axes_of(name, tensor) if is_dtensor(tensor) else ()
    shapes = (*tensor.shape,), (*local.shape,)
    entry = Entry(kind, dtype_name(local.dtype), *shapes, scope, axes, local.device.type)
    if local is not tensor and not entry.is_consistent():
        raise ConfigError(
            f"{name} has a local tensor of shape {entry.local_shape}, which does not fit its "
            f"placements and its whole shape {entry.shape}: it cannot be resharded"
        )
    return entry


def axes_of(name: str, tensor: Any) -> tuple[MeshAxis, ...]:
    """Return the mesh axes that divide a DTensor, given the tensor or its specification."""
    mesh, axes = tensor.device_mesh, []
    if (positions := mesh.get_coordinate()) is None:
        return (MeshAxis(0, 1, 1),) if tensor.ndim else ()  # this rank lies beyond the mesh
    for placement, size, position in zip(tensor.placements, mesh.shape, positions, strict=True):
        if size == 1 or placement.is_replicate():
            continue
        if (factor := split_factor_of(placement)) is None:
            raise ConfigError(
                f"{name} is placed as {placement}: only Shard and Replicate can be kept, so call "
                "its redistribute() first"
            )
        axes.append(MeshAxis(placement.dim % tensor.ndim, size, position, factor))
    return tuple(axes)


def with_parameter(name: str, old: str, new: str) -> str:
    """Return the name of some optimizer state, if its tied parameter `old` is called `new`."""
    return name.replace(f".state.{old}.", f".state.{new}.", 1)


class StateDivision(Enum):
    """The way in which a generation divides a component into shards."""

    WHOLE = "whole"  # each rank has all of it, as with DDP
    BY_RANK = "by rank"  # whole tensors differ between the ranks; see rank_shards.py
    MESH = "mesh"  # a mesh cuts the tensors, or puts them on different stages
    FIXED = "fixed"  # a framework cuts them in its own way; see objects/shard.py


class Component(Struct, frozen=True):
    """A set of objects or parameters that has its own holders; see moving/holders.py.

    Attributes:
        names: the names of its objects or parameters. The main component has none.
        is_common: its shards have more holders than the main ones.
    """

    division: StateDivision = StateDivision.WHOLE
    num_shards: Annotated[int, Meta(ge=1)] = 1
    names: tuple[str, ...] = ()
    is_common: bool = False


class Placement(Struct, frozen=True):
    """The way in which a generation has divided the state, and the place of one part in it.

    Attributes:
        components: the main one comes first. Their shards are numbered in this order.
        sharding_id: see `StateCopy`.
        generation: the generation that has restored or read the state.
        is_leading: this is the first shard of its component in its pipeline stage.
        was_resized: the division is BY_RANK, and the number of ranks has changed at some time.
        owners: the ranks of each object that only some ranks protect; see owners.py.
        divided_step: the step at which the ranks have last found other components, or -1.
        is_flat: the division is FIXED, but `Manifest.ranges` lets the job cut the shards again.
    """

    mesh: Mesh = (1, 1, 1)
    components: Annotated[tuple[Component, ...], Meta(min_length=1)] = (Component(),)
    sharding_id: int = 0
    shard: int = 0
    generation: int = -1
    is_leading: bool = True
    was_resized: bool = False
    owners: dict[str, tuple[int, ...]] = {}
    divided_step: int = -1
    is_flat: bool = False

    @property
    def world_size(self) -> int:
        return prod(self.mesh)

    @property
    def num_shards(self) -> int:
        return sum(component.num_shards for component in self.components)

    @property
    def main(self) -> Component:
        return self.components[0]

    @property
    def component(self) -> Component:
        """The component to which the shard of this part belongs."""
        ends = accumulate(component.num_shards for component in self.components)
        pairs = zip(self.components, ends, strict=True)
        return next((component for component, end in pairs if self.shard < end), self.main)

    @property
    def is_main(self) -> bool:
        """Whether this part is a shard of the main component."""
        return self.component is self.main

    @property
    def owned_names(self) -> tuple[str, ...]:
        """The objects of some ranks that the main shards lack."""
        return tuple(name for one in self.components if not one.is_common for name in one.names)

    @property
    def is_whole(self) -> bool:
        """Whether all ranks are replicas in the main component."""
        return self.main.division is StateDivision.WHOLE

    @property
    def has_mesh(self) -> bool:
        return self.main.division is StateDivision.MESH

    @property
    def is_cut(self) -> bool:
        """Whether a mesh or a framework says which shard each rank must have."""
        return self.main.division in (StateDivision.MESH, StateDivision.FIXED)

    def state_copy(self, step: int, source: SourceName, num_sections: int) -> StateCopy:
        """Return the label of a copy of this part."""
        shard = self.shard, self.num_shards, self.sharding_id
        return StateCopy(step, source, self.generation, *shard, num_sections)


_Index = Annotated[int, Meta(ge=0)]


class FlatRange(Struct, frozen=True, array_like=True, gc=False):
    """The elements start..stop-1 of a flattened tensor in a partition; see moving/flat.py.

    Attributes:
        name, shape: those of the whole tensor.
        offset: the index of the first of these elements in the partition.
    """

    name: str
    shape: Shape
    start: _Index
    stop: _Index
    offset: _Index


class TensorSlice(Struct, frozen=True, array_like=True, gc=False):
    """The share of a rank in a tensor that a framework has divided, as with tensor parallelism.

    Attributes:
        name, shape: those of the whole tensor. Without axes, only its name differs.
        axes: see `Entry`.
    """

    name: str
    shape: Shape
    axes: tuple[MeshAxis, ...]


class ModelFiles(Struct, frozen=True):
    """The directory from which a library loads a model. `resilient export` writes it.

    Attributes:
        weights: the name of the safetensors file.
        keys: for each key in this file, that in the `state_dict()` of the protected module.
        texts: the content of each further file, by its name.
    """

    weights: str
    keys: dict[str, str]
    texts: dict[str, str]


EXTRA_STATE = "_extra_state"
"""The last part of the key and of the name of a result of `get_extra_state()`."""

NOT_STORED = ""
"""The name in `Manifest.state_dicts` for a key that an export must report as missing."""


class Manifest(Struct, frozen=True):
    """The description of one part of the state; see parts.py.

    Attributes:
        step: the number of steps.
        entries: of all tensors, by name.
        aliases: for each further name of a tied parameter, its name in `entries`.
        state_dicts: for each protected module, the name in `entries`, `ranges` or `slices` for each
            key of its `state_dict()`. It is empty if the job has no checkpoint directory, or if
            only a framework can join the shards. An extra state has its name in `Metadata.objects`.
            A key such as "head.*" stands for what a hook of this submodule may add.
        frozen_id: a digest of the frozen parameters, or 0 if they are not stored apart.
        ranges: those of each flat partition, by its name in `entries`.
        models: the models of libraries in these modules, by paths such as "task.backbone".
        slices: what the tensors of this part are in the undivided model, by their names in
            `entries` or `ranges`. Only an export reads them.
    """

    step: int = 0
    placement: Placement = Placement()
    entries: dict[str, Entry] = {}
    aliases: dict[str, str] = {}
    state_dicts: dict[str, dict[str, str]] = {}
    frozen_id: int = 0
    ranges: dict[str, list[FlatRange]] = {}
    models: dict[str, ModelFiles] = {}
    slices: dict[str, TensorSlice] = {}


class ParameterGroup(Struct, frozen=True):
    """A parameter group of an optimizer, with the names of its parameters.

    Attributes:
        deleted: the keys that the training has removed. Any other key that is not saved stays,
            because the script may have got a new scheduler since the checkpoint.
    """

    hyperparameters: Node
    parameters: list[str]
    deleted: list[str] = []


class OptimizerMetadata(Struct, frozen=True):
    """The state of an optimizer, with names in place of its tensors.

    Attributes:
        was_regrouped: the script has changed the parameters of a group during the training.
            Otherwise, other parameters mean that it builds another optimizer now.
        state: that of each parameter, by its name.
        other_state: a dict of the state that belongs to no parameter.
        attributes: the state outside of `optimizer.state`, by path; see optimizer_attributes.py.
        made_as: like `Entry.made_as`, for the containers, arrays and objects in the state, by path.
    """

    groups: list[ParameterGroup]
    was_regrouped: bool
    state: dict[str, Node]
    other_state: Node
    attributes: dict[str, Node] = {}
    made_as: dict[str, str] = {}

    @property
    def parameters(self) -> list[str]:
        """The names of the parameters of all groups."""
        return [name for group in self.groups for name in group.parameters]


MadeAs = dict[str, tuple[str, int]]
"""For the path of each object that the set-up has made, its path and its digest at that time."""


class Metadata(Struct, frozen=True):
    """All values of the state that are not tensors. A `Node` refers to a tensor by its name.

    Attributes:
        objects: the state of each object that is neither a module nor an optimizer. It is
            None for those that may differ between the ranks, which are in `record` and `fields`.
        record: the `RankRecord` of the rank that has made the snapshot; see rank_state.py.
        fields: the values of this rank that are too large for its record.
        made_as: for the parts of the schedulers; see objects/schedulers.py.
    """

    objects: dict[str, Node] = {}
    optimizers: dict[str, OptimizerMetadata] = {}
    record: bytes = b""
    fields: dict[str, Node] = {}
    made_as: MadeAs = {}

    @property
    def names(self) -> set[str]:
        """The names of the objects and of the optimizers."""
        return {*self.objects, *self.optimizers}
