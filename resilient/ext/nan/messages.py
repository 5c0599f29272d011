"""The messages about numbers that are wrong, although no process has failed.

A rank that finds an *anomaly* leaves its generation, and reports it. The leader answers with the
*precautions* of the next generation.
"""

from typing import TypeAlias

from msgspec import Struct

from resilient.core.protocol.events import (
    WorkerRestored,
)
from resilient.core.protocol.messages import Audience, Effect, Extra
from resilient.core.protocol.model import (
    Config,
    ErrorExtra,
    ErrorInfo,
    Fault,
    PrecautionsExtra,
    RankFinding,
)
from resilient.core.protocol.ranks import Spans, check_spans, describe, from_spans
from resilient.core.protocol.startup import WorkerSettings
from resilient.core.protocol.steps import (
    StepSpans,
    describe_steps,
    has_step,
    has_steps,
    joined_steps,
    next_run,
)
from resilient.core.protocol.storage import BadCopy


class Poison(BadCopy, frozen=True, tag="Poison"):
    """A tensor of the state that is not finite. It is not known which step has made it so."""

    def as_error(self) -> ErrorInfo:
        return ErrorInfo("", "", extras=(NanInfo(anomaly=self),))


class WrongStep(RankFinding, frozen=True, tag=True):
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

    def as_error(self) -> ErrorInfo:
        return ErrorInfo("", "", extras=(NanInfo(anomaly=self),))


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


class Spike(RankFinding, frozen=True, tag=True):
    """The request of a user to return to an older state, and to skip steps from there.

    Attributes:
        step: the step in which it was made.
        target: the job returns to a checkpoint with at most this many steps.
        steps: those to skip. None of them is before the target. There are none if the job returns
            by itself, as after an `EmptyPass`.
        earlier: the steps that the training skips already. An older checkpoint may lack them.
        is_new: the script has just made it, so it counts against `--max-skips`.
    """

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

    def as_error(self) -> ErrorInfo:
        return ErrorInfo("", "", extras=(NanInfo(anomaly=self),))


Anomaly: TypeAlias = Poison | WrongStep | Spike


class NanInfo(ErrorExtra, frozen=True):
    """The part of an error that concerns wrong numbers.

    Attributes:
        anomaly: the rank has left the train function because it has found wrong numbers.
        empty_pass: the error is a NameError that has followed such a pass.
    """

    anomaly: Anomaly | None = None
    empty_pass: EmptyPass | None = None

    @property
    def finding(self) -> RankFinding | None:
        return self.anomaly


def anomaly_of(fault: Fault) -> Anomaly | None:
    return None if fault.error is None else NanInfo.of(fault.error).anomaly


class NanPrecautions(PrecautionsExtra, frozen=True):
    """The orders that follow from the anomalies so far.

    Attributes:
        watch_until: the ranks watch each step until they have committed this many.
        wrong_step: the newest `WrongStep`, or -1. The ranks copy the state before it.
        skipped: the steps in which the optimizers change nothing.
        spike: the request for which this generation returns to an older step.
        unreachable_step: a roll-back has found no usable checkpoint up to this step, or -1.
    """

    watch_until: int = 0
    wrong_step: int = -1
    skipped: StepSpans = ()
    spike: Spike | None = None
    unreachable_step: int = -1

    @property
    def goes_back(self) -> bool:
        return self.spike is not None

    def is_watched(self, step: int) -> bool:
        return step < self.watch_until

    @property
    def all_skipped(self) -> StepSpans:
        """The skipped steps, with those of the roll-back in progress."""
        spike = self.spike
        return joined_steps(self.skipped, spike.steps, spike.earlier) if spike else self.skipped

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


class SkipSteps(Effect, frozen=True):
    """Report that the job leaves out the batches of these steps from its next plan on."""

    audience = Audience.LEADER

    steps: StepSpans
    reason: str

    @property
    def text(self) -> str:
        """A line for people."""
        return f"the job skips {describe_steps(self.steps)}: {self.reason}"


class InheritedSkips(Extra[WorkerRestored], frozen=True):
    """What a rank has found in the state that it has restored.

    Attributes:
        inherited: the skipped steps in the checkpoint of an earlier start. Only rank 0 names them.
    """

    inherited: StepSpans = ()


class NanConfig(Extra[Config], frozen=True):
    """The options for skipped steps.

    Attributes:
        skips_nan: the job skips a step that poisons the state each time. Otherwise it ends.
        max_skips: how often this start of the job may decide to skip steps.
        skipped_steps: the steps that the user has chosen to skip.
    """

    skips_nan: bool = False
    max_skips: int = 10
    skipped_steps: StepSpans = ()


class NanSettings(Extra[WorkerSettings], frozen=True):
    """The option `--on-nan`, as far as a worker needs it.

    Attributes:
        checks_finite: a state with NaN or new infinities counts as poisoned.
    """

    checks_finite: bool = False
