"""The messages about numbers that are wrong, although no process has failed.

A rank that finds an *anomaly* leaves its generation, and reports it. The leader answers with the
*precautions* of the next generation. ext/nan/call.py tells the part of the ranks, and
ext/nan/policy.py that of the leader.
"""

from __future__ import annotations

import enum
from bisect import bisect
from collections.abc import Iterable
from typing import NamedTuple, TypeAlias

from msgspec import Struct
from msgspec.structs import replace

from resilient.protocol.ranks import Spans, check_spans, describe, from_spans

StepSpans: TypeAlias = tuple[tuple[int, int], ...]
"""A set of steps: its unbroken runs as (first, last), ascending. A step is named by the value that
`job.step` has in it."""


def joined_steps(*sets: Iterable[tuple[int, int]]) -> StepSpans:
    """Return the union of these runs of steps, which may overlap and may have any order."""
    runs: list[tuple[int, int]] = []
    for first, last in sorted((first, last) for its in sets for first, last in its):
        if runs and first <= runs[-1][1] + 1:
            runs[-1] = runs[-1][0], max(runs[-1][1], last)
        else:
            runs.append((first, last))
    return tuple(runs)


def has_step(steps: StepSpans, step: int) -> bool:
    index = bisect(steps, step, key=lambda run: run[0])
    return index > 0 and step <= steps[index - 1][1]


def next_run(steps: StepSpans, step: int) -> range:
    """Return the distances from `step` to the steps of the next run. It may have begun already."""
    index = bisect(steps, step - 1, key=lambda run: run[1])
    if index == len(steps):
        return range(0)
    return range(max(steps[index][0] - step, 0), steps[index][1] + 1 - step)


def has_steps(steps: StepSpans, others: StepSpans) -> bool:
    return joined_steps(steps, others) == steps


def describe_steps(steps: StepSpans) -> str:
    """Return "step 7" or "steps 7,20-24". The option `--skip-steps` takes the same form."""
    text = ",".join(str(first) if first == last else f"{first}-{last}" for first, last in steps)
    return f"{'step' if text.isdigit() else 'steps'} {text}"


class Poison(Struct, frozen=True, tag=True):
    """A tensor of the state that is not finite. It is not known which step has made it so.

    Attributes:
        step: the number of steps that this state includes.
    """

    step: int
    tensor: str

    def __str__(self) -> str:
        return f"{self.tensor} is not finite"


class WrongStep(Struct, frozen=True, tag=True):
    """A step with a wrong result, which no rank has committed.

    Attributes:
        step: the number of committed steps before it.
        ranks: those on which the wrong values began. It is empty if they are not known.
        tensor: the first wrong tensor, in words such as "the gradient of model.head.weight".
        is_finite: the step has given other bits than in its first run. Otherwise it has poisoned
            the state.
        samples: the batch of the first of these ranks in words, or "" if it is not known.
        was_skipped: the optimizers have not used the gradients of this step.
        is_outvoted: other devices have got other bits for the same inputs. `is_finite` is set, too.
    """

    step: int
    ranks: Spans
    tensor: str
    is_finite: bool = False
    samples: str = ""
    was_skipped: bool = False
    is_outvoted: bool = False

    def __post_init__(self) -> None:
        check_spans(self.ranks)

    def __str__(self) -> str:
        where = f" on {describe(from_spans(self.ranks))}" if self.ranks else ""
        if self.is_outvoted:
            return f"{self.tensor} differed{where} from that of another device"
        if self.is_finite:
            return f"{self.tensor} differed{where} when the step was repeated"
        return f"{self.tensor} was not finite{where}" + (self.samples and f", with {self.samples}")


class NextRun(enum.Enum):
    """The runs of a step that follow its first one; see ext/verify/repetition.py."""

    FIRST_PARTNER = "first partner"
    SECOND_PARTNER = "second partner"
    LAST = "last"


class Partners(enum.Enum):
    """The experience of a job with the comparison of different devices.

    Attributes:
        AGREED: a check has passed, so a later difference is probably not that of the script.
        RANK_BOUND: the gradients depend on the rank, so no rank lends its inputs any more.
    """

    UNTRIED = "untried"
    AGREED = "agreed"
    RANK_BOUND = "rank-bound"


