"""The interfaces around a loader: its options, the source of its batches, and the job."""

import enum
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

from resilient.core.data.beside.passes import Passes
from resilient.core.data.variables import Values, Writes
from resilient.core.gradients.batches import GlobalBatch, Microbatch
from resilient.core.state.small_state.rng import Generators

FOLLOWED = ("num_workers", "prefetch_factor", "pin_memory")
"""The attributes of a DataLoader that torch reads for each pass, and that a recovery restores."""

PASS = "pass"
"""The key of `Writes.moments` at which the current pass began."""

SAMPLES = "samples"
"""The key of `checksum_of_samples` in the identity. Its value is None if the ranks differ."""

SHARING = "sampler_replicas"
"""A key of the identity, which has a value if the sampler has other replicas than the job. In a
saved state, "" means that this is not known."""

UNEQUAL_BATCHES = (
    "the batches differ in size, so a short one would weigh less if a rank joined it with another "
    "one: pass whole_batches=True to job.loader()"
)


@dataclass(frozen=True)
class Division:
    """The numbers that divide the data into steps, and each step among the replicas.

    Attributes:
        batch_size, accumulate, max_batch_size, seed, whole_batches, equal_batches: see
            `Job.loader`.
        global_batch_size: number of samples in a step. A ready batch counts as one sample.
        replica: the number of the replica to which this rank belongs.
        num_replicas: the number of replicas in this generation.
        is_shared: each replica has several ranks, which must all get the same batches.
        size_multiple: with `equal_batches`, this number divides the size of each local batch.
        is_summed: see `Dealer`.
        fills_steps: the last step of iterable data is padded to `accumulate` rounds.
        seeds_each_load: the global generators are seeded before each microbatch is loaded, also
            without data workers. So its random numbers do not depend on the rank that loads it.
        lookahead: the largest `num_later` that the source gets.
    """

    batch_size: int | None
    accumulate: int
    max_batch_size: int | None
    global_batch_size: int
    seed: int
    replica: int
    num_replicas: int
    whole_batches: bool = False
    equal_batches: bool = False
    is_shared: bool = False
    size_multiple: int = 1
    is_summed: bool = False
    fills_steps: bool = False
    seeds_each_load: bool = False
    lookahead: int = 0

    @property
    def num_shards(self) -> int:
        """The number of replicas on which each local batch has `batch_size` samples."""
        return self.global_batch_size // ((self.batch_size or 1) * self.accumulate)

    @property
    def seeds_each_batch(self) -> bool:
        """Whether the random numbers of data workers must not depend on the rank. This is also so
        if several ranks get the same batch."""
        return self.seeds_each_load or self.is_shared

    @property
    def needs_step_due(self) -> bool:
        """Whether the number of local batches in a step depends on the number of replicas."""
        return self.whole_batches or self.max_batch_size is not None


class Position(NamedTuple):
    """The place of a global batch in the data.

    Attributes:
        num_before: number of earlier global batches in the epoch.
    """

    epoch: int
    num_before: int


class Way(enum.IntEnum):
    """The place from which a loader is read again, in the order of the attempts.

    Attributes:
        STATE: its own newest state.
        PASS: the beginning of the pass that has the newest batch.
        START: the beginning of the training.
        NONE: nothing is read. This is possible only between two epochs, with `mark_handled`.
    """

    STATE, PASS, START, NONE = range(4)


class TooFewBatches(RuntimeError):
    """A prefetcher has failed at its start, because it needs more batches than are left."""


class LoadInputs(NamedTuple):
    """The things that the load of a later batch has depended on, besides its data workers.

    Attributes:
        key: stands for the request. Another number of ranks leads to other keys.
        step: the value of `job.step`.
        generators: the states of those from which the load has drawn.
        variables: a result of `Writes.copied`.
        checksum: of the batch.
    """

    key: int
    step: int
    generators: Generators
    variables: Values
    checksum: int


