"""The shards of a map-style data set: the batches that each rank would get under torchrun.

The samplers of torch and of the script produce them. A sampler that knows its rank, such as a
`DistributedSampler`, describes one shard. On another number of ranks, its constructor runs again
for each shard that this rank needs. Any other sampler describes the whole data. The shards take its
indices or batches in turns, and the first ones fill up the last turn.

A sampler is read to its end when a pass begins, which is called a *draw*. After a fault, the draw
is repeated. So the state of the loader has a `DrawStart`: the global generators that the
draw has used, and the attributes of the sampler that it has changed.
"""

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import msgspec
import numpy
import torch
import torch.distributed as dist
from torch.utils.data import BatchSampler, DistributedSampler, SequentialSampler

from resilient.core.data.contents import checksum_of
from resilient.core.data.order.draws import in_batches, read_all
from resilient.core.signatures import signature_of
from resilient.core.state.gather import broadcast, is_equal_on_all_ranks
from resilient.core.state.objects.values import Converter, dump, fill, is_generator, load
from resilient.core.state.small_state.rng import Generators, RandomState
from resilient.errors import ConfigError

_PLACES = (("rank", "num_replicas"), ("rank", "world_size"), ("process_index", "num_processes"))
"""The attributes in which samplers keep their rank and the number of ranks."""

OR_KEEP = ". Or let the job keep your own loader, with job.loader(DataLoader(...))"
"""The end of a refusal that only a built loader needs."""

_INNER = ("batch_sampler", "sampler", "_sampler", "dataset")
"""The attributes in which samplers keep other samplers. Lightning uses the last two."""

_ALWAYS_KEPT = ("epoch", "initial_seed")
"""Attributes that determine the order, although a draw may not change them."""

# The reasons why a sampler serves no other size. Each follows its name and "which".
UNEQUAL_SHARDS = "gives the ranks unequal numbers of samples: pad them, as DistributedSampler does"
_RAISES = "raises {!r} for another shard: let it take any rank and num_replicas"
_NO_CONSTRUCTOR = (
    "cannot describe other shards: give its constructor the arguments rank and num_replicas, and "
    "keep each argument in an attribute of the same name"
)


class EpochSampler(DistributedSampler):
    """The sampler of a loader without one. It gets the epoch of the job, unless the script sets
    the epoch itself."""

    follows_job = True

    def set_epoch(self, epoch: int) -> None:
        self.epoch, self.follows_job = epoch, False


class DrawStart(NamedTuple):
    """Everything that a draw depends on.

    Attributes:
        attributes: a result of `Shuffler.read`.
        is_own: the generators differ between the ranks, so each one keeps its own ones.
    """

    generators: Generators
    attributes: dict[str, bytes]
    is_own: bool = False


