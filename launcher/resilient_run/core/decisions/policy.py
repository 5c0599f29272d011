"""The interface through which an extension takes part in the decisions of the leader.

A *policy* is as pure as the coordinator, and its object has no state. It keeps what it knows in
parts of the state of the job (state.py), so a journal still repeats every decision. An extension
returns its policy from `create_policy(config)`. The policies are called in the order of
`resilient_run.ext.ORDER`.

A policy takes part in three ways:

* It handles its own events, and observes the news of a decision (news.py).
* A hook that gets the draft may act. If it returns True, it has taken over, and neither the later
  policies nor the coordinator go on with this point.
* A hook that gets the state only answers a question. The first answer that is not None counts.
"""

import functools
from collections.abc import Callable, Collection, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass
from math import inf
from typing import Any, ClassVar, NamedTuple

from msgspec.structs import replace

from resilient.core import extensions
from resilient.core.protocol import events as ev
from resilient.core.protocol.messages import Extra
from resilient.core.protocol.model import (
    Config,
    Fault,
    Outcome,
    Phase,
    Plan,
    PointExtra,
    PrecautionsExtra,
    Slot,
    Symptom,
    Wait,
)
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.members.membership import Membership
from resilient_run.core.decisions.members.next_members import Found
from resilient_run.core.decisions.news import Repetition
from resilient_run.core.decisions.roster import WorkerState
from resilient_run.core.decisions.state import Drain, Ending, JobState

RETURNED = "the job has returned to an earlier step, and trains again"
"""The `Policy.obstacle` of each policy that takes the job back."""


Handler = Callable[[DecisionDraft, Any], None]


@dataclass(eq=False)
class AtOnce:
    """A handler that `coordinator.note` calls once with all its events, after the other handlers.

    A handler needs this if it changes a set of ranks or a long tuple, as each change is a copy.
    """

    handle_all: Callable[[DecisionDraft, Sequence[Any]], None]

    def __call__(self, draft: DecisionDraft, event: ev.Event) -> None:
        self.handle_all(draft, (event,))


class Handling(NamedTuple):
    """The way in which a policy handles one of its events.

    Attributes:
        phases: in all other ones, the event has no consequence. It is still in the journal.
        is_fact: all nodes may report it at once, and its handler only records it.
        is_note: returns whether this is true of one such event; see `coordinator.is_note`.
    """

    handler: Handler = lambda draft, event: None
    phases: Container[Phase] = tuple(Phase)
    is_fact: bool = False
    is_note: Callable[[JobState, Any], bool] | None = None


class FaultVerdict(NamedTuple):
    """What follows from the faults of one generation.

    Attributes:
        state: the new state. Deaths, errors, generations without progress and exclusions are
            counted.
        outcome: how the job ends; None if it continues.
        reason: for people. It is "" if a policy has told them in another way.
        excluded: the slots that this verdict excludes, ascending.
        repeated: the symptom that ends the job because it has come twice, if one does.
        ranks: the ranks that have shown this symptom.
        has_followed: a rank has moved to other hardware, and has shown the symptom there, too.
        is_final: no further policy reviews it.
    """

    state: JobState
    outcome: Outcome | None
    reason: str
    excluded: tuple[Slot, ...] = ()
    repeated: Repetition | None = None
    ranks: frozenset[int] = frozenset()
    has_followed: bool = False
    is_final: bool = False


@dataclass(frozen=True)
class Diagnosis:
    """What a policy knows about an error.

    Attributes:
        ranks: those on which it began. Without any, it says nothing about a machine.
        symptom: its key in `errors_seen`, if it ends the job when it comes twice.
        what, blame: the two parts of the reason with which the job ends then.
        is_cured: its cause is gone, so the attempts without progress are counted anew.
    """

    ranks: frozenset[int] = frozenset()
    symptom: Symptom | None = None
    what: str = ""
    blame: str = ""
    is_cured: bool = False


class Act(NamedTuple):
    """An answer that changes something. asks_again: the recovery then begins with a new look."""

    function: Callable[[DecisionDraft], None]
    asks_again: bool = True


@dataclass(frozen=True)
class BeginAgain:
    """The answer that the job begins at step 0."""


class Search(NamedTuple):
    """The search for the resume point, as far as the memory of the nodes shows it.

    Attributes:
        by_s: the time limit for workers.
        is_settled: the job waits for no node that is cut off.
        has_waited: such a wait has just ended.
    """

    chosen: Membership
    found: Found
    by_s: float
    is_settled: bool
    has_waited: bool


class SearchResult(NamedTuple):
    """The answer of a policy that keeps checkpoints outside of the memory of the nodes.

    Attributes:
        act: what the job does first.
        wait: for the result of this act.
        may_appear: a worker that is still starting may find a checkpoint.
        failure: what the job does in place of a plan, because it does not know the checkpoints.
        loss: the end of the job if it has no resume point, and must not begin again.
    """

    act: Act | None = None
    wait: Wait | None = None
    may_appear: bool = False
    failure: Act | Ending | None = None
    loss: Ending | None = None