class FirstResult(Struct, frozen=True, tag=True):
    """The result of a step that `--verify-every` computes again. This is no fault.

    Attributes:
        mesh: the sizes (pp, dp, tp). On another mesh, the step has other bits.
        checksum: of the gradients of all ranks in the first run.
        problem: why no partners have compared this step, or "".
        partners: the new value of `Precautions.partners`; None if this run has shown nothing.
        is_disputed: partners have differed, and nothing explains this so far. Such a check never
            passes, even if its other runs are disturbed.
    """

    step: int
    mesh: tuple[int, int, int]
    checksum: int
    then: NextRun = NextRun.LAST
    problem: str = ""
    partners: Partners | None = None
    is_disputed: bool = False

    def __str__(self) -> str:
        if self.then is NextRun.SECOND_PARTNER:
            return "two devices have differed, so a third one repeats the step"
        where = "" if self.then is NextRun.LAST else " on other devices"
        return f"repeating the step{where} to verify it"


class Rereading(Struct, frozen=True, tag=True):
    """The request to read the kept loaders from further back. This is no fault.

    Attributes:
        way: the first `reader.Way` that the next generation may try.
    """

    step: int
    way: int
    why: str

    def __str__(self) -> str:
        return self.why


class Suspicion(NamedTuple):
    """A value that a recovery may not restore; see resilient/checks/suspicions.py."""

    name: str
    why: str
    advice: str


Checksums: TypeAlias = tuple[tuple[str, int], ...]
"""A number for each part of the state of all ranks, after its name."""


class RecomputationStage(enum.Enum):
    """The progress of a `Recomputation`. The stages come in this order, and some are left out."""

    SUSPECTED = "suspected"  # a rank has got a suspicion after the restore
    REQUESTED = "requested"  # the ranks have taken the checksums
    SAVING = "saving"  # the step is written to disk
    RUNNING = "running"  # the ranks repeat the steps from an older checkpoint
    ENDED = "ended"  # the job continues from the newest state, and does not ask again


class Recomputation(Struct, frozen=True, tag=True, omit_defaults=True):
    """The repetition of steps that shows whether suspected values matter. This is no fault.

    Attributes:
        step, num_sections: the version of the state that is computed again.
        checksums, mesh: those of this state.
        first_step: the steps cannot be repeated from a checkpoint with fewer steps.
        has_older_on_disk: the disk has a checkpoint from which they can be repeated.
        may_begin_again: they may be repeated from step 0.
        skipped: the steps that the state has skipped. An older checkpoint may lack them.
        is_start: an earlier start of the job has made the state.
        is_saved: the state is on disk.
        num_runs: how often the repeated steps have differed so far.
        difference: the checksums that have differed in the last of these runs.
        problem: why it has ended without evidence, for people; "" if no warning is due.
        is_lasting: each later recomputation would have this problem, too.
    """

    stage: RecomputationStage
    step: int
    suspicions: tuple[Suspicion, ...]
    num_sections: int = 0
    checksums: Checksums = ()
    mesh: tuple[int, int, int] = (1, 1, 1)
    first_step: int = 0
    has_older_on_disk: bool = False
    may_begin_again: bool = False
    skipped: StepSpans = ()
    is_start: bool = False
    is_saved: bool = False
    num_runs: int = 0
    difference: Checksums = ()
    problem: str = ""
    is_lasting: bool = False

    def __str__(self) -> str:
        if self.stage is RecomputationStage.ENDED:
            return f"returning to the checkpoint of step {self.step} after the repeated steps"
        if self.num_runs:
            return "the repeated steps have differed, so the job repeats them once more"
        return f"repeating steps to verify the recovery to step {self.step}"


class LostRecords(Struct, frozen=True, tag=True):
    """The request to return to an earlier step, because the small state of some ranks is lost with
    their nodes. This is no further fault.

    Attributes:
        step: that of the resume point.
    """

    step: int
    ranks: Spans

    def __post_init__(self) -> None:
        check_spans(self.ranks)

    def __str__(self) -> str:
        who = describe(from_spans(self.ranks))
        return f"no node has the state of {who} at step {self.step}, so the job goes further back"


class EmptyPass(Struct, frozen=True):
    """A loop over the batches that had no step left after a restore, and so has set no variable.

    Attributes:
        oldest_on_disk: the step of the oldest checkpoint on disk, if there is one.
        skipped: see `Spike.earlier`.
    """

    oldest_on_disk: int | None = None
    skipped: StepSpans = ()