class Shuffler:
    """Draws the shards from a sampler, and keeps the state that this sampler has between the draws.

    Attributes:
        is_whole: the sampler describes the whole data, and not one shard.
        is_even: all batches of a round have the same size.

    Args:
        sampler: the batch sampler of a DataLoader, or its sampler if it does not make batches.
        batch_size: the batch size of this DataLoader.
    """

    def __init__(self, sampler: Any, batch_size: int | None, dataset: Any) -> None:
        self._sampler, self.batch_size, self._dataset = sampler, batch_size, dataset
        self.parts = list(parts_of(sampler, dataset))
        self._placed = [part for part in reversed(self.parts) if _place_of(part)]
        self.is_whole = not self._placed
        self.is_even = batch_size is not None and all(
            isinstance(part, (DistributedSampler, BatchSampler)) for part in self._placed
        )
        self._changed: set[str] = set()  # the attributes that a draw has changed
        self._is_checked = all(type(part) in _REPEATABLE for part in self.parts)
        self._is_known_to_move = self._is_checked

    def set_batches(self, size: int, drop_last: bool) -> None:
        """Change the batches of the next draws. The `BatchSampler` is not that of the script."""
        self.batch_size = self._sampler.batch_size = size
        self._sampler.drop_last = drop_last

    def length(self, num_shards: int, *, is_moved: bool) -> int:
        """Return the number of batches in a shard.

        Args:
            is_moved: the sampler was created for another number of ranks than `num_shards`.
        """
        if not self.is_whole:
            with self._moved(0, num_shards) if is_moved else contextlib.nullcontext():
                return len(self._sampler)
        whole = self._sampler.sampler if self.batch_size else self._sampler
        length, size = -(-len(whole) // num_shards), self.batch_size
        return len(BatchSampler(range(length), size, self._sampler.drop_last)) if size else length

    def _batches_of(self, items: Sequence[Any]) -> Sequence[Any]:
        size = self.batch_size
        return in_batches(items, size, drop_last=self._sampler.drop_last) if size else items

    def shard_of(self, whole: Sequence[Any], shard: int, num_shards: int) -> Sequence[Any]:
        """Return the batches of a shard, from the draw of a sampler for the whole data."""
        length = len(whole)
        places = range(shard, length + -length % num_shards, num_shards)
        return self._batches_of(read_all(whole[place % length] for place in places))

    # ------------------------------------------------------------ draws

    def draw(self) -> Sequence[Any]:
        """Read the sampler, as a DataLoader would."""
        if self.batch_size and (self.is_whole or type(self._sampler) is BatchSampler):
            indices = read_all(self._sampler.sampler)
            return indices if self.is_whole else self._batches_of(indices)
        return read_all(self._sampler)

    def draw_together(self, *, may_differ: bool = False) -> tuple[Sequence[Any], DrawStart]:
        """Draw with the random numbers of rank 0, and return the start of the draw, too.

        The global generators of each rank advance as with a DataLoader. The call is a collective if
        the sampler uses these generators, or has not shown yet that it repeats itself.

        Args:
            may_differ: each rank keeps the draw with its own random numbers.

        Raises:
            ConfigError: the draw cannot be repeated, or the ranks have other data.
        """
        generators = RandomState()
        before, attributes = generators.read(), self.read(is_all=True)
        drawn = self.draw()
        used = before.without(generators.read())
        self._changed |= {key for key, _ in attributes.items() - self.read(is_all=True).items()}
        start = DrawStart(used, {key: attributes[key] for key in self.read() if key in attributes})
        if self._is_checked and not any(used):
            return drawn, start
        if not self._is_checked and checksum_of(self.repeat(start)) != checksum_of(drawn):
            raise ConfigError(
                f"{self.name} could not repeat its order after a fault: let it use the global "
                "random number generators, or a seed and the epoch, and do not shuffle its lists "
                "in place" + OR_KEEP
            )
        self._is_checked = True
        if dist.is_initialized() and dist.get_world_size() > 1:
            encoded = msgspec.msgpack.encode(used)
            if may_differ:
                start = start._replace(is_own=not is_equal_on_all_ranks(checksum_of(encoded)))
            else:
                first = broadcast(encoded, 0, None)
                start = start._replace(generators=msgspec.msgpack.decode(first, type=Generators))
            drawn = drawn if start.generators == used else self.repeat(start)
            self._check_ranks_agree(drawn if self.is_whole else start.attributes)
        return drawn, start

    def _check_ranks_agree(self, value: Any) -> None:
        """Raise ConfigError if the ranks differ in the whole data, or in the state of a sampler."""
        if is_equal_on_all_ranks(checksum_of(value)):
            return
        if self.is_whole:
            raise ConfigError(
                f"{self.name} gives other indices on each rank, but job.loader() divides them "
                "itself: pass all indices, or a sampler with the attributes rank and num_replicas"
                + OR_KEEP
            )
        raise ConfigError(
            f"{self.name} has another state on each rank, which a replacement would lack: create "
            "its generator in __iter__, from a seed, the epoch and the rank" + OR_KEEP
        )

    def repeat(self, start: DrawStart, place: tuple[int, int] | None = None) -> Sequence[Any]:
        """Repeat a draw, and leave the sampler and the global generators as they are.

        Args:
            place: draw for this shard and this number of shards, instead of those of the sampler.
        """
        generators = RandomState()
        now = DrawStart(generators.read(), self.read())
        try:
            with self._moved(*place) if place else contextlib.nullcontext():
                self.write(start.attributes)
                generators.write(start.generators)
                return self.draw()
        finally:
            self.write(now.attributes)
            generators.write(now.generators)

    # ------------------------------------------------------------ other shards

    @property
    def name(self) -> str:
        """The name of the class that determines the order."""
        names = [type(part).__name__ for part in self.parts if type(part) is not BatchSampler]
        return names[0]

    @property
    def nums_of_replicas(self) -> set[int]:
        """The numbers of shards that the parts of the sampler were created for."""
        return {getattr(part, _place_of(part)[1]) for part in self._placed}

    def why_unmovable(self, num_shards: int | None = None, *, cuts: bool = False) -> str:
        """Say why the sampler cannot describe other shards, or return "". This leaves no trace.

        Args:
            num_shards: of the trial. None: twice as many as the sampler has.
            cuts: the shards must also have equally many samples, if the sampler `is_even`.
        """
        if self.is_whole or self._is_known_to_move:
            return ""
        if len(self._placed) > 1 and "num_processes" in _place_of(self._placed[-1]):  # Accelerate
            return "divides the share of a rank again: give it a sampler of the whole data"
        try:
            with self._set_apart():
                why = self._try_moves(num_shards, cuts)
        except Exception as error:  # the script never asks its sampler for these shards
            cause = error.__cause__ if isinstance(error, ConfigError) else error
            why = _NO_CONSTRUCTOR if cause is None else _RAISES.format(cause)
        self._is_known_to_move = not why
        return why

    def _try_moves(self, num_shards: int | None, cuts: bool) -> str:
        # Before its first draw, it is not known which attributes the sampler changes.
        now = DrawStart(RandomState().read(), self.read(is_all=True))
        drawn, after = self.draw(), self.read(is_all=True)
        self._changed |= {key for key, _ in now.attributes.items() - after.items()}
        kept = self.read().keys() & now.attributes.keys()
        now = now._replace(attributes={key: now.attributes[key] for key in kept})
        rank, size = (getattr(self._placed[-1], name) for name in _place_of(self._placed[-1]))
        num_shards = num_shards or 2 * size
        place = (rank + 1) % num_shards, num_shards
        # All ranks draw equally often, because a sampler may use a collective.
        same, other = self.repeat(now, (rank, size)), self.repeat(now, place)
        if cuts and self.is_even:
            first, last = (self.repeat(now, (shard, size)) for shard in (0, size - 1))
            if sum(map(len, first)) != sum(map(len, last)):
                return UNEQUAL_SHARDS
        # The constructor of a base class leaves a share that a subclass has computed as it is.
        has_stayed = len(drawn) > 2 and checksum_of(drawn) == checksum_of(other)
        is_wrong = checksum_of(same) != checksum_of(drawn) or (has_stayed and place != (rank, size))
        return _NO_CONSTRUCTOR if is_wrong else ""

    def refusal(self, why: str) -> ConfigError:
        return ConfigError(
            f"the job cannot continue on another number of ranks with {self.name}, which {why}"
        )

    @contextlib.contextmanager
    def _set_apart(self) -> Iterator[None]:
        """Undo what this block does to the sampler and to the global generators."""
        before, changed = DrawStart(RandomState().read(), self.read()), set(self._changed)
        saved = [(vars(part), dict(vars(part))) for part in self.parts if hasattr(part, "__dict__")]
        try:
            yield
        finally:
            for attributes, old in saved:
                attributes.clear()
                attributes.update(old)
            self.write(before.attributes)
            self._changed = changed
            RandomState().write(before.generators)

    @contextlib.contextmanager
    def _moved(self, shard: int, num_shards: int) -> Iterator[None]:
        """Let the sampler describe another shard in this block.

        A constructor of its class or of a base class runs again, because it computes the length.
        """
        saved, generators = [dict(vars(part)) for part in self._placed], RandomState()
        before = generators.read()
        try:
            for part, attributes in zip(self._placed, saved, strict=True):
                self._construct(part, attributes, (shard, num_shards))
            yield
        finally:
            for part, attributes in zip(self._placed, saved, strict=True):
                vars(part).update(attributes)
            generators.write(before)

    def _construct(self, part: Any, attributes: dict[str, Any], shard: tuple[int, int]) -> None:
        place = dict(zip(_place_of(part), shard, strict=True))
        for kind in type(part).__mro__:
            names = list(signature_of(kind.__init__).parameters)[1:]  # type: ignore[misc]
            if place.keys() <= set(names) <= attributes.keys():
                try:
                    kind.__init__(part, **{name: attributes[name] for name in names} | place)  # type: ignore[misc]
                except Exception as error:
                    raise self.refusal(_RAISES.format(error)) from error
                return
        raise self.refusal(_NO_CONSTRUCTOR)

    # ------------------------------------------------------------ the state of the sampler

    def _attributes(self) -> Iterator[tuple[str, Any, str]]:
        """Yield the key, the owner and the name of each attribute of the sampler."""
        for number, part in enumerate(self.parts):
            yield from ((f"{number}.{name}", part, name) for name in getattr(part, "__dict__", ()))

    def read(self, *, is_all: bool = False) -> dict[str, bytes]:
        """Return the generators of the sampler, its epoch, and what its draws have changed.

        Args:
            is_all: return everything that a draw might change. The state is equal on all ranks, so
                it cannot have the containers of a sampler that knows its rank.
        """
        found = {}
        for key, part, name in self._attributes():
            value = getattr(part, name)
            kinds: tuple[type, ...] = (int, float)
            if self.is_whole and not type(part).__module__.startswith("torch."):
                kinds += (list, dict, numpy.ndarray, torch.Tensor)
            may_change = is_all and isinstance(value, kinds) and value is not self._dataset
            if may_change or is_generator(value) or name in _ALWAYS_KEPT or key in self._changed:
                with contextlib.suppress(ConfigError):  # `draw_together` notices if it matters
                    found[key] = dump(Converter().to_plain(value, key), key)
        return found

    def read_epochs(self) -> dict[str, bytes]:
        """Return the part of `read` that is cheap enough for each step."""
        epochs = {
            f"{n}.epoch": getattr(part, "__dict__", {}).get("epoch")
            for n, part in enumerate(self.parts)
        }
        return {key: dump(epoch, key) for key, epoch in epochs.items() if type(epoch) is int}

    def keeps(self, part: Any, name: str) -> bool:
        """Return whether `read` has this attribute of this object."""
        numbers = [number for number, own in enumerate(self.parts) if own is part]
        is_kept = name in _ALWAYS_KEPT or any(f"{n}.{name}" in self._changed for n in numbers)
        return bool(numbers) and (is_kept or is_generator(getattr(part, name, None)))

    def write(self, values: dict[str, bytes]) -> None:
        """Give the sampler the attributes of a result of `read`, from this or another process."""
        self._changed |= values.keys()
        for key, part, name in list(self._attributes()):
            if key in values:
                value = Converter().from_plain(load(values[key]), key)
                setattr(part, name, fill(getattr(part, name), value))


_REPEATABLE = (BatchSampler, DistributedSampler, EpochSampler, SequentialSampler)


def parts_of(sampler: Any, dataset: Any) -> Iterator[Any]:
    """Yield a sampler and the samplers in it."""
    yield sampler
    for name in _INNER:
        inner = getattr(sampler, "__dict__", {}).get(name)
        is_data = inner is dataset or (name == "dataset" and not hasattr(inner, "_sampler"))
        if inner is not None and not is_data:
            yield from parts_of(inner, dataset)


def _place_of(part: Any) -> tuple[str, ...]:
    """Return the names of the attributes with the rank and the number of ranks, or ()."""
    return next((names for names in _PLACES if all(hasattr(part, name) for name in names)), ())