class Source(Protocol):
    """The global batches of one data set: `Indexed` or `Stream`.

    Attributes:
        division: the loader replaces it when it continues from a saved position.
    """

    division: Division

    @property
    def num_per_step(self) -> int:
        """Number of local batches in a full step, on each rank."""

    @property
    def steps_per_epoch(self) -> int | None:
        """Number of global batches in an epoch. None: it is not known in advance."""

    def batch(self, position: Position, substitute: int | None = None) -> GlobalBatch | None:
        """Return a global batch, or None after the last one. All ranks must call this together.

        Args:
            substitute: `load` takes the data from the global batch with this number in the epoch.
        """

    def load(self, position: Position, microbatch: Microbatch) -> Any:
        """Return the data of a microbatch of the newest global batch."""

    def load_list(self, position: Position, microbatch: Microbatch, num_later: int) -> list[Any]:
        """Return the data of a microbatch, and of up to `num_later` next ones; see lookahead.py.
        This takes the place of `load` in a whole pass."""

    def describe(self, position: Position) -> str:
        """Return in words which samples this rank has of the newest global batch."""

    def peek(self, epoch: int, substitute: int | None, num_later: int) -> list[Any]:
        """Return the data of this rank's first microbatch of an epoch, and of up to `num_later`
        next ones, without a collective."""

    def largest_batch(self, num_replicas: int) -> int:
        """Return the number of samples in the largest local batch, with so many replicas."""

    def end_epoch(self) -> None:
        """Forget what belongs to the current epoch."""

    def identity(self) -> dict[str, Any]:
        """Return the values that must not change for a saved position to be valid."""

    def state_dict(self) -> dict[str, Any]:
        """Return what is needed besides the position to continue. It is equal on all ranks."""

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from this state. It may have further keys."""


class Hooks(Protocol):
    """The calls from a loader and its source to the job.

    Attributes:
        trains: the script may train on the loader. If it has protected another loader, this one is
            for an evaluation, and there are no gradients.
        is_tentative: an epoch has created the loader, and no optimizer has used its batches yet.
        own_state: what a protected loader needs to continue on this rank, such as the random state
            of its data workers. It is a part of the small state, and b"" if there is none.
        own_passes: `passes` of a kept loader in the small state, as the ranks may differ in them.
        writes: what the script has changed in the pipeline of a protected loader.
        passes: those of a loader that repeats beside another one.
    """

    trains: bool
    is_tentative: bool
    own_state: bytes
    own_passes: bytes
    writes: Writes
    passes: Passes

    @property
    def protected(self) -> bool:
        """Whether the script has passed the loader to `job.protect`."""

    @property
    def epoch(self) -> int:
        """The number of the epoch that the loader must read. A pass may outlast its epoch."""

    @property
    def current_epoch(self) -> int:
        """The value of `epoch` for a new pass."""

    @property
    def newest_epoch(self) -> int:
        """The number of the epoch whose batches a peek shows, also after the last epoch."""

    @property
    def has_unused_batch(self) -> bool:
        """Whether the loop has received a global batch for which no step was made yet."""

    @property
    def step(self) -> int:
        """The number of steps that are counted or held."""

    @property
    def is_after_batches(self) -> bool:
        """Whether the script runs the code after the batches of an epoch."""

    @property
    def expects_checkpoint(self) -> bool:
        """False if the step in progress will probably get no checkpoint."""

    @property
    def has_peers(self) -> bool:
        """Whether a collective reaches other ranks."""

    @property
    def may_resize(self) -> bool:
        """Whether the loader is protected, and may have to serve another size or another mesh."""

    def ends_within(self, num_steps: int) -> bool:
        """Return whether the loop over the epochs is known to make at most so many more steps."""

    def keep_size(self, why: str) -> None:
        """Let the job keep its current size and its mesh from now on, if the loader is protected.
        Any rank may call this at any time. A job that could have changed its size prints one line.

        Args:
            why: completes "the job keeps its size, because ...", and says what to change.
        """

    @property
    def way(self) -> int:
        """The first `Way` to the restored position that no rank has found to be wrong."""

    def read_again(self, way: int, why: str) -> None:
        """End this call of the train function on all ranks, and give the next one this `way`.
        Return only if there can be no further call."""

    def refuse(self, line: str) -> None:
        """Raise ConfigError, and again in each later call, because the script may catch it."""

    def is_handled(self, name: str = "") -> bool:
        """Return whether `job.mark_handled` has got this name, or else that of the loader."""

    def refuse_unless_handled(self, line: str) -> None:
        """Call `refuse` because of a known difference from torchrun, unless `is_handled`."""

    def show_step(self, step: int | None) -> None:
        """Let `job.step` have this earlier value while a batch is read again, until None."""

    def call_before_records(self, update: Callable[[], None]) -> None:
        """Call this function whenever `own_state` is about to be recorded."""

    @property
    def next_skips(self) -> range:
        """The next run of skipped steps, where 0 is the step in progress.

        A skipped step passes its batches, which may be damaged, and the loop gets substitutes.
        """

    def blame(self, error: Exception, samples: str, num_ahead: int | None = 0) -> None:
        """Note that the loading of these samples has raised the error, for the job's last lines.

        Args:
            num_ahead: they belong to a step that is so much later. None: the data cannot go on.
        """

    @property
    def may_join(self) -> bool:
        """Whether the step in progress is made, and a rank may now wait in `join()` of DDP."""

    def meet_joining(self, *, has_ended: bool) -> bool:
        """End the batches of the epoch if any rank has no further one, and return whether this is
        so. Collective, if `may_join`."""

    def ask_for_extra_batch(self) -> None:
        """Handle a request for a batch after `meet_joining` has ended the batches."""

    def withdraw_end(self) -> None:
        """Handle a further batch after the step that was announced as the last one."""

    def open_pass(self) -> None:
        """Handle a call of `iter`, after which a new loader may count as protected."""

    def begin_pass(self) -> bool:
        """Handle the first request to an iterator. Return False if it may only show batches."""

    def is_in_loop(self) -> bool:
        """Return whether the body of a `for` statement over the newest pass is running."""

    def ask_to_peek(self) -> None:
        """Handle a further request to such an iterator. Raise ConfigError if the script trains."""

    def is_first_pass(self) -> bool:
        """Return whether this is the first call for this loader, also before a fault."""

    def must_not_draw(self, dataset: Any) -> bool:
        """See `FirstPasses.must_not_draw`."""

    def ask(self) -> bool:
        """Handle the request for the next global batch, which ends the last step.

        Returns:
            False if the job has made all its steps.
        """

    def begin_step(self, batch: GlobalBatch) -> None:
        """Note that the loop receives the first local batch of a step now."""

    def begin_microbatch(self, batch: GlobalBatch, index: int) -> None:
        """Prepare the backward pass of the local batch with this index in `batch.microbatches`."""

    def deliver(self, data: Any, weight: float = 1.0) -> tuple[Any, float]:
        """Return the local batch that the loop gets now, and its `batch_weight`. These are the
        arguments, unless an extension lets this rank compute another batch."""

    def end_pass(self) -> None:
        """Handle the end of an iterator that has no batch left."""

    def ask_after_end(self) -> None:
        """Handle a further request to such an iterator. The script may have made a step since."""

    def abandon_pass(self) -> None:
        """Handle the end of an iterator that the script has dropped, for example with `break`."""

    def loaded(self, began_ns: int, num_samples: int) -> None:
        """Note that samples were loaded since this value of `time.perf_counter_ns()`."""

    def check_interrupted(self) -> None:
        """Raise Interrupted if the generation was aborted. Call this often during a wait."""

    def progress(self) -> None:
        """Show the agent that this rank does not hang, while it skips data."""
