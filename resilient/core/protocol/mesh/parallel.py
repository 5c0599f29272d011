"""The class `Parallel`, in which the user says which meshes a model supports.

An object that no number of slots could satisfy is refused when it is created, with a message that
says what would be possible. protocol/mesh/choice.py chooses the mesh of a generation among the
allowed ones.
"""

import math
from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace

from resilient.core.protocol.mesh.axes import Axes, MeshSeries
from resilient.core.protocol.ranks import MAX_RANKS
from resilient.errors import ConfigError


@dataclass(frozen=True)
class Parallel:
    """The kinds of tensor, pipeline and data parallelism that a model supports.

    `resilient` chooses the fastest combination that the available ranks can make. The model must
    fit into memory with each allowed combination, or `state_bytes` and `slot_bytes` must be given.

    Attributes:
        tensor: allowed numbers of ranks for tensor parallelism, in any order.
        pipeline: allowed numbers of pipeline stages, in any order.
        shard_data: True for FSDP: the state is sharded over all ranks of the data axis. A number
            for HSDP: the state is sharded over at least this many ranks of the data axis, and there
            are replicas of these groups. False: each rank of the data axis has the whole state.
        min_world_size: smallest number of ranks that trains.
        num_heads: number of attention heads, which must be divisible by each number in `tensor`.
            None: not known.
        num_layers: number of layers, which limits the number of pipeline stages. None: not known.
        state_bytes: size of all parameters and optimizer state of the model. Give it together with
            `slot_bytes`.
        slot_bytes: how many bytes of this state fit into the memory of one rank.
        pipeline_microbatches: number of microbatches into which `job.pipeline` cuts a local batch.
        max_replicas: largest number of replicas. The microbatches of a pipeline then keep the size
            that they have with this number of replicas, so fewer replicas get more of them. None:
            there is no limit, and fewer replicas get larger microbatches.
        step_s: measured times of a step, as rows `(pp, dp, tp, seconds)`. `resilient report` prints
            them. With at least two rows, they replace the estimates.
        copy_every: number of steps between two copies of the shards that only one rank has. The
            copies go to the memory of another node. 0: never. None: the interval follows from their
            measured cost. With a number, the training waits if the last copy has not arrived when
            the next one is due.
        listed: the meshes of `mesh=`, which `resilient.train` enters here. Leave it empty.

    Raises:
        ConfigError: an argument is wrong, or no number of ranks could satisfy all of them.
    """

    tensor: tuple[int, ...] = (1,)
    pipeline: tuple[int, ...] = (1,)
    shard_data: bool | int = False
    min_world_size: int = 1
    num_heads: int | None = None
    num_layers: int | None = None
    state_bytes: int | None = None
    slot_bytes: int | None = None
    pipeline_microbatches: int = 4
    max_replicas: int | None = None
    step_s: tuple[tuple[int, int, int, float], ...] = ()
    copy_every: int | None = None
    listed: tuple[MeshSeries, ...] = ()

    def __post_init__(self) -> None:
        for name in ("tensor", "pipeline"):
            object.__setattr__(self, name, _degrees(name, getattr(self, name)))
        for name in ("min_world_size", "pipeline_microbatches"):
            _check_count(name, getattr(self, name))
        for name in ("num_heads", "num_layers", "state_bytes", "slot_bytes", "max_replicas"):
            if getattr(self, name) is not None:
                _check_count(name, getattr(self, name))
        if not isinstance(self.shard_data, bool):
            _check_count("shard_data", self.shard_data)
            if self.shard_data == 1:
                raise ConfigError(
                    "shard_data=1 shards nothing: use False, True, or a number of at least 2"
                )
        if self.copy_every != 0 and self.copy_every is not None:
            _check_count("copy_every", self.copy_every)
        object.__setattr__(self, "step_s", self._measured())
        self._check_model()
        self._check_reach()

    def listing(self, listed: tuple[MeshSeries, ...]) -> Parallel:
        """Return these options with the meshes of a function in place of the usual ones.

        Raises:
            ConfigError: an option describes the usual meshes.
        """
        kept = ("min_world_size", "pipeline_microbatches", "copy_every")
        if self != Parallel(**{name: getattr(self, name) for name in kept}):
            raise ConfigError(f"with mesh=, parallel= may set only {either(list(kept))}")
        ends = (axes for series in listed for axes in (series.first, series.largest(MAX_RANKS)))
        stages = tuple(sorted({axes.mesh[0] for axes in ends if axes}))
        # Nothing says which ranks are replicas, so none of them is moved to another node.
        return replace(self, pipeline=stages, shard_data=True, listed=listed)

    def axes_of(self, mesh: tuple[int, int, int]) -> Axes:
        """Return the axes that the script gets in a generation with the sizes (pp, dp, tp).

        Raises:
            ConfigError: the sizes come from the list of another node, and this list lacks them.
        """
        if not self.listed:
            return Axes.usual(mesh)
        num_ranks = math.prod(mesh)
        for series in self.listed:
            if (axes := series.largest(num_ranks)) and axes.world_size == num_ranks:
                return axes
        raise ConfigError(
            f"the job has chosen {num_ranks} ranks, but this node has no mesh for them: let mesh= "
            "return the same on all nodes, and give all nodes the same --nproc-per-node"
        )

    def shards_of(self, pp: int, dp: int, tp: int) -> int:
        """Return how many ranks of the data axis share a copy of the state, in a mesh that fits.

        This is the smallest divisor of dp that is at least `shard_data` and leaves enough memory,
        or else dp itself.
        """
        if not self.shard_data:
            return 1
        if self.shard_data is True:
            return dp
        least = max(self.shard_data, self.least_shards(pp, tp))
        return next((n for n in range(1, dp) if dp % n == 0 and n >= least), dp)

    def least_shards(self, pp: int, tp: int) -> int:
        """Return how many ranks of the data axis are needed to hold a copy of the state."""
        if self.state_bytes is None or self.slot_bytes is None:
            return 1
        return -(-self.state_bytes // (pp * tp * self.slot_bytes))

    def _measured(self) -> tuple[tuple[int, int, int, float], ...]:
        """Check `step_s`, and return its rows."""
        use = "use step_s=((pp, dp, tp, seconds), ...), each mesh once"
        try:
            rows = tuple((pp, dp, tp, float(seconds)) for pp, dp, tp, seconds in self.step_s)
        except TypeError, ValueError:
            raise ConfigError(f"step_s={self.step_s!r} is no list of rows: {use}") from None
        for *mesh, seconds in rows:
            for degree in mesh:
                _check_count("each degree of step_s", degree)
            if not 0 < seconds < math.inf:
                raise ConfigError(f"step_s: {seconds} seconds a step were never measured: {use}")
            pp, _, tp = mesh
            if pp not in self.pipeline or tp not in self.tensor:
                raise ConfigError(
                    f"step_s has the mesh pp {pp}, tp {tp}, which tensor={self.tensor} and "
                    f"pipeline={self.pipeline} do not allow: allow it, or leave the row out"
                )
        if len({row[:3] for row in rows}) < len(rows):
            raise ConfigError(f"step_s names a mesh twice: {use}")
        return rows

    def _check_model(self) -> None:
        heads, layers = self.num_heads, self.num_layers
        uneven = [tp for tp in self.tensor if heads is not None and heads % tp]
        if heads is not None and uneven:
            fits = [tp for tp in range(1, heads + 1) if heads % tp == 0]
            raise ConfigError(
                f"tensor={uneven[0]} does not divide num_heads={heads}: use {either(fits)}"
            )
        if layers is not None and max(self.pipeline) > layers:
            raise ConfigError(
                f"pipeline={max(self.pipeline)} has more stages than num_layers={layers}: "
                f"use {layers} or fewer"
            )

    def _check_reach(self) -> None:
        """Raise ConfigError if no number of slots could satisfy the options. It is enough to check
        the largest mesh."""
        tp, pp = max(self.tensor), max(self.pipeline)
        shards, most = pp * tp, self.max_replicas
        if (self.state_bytes is None) is not (self.slot_bytes is None):
            raise ConfigError("state_bytes and slot_bytes: give both, or neither")
        mesh = f"tensor={tp} x pipeline={pp}"
        if self.state_bytes is not None and self.slot_bytes is not None:
            each, name = shards, mesh
            if self.shard_data:
                each, name = (
                    shards * (most or self.state_bytes),
                    f"{mesh} x max_replicas={most}",
                )
            if self.state_bytes > each * self.slot_bytes:
                remedy = "raise max_replicas" if self.shard_data else "set shard_data=True"
                raise ConfigError(
                    f"state_bytes={self.state_bytes} never fit: {name} devices hold "
                    f"{each * self.slot_bytes} bytes: allow larger degrees or {remedy}"
                )
        if most is not None and self.min_world_size > shards * most:
            raise ConfigError(
                f"min_world_size={self.min_world_size} is never reached: {mesh} x "
                f"max_replicas={most} is {shards * most} ranks: use {shards * most} or fewer, "
                f"or raise max_replicas"
            )


def _degrees(name: str, degrees: Iterable[int]) -> tuple[int, ...]:
    if isinstance(degrees, (str, bytes)) or not isinstance(degrees, Collection) or not degrees:
        raise ConfigError(f"{name}={degrees!r} must list the allowed degrees: use {name}=(2, 1)")
    for degree in degrees:
        _check_count(f"each degree of {name}", degree)
    listed = tuple(degrees)
    if len(set(listed)) < len(listed):
        once = tuple(sorted(set(listed), reverse=True))
        raise ConfigError(f"{name}={listed} names a degree twice: use {name}={once}")
    return listed


def _check_count(name: str, number: int) -> None:
    if not isinstance(number, int) or isinstance(number, bool) or number < 1:
        raise ConfigError(f"{name} must be a whole number of at least 1, not {number!r}")


def either(options: list[str] | list[int]) -> str:
    """Return a text like "a, b or c"."""
    *most, final = map(str, options)
    return f"{', '.join(most)} or {final}" if most else final


FULLY_SHARDED = Parallel(shard_data=True)
"""The meshes of a job that has shards, but has asked for no mesh."""