class Policy:
    """The decisions of one extension. No hook does anything unless it is overridden."""

    events: ClassVar[Mapping[type[Any], Handling]] = {}
    """The events of the extension."""
    observers: ClassVar[Mapping[type[Any], Handler]] = {}
    """The handler of each kind of news in which the policy is interested."""
    waits: ClassVar[Mapping[Phase, Collection[str]]] = {}
    """The waits that the policy may begin in each phase."""
    routine_kills: ClassVar[Container[str]] = ()
    """The reasons of those of its kills that get no line of their own on the console."""

    # ---------------------------------------------------------------- in every decision

    def after_event(self, draft: DecisionDraft) -> None:
        """Draw the conclusions from what the handler of the event has recorded."""

    def before_transition(self, draft: DecisionDraft) -> None:
        """Act before the job tries to leave its phase. It tries again in each new phase."""

    def after_transitions(self, draft: DecisionDraft) -> None:
        """Begin a wait of the policy, if the job has no more urgent one."""

    # ---------------------------------------------------------------- nodes and workers

    def inherit(self, announcements: Sequence[ev.Effect]) -> Extra[Any] | None:
        """Return what the `FailoverInputs` of a new leader keep of the earlier announcements."""
        return None

    def expected_nodes(self, state: JobState) -> Sequence[str]:
        """Return the nodes for which the start waits, in the order of their ranks."""
        return ()

    def nodes_named(self, state: JobState, name: str) -> Sequence[str]:
        """Return the nodes that a person may mean by a name which is not that of a node."""
        return ()

    def describe_standby(self, state: JobState, node: str, *, is_ready: bool) -> str | None:
        """Say whether a node without a rank could take over. is_ready: its workers are ready."""
        return None

    def find_nodes(self, state: JobState, *, is_last_chance: bool) -> Act | None:
        """Return what would help a job with too few nodes. is_last_chance: it ends otherwise."""
        return None

    def annotate_start(self, state: JobState, order: ev.StartWorker) -> ev.StartWorker:
        """Return the order to start a worker, with what the extension needs there."""
        return order

    def excuse_exit(self, draft: DecisionDraft, event: ev.WorkerExited, known: WorkerState) -> bool:
        """Take over after the end of a worker without a rank, so that it counts against nothing."""
        return False

    # ---------------------------------------------------------------- while the ranks train

    def withholds_steps(self, state: JobState) -> bool:
        """Return whether a pause would lose the steps of the generation, so that it must wait."""
        return False

    def obstacle(self, state: JobState) -> str | None:
        """Say until when the job must not change what it computes. This follows "until"."""
        return None

    def watch_standby(self, draft: DecisionDraft) -> Wait | None:
        """Look after the nodes without ranks, and return the wait for the next look."""
        return None

    def delays_scale_up(self, state: JobState) -> bool:
        """Return whether the nodes without ranks must not get any yet."""
        return False

    # ---------------------------------------------------------------- faults

    def note_finding(self, draft: DecisionDraft, event: ev.WorkerFailed) -> bool:
        """Take over if a rank has left because of what the extension has found, without an error.
        Equal reports that arrive together lead to one call."""
        return False

    def compares_ranks(self, state: JobState) -> bool:
        """Return whether the other ranks get the time to fail, too, before they are aborted."""
        return False

    def excuses(self, fault: Fault) -> bool:
        """Return whether an error comes from outside of the job, and so counts against nothing."""
        return False

    def diagnose(self, state: JobState, fault: Fault) -> Diagnosis | None:
        """Return what the extension knows about the error of a fault."""
        return None

    def has_requested_end(self, state: JobState) -> bool:
        """Return whether the generation has ended on request, so that it was no failed attempt.
        The policy must limit such requests."""
        return False

    def has_moved_ranks(self, state: JobState) -> bool:
        """Return whether ranks run on other hardware because of a repeated symptom."""
        return False

    def before_verdict(self, draft: DecisionDraft) -> bool:
        """Take over when all ranks have left the generation, so that no verdict follows now."""
        return False

    def judge(self, state: JobState) -> FaultVerdict | None:
        """Return the verdict if the faults belong to the extension. Nothing is counted then."""
        return None

    def review(self, draft: DecisionDraft, verdict: FaultVerdict) -> FaultVerdict:
        """Act on the verdict, and return it or another one. The job is in COLLECTING by now."""
        return verdict

    def retry_later(self, draft: DecisionDraft, node: str, problem: str) -> bool:
        """Take over if something outside of the job keeps a node from its part in the recovery."""
        return False

    # ---------------------------------------------------------------- an unmodified script

    def excuse_restart(self, draft: DecisionDraft, *, has_progressed: bool) -> bool:
        """Take over if a restart should not count against `--max-restarts`. The policy must limit
        such restarts. has_progressed: the attempt that has ended counts as progress."""
        return False

    def delay_restart(self, state: JobState, now_s: float) -> Wait | None:
        """Return the wait before the next attempt."""
        return None

    # ---------------------------------------------------------------- the next plan

    def delays_recovery(self, draft: DecisionDraft) -> bool:
        """Take over with a wait of the policy, before anything else is done for the next plan."""
        return False

    def delay_attempt(self, state: JobState, now_s: float) -> Wait | Act | None:
        """Return what a job that is not about to stop does in place of its next attempt."""
        return None

    def look_up(self, state: JobState, search: Search, now_s: float) -> SearchResult | None:
        """Return what the job must do to find a checkpoint outside of the memory of its nodes."""
        return None

    def without_resume_point(self, state: JobState) -> Act | BeginAgain | None:
        """Return what follows if the policy has taken the job back, and no step is old enough."""
        return None

    def trusts_old_steps(self, state: JobState) -> bool:
        """Return whether copies were given up although they were right, so that a job without any
        must not begin again."""
        return False

    def before_plan(self, draft: DecisionDraft, plan: Plan) -> bool:
        """Take over with a wait or with the end of the job, so that this plan is not published."""
        return False

    def annotate_plan(self, draft: DecisionDraft, plan: Plan) -> Plan:
        """Return the plan that is published now, with the orders of the extension. The draft still
        has the last plan, its generation and its recovery."""
        return plan

    # ---------------------------------------------------------------- the end

    def leave_by_s(self, state: JobState) -> float:
        """Return when the ranks must have left their generation, so that `before_end` has time."""
        return inf

    def delay_stop(self, state: JobState, drain: Drain, now_s: float) -> Wait | None:
        """Return the wait of a job that was asked to stop, and whose ranks have left."""
        return None

    def may_save(self, state: JobState, step: int) -> bool:
        """Return whether a later start of the job should find this step."""
        return True

    def before_end(self, draft: DecisionDraft) -> bool:
        """Take over with `WaitKind.LAST_WRITE`, or close the job, while its workers still wait."""
        return False

    def annotate_finish(self, state: JobState, finish: ev.Finish) -> ev.Finish:
        """Return the announcement of the end, after all processes have ended."""
        return finish