LACKS_VARIABLE = (
    "the code after the batches reads a variable that only a step sets, but this epoch had no step "
    "left: keep the value in a protected resilient.State"
)


class Spike(Struct, frozen=True, tag=True):
    """The request of a user to return to an older state, and to skip steps from there.

    Attributes:
        step: the step in which it was made.
        target: the job returns to a checkpoint with at most this many steps.
        steps: those to skip. None of them is before the target. There are none if the job returns
            by itself, as after an `EmptyPass`.
        earlier: the steps that the training skips already. An older checkpoint may lack them.
        is_new: the script has just made it, so it counts against `--max-skips`.
    """

    step: int
    target: int
    steps: StepSpans
    earlier: StepSpans = ()
    is_new: bool = True

    def joined(self, other: Spike | None) -> Spike:
        """Return the request that fulfils both."""
        other = other or self
        return Spike(
            max(self.step, other.step),
            min(self.target, other.target),
            joined_steps(self.steps, other.steps),
            joined_steps(self.earlier, other.earlier),
            self.is_new or other.is_new,
        )

    def __str__(self) -> str:
        if not self.steps:
            return f"{LACKS_VARIABLE}. The job returns to an older checkpoint, and skips nothing"
        return f"a rollback to step {self.target} or before was requested"


Anomaly: TypeAlias = Poison | WrongStep | Spike

Request: TypeAlias = FirstResult | Rereading | Recomputation | LostRecords
"""The reasons for which the ranks end a generation, although nothing has failed."""


class Precautions(Struct, frozen=True, omit_defaults=True):
    """The orders that follow from what the ranks have found so far.

    Attributes:
        watch_until: the ranks watch each step until they have committed this many.
        wrong_step: the newest `WrongStep`, or -1. The ranks copy the state before it.
        skipped: the steps in which the optimizers change nothing.
        first_result: the newest one, unless an anomaly has come since.
        spike: the request for which this generation returns to an older step.
        unreachable_step: a roll-back has found no usable checkpoint up to this step, or -1.
        is_at_limit: the job has reached `--max-skips`, so a further roll-back ends it.
        way: the largest `Rereading.way` since the last committed step.
        keeps_size: all further plans have the size and the mesh of this one; see `SizeFixed`.
        verifies_at_once: a device was outvoted. If it is always wrong, the first step after the
            checkpoint shows this, so the ranks verify that step.
        recomputation: the newest one, until the job has got beyond its step.
    """

    watch_until: int = 0
    wrong_step: int = -1
    skipped: StepSpans = ()
    first_result: FirstResult | None = None
    spike: Spike | None = None
    unreachable_step: int = -1
    is_at_limit: bool = False
    way: int = 0
    keeps_size: bool = False
    verifies_at_once: bool = False
    partners: Partners = Partners.UNTRIED
    recomputation: Recomputation | None = None

    @property
    def running_recomputation(self) -> Recomputation | None:
        """The recomputation, if the job has gone back for it."""
        current = self.recomputation
        return current if current and current.stage is RecomputationStage.RUNNING else None

    @property
    def all_skipped(self) -> StepSpans:
        """The skipped steps, with those of the roll-back in progress."""
        spike = self.spike
        return joined_steps(self.skipped, spike.steps, spike.earlier) if spike else self.skipped

    def without_check(self) -> Precautions:
        """Return these orders after an anomaly has ended the newest check of `--verify-every`.

        If this check has put a difference down to the script, the anomaly may be the true reason.
        So the partners get another try.
        """
        first, partners = self.first_result, self.partners
        if first is not None and first.partners is Partners.RANK_BOUND:
            partners = Partners.UNTRIED
        return replace(self, first_result=None, partners=partners)

    def skipped_from(self, step: int) -> StepSpans:
        """Return the skipped steps from this one on. Only a state can tell which earlier steps it
        has left out."""
        return tuple((max(first, step), last) for first, last in self.all_skipped if last >= step)

    def missed_by(self, step: int, skipped: StepSpans) -> Spike | None:
        """Return the request that takes a restored state back, if it has trained on a skipped step.

        Args:
            skipped: the steps that this state skips.
        """
        missed = tuple(
            (first + next_run(skipped, first).stop * has_step(skipped, first), last)
            for first, last in self.all_skipped
            if not has_steps(skipped, ((first, last),))
        )
        return Spike(step, missed[0][0], missed, skipped, is_new=False) if missed else None
