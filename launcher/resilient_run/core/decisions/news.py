"""The news that a decision tells the policies while it is made; see `policy.tell`.

Besides these classes, the coordinator tells the events NodeJoined, NodeLeft, WorkerReady, SizeFixed
and WorkerFailed, but only those that count. A new leader first tells its `FailoverInputs`.
"""

from typing import NamedTuple

from resilient.core.protocol.events import Event
from resilient.core.protocol.model import Fault, Plan, Symptom
from resilient_run.core.decisions.state import JobState


class FirstStep(NamedTuple):
    """The generation has committed its first step.

    is_assumed: a new leader only assumes this, because no rank is left that could tell.
    """

    is_assumed: bool = False


class PlanPublished(NamedTuple):
    """The job has begun the generation of this plan. last: the plan before it."""

    plan: Plan
    last: Plan


class CheckpointsInDoubt(NamedTuple):
    """The newest usable checkpoint may be another one than the job knows of.

    Attributes:
        voids_search: a search that is under way may find the wrong one.
        voids_failures: the searches that have failed do not count any more.
    """

    voids_search: bool = False
    voids_failures: bool = False


class Repetition(NamedTuple):
    """A symptom that has come twice, and so would come for ever.

    Attributes:
        evidence: one or two sentences for people.
        step: the symptom is gone when the job has committed a later step.
    """

    evidence: str
    step: int
    symptom: Symptom
    rank: int | None = None


class SymptomAvoided(NamedTuple):
    """A policy lets the job avoid a repeated symptom. So no hardware is to blame if it is gone."""

    repeated: Repetition
    reason: str


class EndBegun(NamedTuple):
    """`ending.end` has decided or changed the outcome. It explains the attribute."""

    has_time: bool


class CutShort(NamedTuple):
    """All processes are about to be killed, with the state that they hold."""

    reason: str


class ScriptFailed(NamedTuple):
    """A script has failed after the training. The state still has the outcome of the training."""

    cause: Fault


class Decided(NamedTuple):
    """The decision about this event is complete. before: the state with which it has begun."""

    before: JobState
    event: Event