class InstalledPolicies:
    """The policies of a job, with their events and their observers in one table each."""

    def __init__(self, config: Config) -> None:
        self.all: tuple[Policy, ...] = tuple(
            extensions.create(extensions.LAUNCHER, "create_policy", config)
        )
        self.events = {kind: way for policy in self.all for kind, way in policy.events.items()}
        self.facts = tuple(kind for kind, way in self.events.items() if way.is_fact)
        self.observers: dict[type[Any], list[Handler]] = {}
        for policy in self.all:
            for kind, observer in policy.observers.items():
                self.observers.setdefault(kind, []).append(observer)
        # These hooks run in every decision, so a policy that does not override them is not called.
        self.after_event = self._overriding(Policy.after_event)
        self.before_transition = self._overriding(Policy.before_transition)
        self.after_transitions = self._overriding(Policy.after_transitions)
        self.withholds_steps = self._overriding(Policy.withholds_steps)
        self.watch_standby = self._overriding(Policy.watch_standby)
        self.delays_scale_up = self._overriding(Policy.delays_scale_up)

    def _overriding(self, hook: Callable[..., object]) -> list[Policy]:
        return [policy for policy in self.all if getattr(type(policy), hook.__name__) is not hook]


@functools.lru_cache(maxsize=16)
def installed_policies(config: Config) -> InstalledPolicies:
    """Return the policies of a job with these options."""
    return InstalledPolicies(config)


def policies(state: JobState) -> tuple[Policy, ...]:
    """Return the policies of the job, in their order."""
    return installed_policies(state.config).all


def tell(draft: DecisionDraft, news: object) -> None:
    """Let the policies that observe this kind of news react to it."""
    for observer in installed_policies(draft.state.config).observers.get(type(news), ()):
        observer(draft, news)


def first_answer[Answer](answers: Iterable[Answer | None]) -> Answer | None:
    """Return the first answer that is not None, without asking the later policies."""
    for answer in answers:
        if answer is not None:
            return answer
    return None


def with_resume_point(plan: Plan, **changes: Any) -> Plan:
    """Return the plan with other values in its resume point."""
    point = replace(plan.resume_point, **changes)
    # A new plan would have to compute its tables of ranks again.
    return plan if point == plan.resume_point else replace(plan, resume_point=point)


def with_precautions(plan: Plan, added: PrecautionsExtra) -> Plan:
    """Return the plan with these precautions of an extension."""
    return with_resume_point(plan, precautions=added.into(plan.resume_point.precautions))


def with_point_extra(plan: Plan, added: PointExtra) -> Plan:
    """Return the plan with these fields of an extension in its resume point."""
    return with_resume_point(plan, extras=added.into(plan.resume_point).extras)
