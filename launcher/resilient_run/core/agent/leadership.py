"""Lets this node lead, one term at a time, and writes what it decides into the journal."""

import time
from collections.abc import Callable, Sequence

from resilient.core.protocol import events as ev
from resilient_run.core.agent.leading import Leading
from resilient_run.core.agent.network import JobNetwork
from resilient_run.core.agent.service import AgentService
from resilient_run.core.agent.stores import Stores
from resilient_run.core.agent_options import AgentOptions
from resilient_run.core.decisions.job import failover
from resilient_run.core.decisions.state import Decision, JobState
from resilient_run.core.journal.lines import StepSeen
from resilient_run.core.journal.warnings import JobWarnings
from resilient_run.core.journal.writer import JournalWriter
from resilient_run.core.workers.heartbeats import HeartbeatMonitor


class LeaderTerms:
    """The terms in which this node leads.

    Args:
        say: prints one line for the user.
        carry_out: takes the effects of `leader.step` that belong to a service.
        fail: takes an error that ends this node.

    Attributes:
        leading: the present term, or None if another node leads. It stays after the end of the job.
        warnings: prints the warnings of all nodes, each of them once.
    """

    def __init__(
        self,
        options: AgentOptions,
        network: JobNetwork,
        stores: Stores,
        heartbeats: HeartbeatMonitor,
        journal: JournalWriter,
        services: Sequence[AgentService],
        *,
        say: Callable[[str], None],
        carry_out: Callable[[object], None],
        fail: Callable[[Exception], None],
    ) -> None:
        self._options, self._network, self._stores = options, network, stores
        self._heartbeats, self._journal, self._services = heartbeats, journal, services
        self._say, self._carry_out, self._fail = say, carry_out, fail
        self.leading: Leading | None = None
        self.warnings = JobWarnings(say)

    @property
    def leads(self) -> bool:
        return self.leading is not None

    @property
    def job(self) -> JobState | None:
        """The state of the coordinator. None: this node does not lead, or does not know it yet."""
        return self.leading.job if self.leading is not None else None

    def lead(self, number: int) -> None:
        """Begin the term with this number."""
        self.step_down(resign=False)
        session, links = self._network.session, self._network.links
        assert session is not None and session.lease is not None
        if self._options.rendezvous.has_peers:
            self._say("this node leads the job, and prints its report")
        self.leading = Leading(
            session.rendezvous,
            session.lease,
            number,
            self._options.config,
            [analysis for service in self._services for analysis in service.analyses()],
            self._stores,
            on_decision=self._on_decision,
            took_over=self._took_over,
            carry_out=self._carry_out,
            changed=links.neighbours.note_change if links else lambda: None,
            doubt=links.neighbours.doubt if links else lambda _: None,
            stopped=session.campaign,
            fail=self._fail,
        )
        if links is not None:
            links.neighbours.led = self.leading.contacts.nodes
        self.leading.start()

    def step_down(self, *, resign: bool = True) -> None:
        leading, self.leading = self.leading, None
        if leading is not None:
            leading.stop()
            if resign and self._network.session is not None:
                self._network.session.resign(leading.term)

    def stop(self, last_events: Sequence[ev.Event] = ()) -> None:
        """Decide these events for the journal, and no others any more, because this node ends."""
        if self.leading is not None:
            self.leading.stop_after(last_events)

    def note_step(self) -> None:
        """Give the journal the newest step from time to time."""
        job = self.job
        if job is not None and job.is_training and (seen := self.step_seen(job)):
            self._journal.add_step_if_due(time.monotonic(), seen)

    def step_seen(self, job: JobState) -> StepSeen | None:
        """Return the newest step of the ranks of this node, or None if they have made none."""
        ranks = self._heartbeats.describe()
        ages_s = [age_s for age_s in ranks["last_step_s"].values() if age_s is not None]
        if not (ages_s and job.is_current(ranks["generation"])):
            return None
        return StepSeen(ranks["generation"], max(ranks["steps"].values()), min(ages_s))

    def _on_decision(
        self, before: JobState, event: ev.Event, decision: Decision, now_s: float
    ) -> None:
        # The last step tells for how long the ranks have waited for a node that is lost.
        if decision.faults and before.is_training and (seen := self.step_seen(before)):
            self._journal.add_remark(now_s, seen)
        is_repeated = isinstance(event, ev.Warned) and not self.warnings.note(event, now_s)
        has_news = decision.effects or decision.faults or decision.cause or decision.wait
        if not is_repeated or has_news or decision.state.phase is not before.phase:
            self._journal.add(now_s, event, decision)
        for service in self._services:
            service.on_leader_decision(before, event, decision, now_s)

    def _took_over(self, state: JobState, inputs: failover.FailoverInputs, now_s: float) -> None:
        if self.leading is not None and not inputs.is_beginning:
            contacts = self._network.contacts
            has_heard = contacts.leader in (None, self._options.node)
            before = contacts.former_leader if has_heard else contacts.leader
            self._journal.add_failover(now_s, inputs, self.leading.term, state, before or "")
