"""The checks of how a simulated job ends: each outcome needs a reason that is true in the
simulation.

If a job gives up although it could have continued, it has broken a promise.
"""

from collections import Counter
from math import inf
from typing import TYPE_CHECKING

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import SIGKILL_STATUS, Outcome, Plan, Slot, Worker
from resilient_run.core.decisions.cluster import log as ch

if TYPE_CHECKING:
    from tests.simulation.checks.checkers import Checks
    from tests.simulation.world.agent import SimulatedAgent
    from tests.simulation.world.cluster import Cluster
    from tests.simulation.world.generation_model import GenerationModel

SLACK_S = 5.0
MAX_TOTAL_LOSSES = 10
"""A job may end if it loses all nodes with ranks this often without a newer checkpoint."""


class OutcomeChecks:
    """The checks of the outcome of one job.

    Attributes:
        raised: (step, frame) of every error that a train function has raised by itself.
        crashes: (step, exit status) of each worker that has crashed.
        told_term: the term of the first leader that has told the workers the outcome.
    """

    def __init__(self, cluster: Cluster, checks: Checks) -> None:
        self.cluster = cluster
        self.checks = checks
        self.raised: list[tuple[int, str]] = []
        self.crashes: dict[Worker, tuple[int, str]] = {}
        self._lack_since_s: float | None = 0.0
        self.told_term: int | None = None
        self._plan: Plan | None = None  # the newest one
        self._published_s = 0.0
        self._num_total_losses = 0  # before the newest plan, since the resume point has last risen
        self._before_plan_s = 0.0  # the longest time between two plans since the last step
        self._published_term = 0
        self._num_raised_before_plan = 0
        self._gone_s: dict[str, float] = {}
        self._joined: set[int] = set()  # the incarnations whose agents have heard of their lease
        self._is_managed = False
        self._ended_as_script = False
        self._first_workers: list[Worker] = []  # those with which the script was last started
        self.to_be_killed: set[Worker] = set()  # workers that were ordered to be killed
        # One entry for each generation; None if it has made no step.
        self._stepped: list[GenerationModel | None] = []
        # The newest step of any generation, and for each generation the value when it began.
        self._newest_step = 0
        self._newest_steps_before: list[int] = []
        self._was_lost: dict[int, bool] = {}  # by term
        self._has_lacked_nodes = False  # when a leader gave up, since the last plan
        self._has_late_fault = False  # it has come after the last step
        self._succeeded: set[Worker] = set()  # the leader has read of their exit with 0

    def on_fault(self) -> None:
        self._has_late_fault = self._has_late_fault or self._newest_step == self.cluster.length

    def on_change(self, change: ch.Change) -> None:
        if isinstance(change, (ch.NodeArrived, ch.NodeGone)):
            self.count_nodes()
            self._gone_s[change.node] = self.cluster.timeline.now_s
        elif isinstance(change, ch.LeaderChanged):
            self._succeeded.clear()  # the reports of a node are deleted with its lease
        elif isinstance(change, ch.Published):
            self._num_total_losses += self._has_lost_all_nodes()
            if self._plan and change.plan.resume_point.step > self._plan.resume_point.step:
                self._num_total_losses = 0
            self._plan = change.plan
            earlier_s = self._before_plan_s if self._stepped[-2:] == [None, None] else 0.0
            self._before_plan_s = max(earlier_s, self.cluster.timeline.now_s - self._published_s)
            self._published_s = self.cluster.timeline.now_s
            self._published_term = self.cluster.store.term
            self._has_lacked_nodes = False
            self._num_raised_before_plan = len(self.raised)
            self._stepped.append(None)
            # An earlier start has made the steps of its checkpoint, even if this is damaged now.
            self._newest_step = max(self._newest_step, change.plan.resume_point.step)
            self._newest_steps_before.append(self._newest_step)
        elif isinstance(change, ch.Reported):
            self._is_managed = self._is_managed or isinstance(change.event, ev.WorkerReady)
            if isinstance(change.event, ev.NodeJoined):
                self._joined.add(change.incarnation)
                self.count_nodes()
            elif isinstance(change.event, ev.WorkerExited) and change.event.status == 0:
                known = self.cluster.store.nodes.get(change.node)
                if known is not None and known.arrival.incarnation == change.incarnation:
                    self._succeeded.add(change.event.worker)
        elif isinstance(change, ch.Ordered):
            for one in change.effects:
                if isinstance(one, ev.AnnouncePlan):
                    self._first_workers = [member.worker for member in one.plan.members]
                if isinstance(one, (ev.Close, ev.Stop)) and self.told_term is None:
                    self.told_term = change.term
                if isinstance(one, ev.KillWorker) and not self.checks.is_ending:
                    self.checks.on_kill(one.worker, one.reason)
                    self.to_be_killed.add(one.worker)
            terminates = any(isinstance(one, ev.TerminateWorker) for one in change.effects)
            self._ended_as_script |= terminates and not self._is_managed

    def on_exit(self, worker: Worker, step: int, status: int) -> None:
        if status != SIGKILL_STATUS:
            self.crashes[worker] = step, str(status)

    def on_step(self, model: GenerationModel) -> None:
        if self._stepped:
            self._stepped[-1] = model
        self._newest_step = max(self._newest_step, model.plan.resume_point.step + model.num_steps)

    def _made_progress(self, model: GenerationModel | None, newest_step: int) -> bool:
        """Return whether the generation has made a new step that a living process knows of.

        A generation that continues from an older checkpoint first repeats steps. Those are not new.

        Args:
            newest_step: the newest step of the earlier generations.
        """
        return model is not None and any(
            process.agent.runs and process.step > max(model.plan.resume_point.step, newest_step)
            for process in model.ranks.values()
        )

    def count_nodes(self) -> None:
        """Note since when there have been too few usable nodes or slots."""
        cluster, config = self.cluster, self.cluster.settings.config
        usable = [
            sum((name, rank) not in cluster.excluded for rank in range(known.arrival.num_slots))
            for name, known in cluster.store.nodes.items()
            if known.arrival.incarnation in self._joined
        ]
        nodes = sum(slots > 0 for slots in usable)
        most = sum(sorted(usable)[-config.max_nodes :])
        if nodes >= config.min_nodes and most >= cluster.settings.min_world_size:
            self._lack_since_s = None
        elif self._lack_since_s is None:
            self._lack_since_s = cluster.timeline.now_s

    def on_closed(self, closed: ch.Closed) -> None:
        outcome, config = closed.outcome, self.cluster.settings.config
        if self.cluster.roll_backs.checks.explains(outcome):
            return
        if self.cluster.settings.is_calm and not self._may_end_calm_job(outcome):
            self.checks.fail("a calm job is done", f"{outcome}: {closed.reason}")
        why = {
            Outcome.DONE: lambda: self._is_done() or self._succeeded_as_script(),
            Outcome.DRAINED: self._is_drained,
            # disk_checks.py judges the part of these three that concerns the disk.
            Outcome.NOT_SAVED: lambda: self._is_done() or self._is_drained(),
            Outcome.UNREADABLE: lambda: config.is_durable,
            Outcome.MISCONFIGURED: lambda: config.is_durable and self.is_lost_in_memory(),
            Outcome.TRAIN_FUNCTION_FAILED: self._has_failed,
            Outcome.OUTAGE: self.cluster.outage.has_lasted,
            Outcome.UNRECOVERABLE: self._is_unrecoverable,
            Outcome.NODE_LOST: lambda: self._has_lacked_nodes or self._has_lost_scripts(),
            Outcome.SCRIPT_FAILED: self._failed_as_script,
            Outcome.SIGNALLED: self._is_signalled,
        }
        if outcome is None or outcome not in why or not why[outcome]():
            self.checks.fail("legitimate end", f"{outcome}: {closed.reason}")

    def _may_end_calm_job(self, outcome: Outcome | None) -> bool:
        if outcome is Outcome.DRAINED:
            return self.cluster.is_cancelled
        return self._has_late_fault if outcome is Outcome.SCRIPT_FAILED else outcome is Outcome.DONE

    def _is_done(self) -> bool:
        """Return whether every rank of the last plan has finished, and all have the same state."""
        length = self.cluster.length
        if length is None or not self.checks.plans:
            return False
        plan = self.checks.plans[max(self.checks.plans)]
        final = set()
        for member in plan.members:
            process = self.cluster.processes[member.worker]
            if process.live is None or process.step != length:
                return False
            final.add(process.live[0])
        return len(final) == 1

    def _has_lost_scripts(self) -> bool:
        """Return whether all nodes with ranks were lost after the training, and the leader has not
        heard of the end of each script. Such a script may have had more to do."""
        if not self._is_done():
            return False
        plan = self.checks.plans[max(self.checks.plans)]
        is_unknown = any(member.worker not in self._succeeded for member in plan.members)
        return is_unknown and self._has_lost_all_nodes()

    def _has_lost_all_nodes(self) -> bool:
        """Return whether each node of the newest plan was lost after its publication."""
        plan = self._plan
        return plan is not None and all(self._gone_s[n] > self._published_s for n in plan.nodes)

    def _is_drained(self) -> bool:
        return self.cluster.asked_to_drain

    def _none_was_ready(self) -> bool:
        """Return whether no worker had reported that the script has a train function. Then the job
        may treat it as an unmodified script."""
        return self._ended_as_script or not self._is_managed

    def _succeeded_as_script(self) -> bool:
        """Return whether all workers have exited with 0 before any came to the train function. An
        unmodified script that succeeds looks the same."""
        ends = [self.crashes.get(worker) for worker in self._first_workers]
        return not self._is_managed and bool(ends) and all(end and end[1] == "0" for end in ends)

    def _is_signalled(self) -> bool:
        """Return whether an unmodified script was stopped, or a script that still ran after its
        training."""
        return self._none_was_ready() or (self._is_drained() and self._is_done())

    def _failed_as_script(self) -> bool:
        """Return whether an unmodified script has failed, or a script that still ran after its
        training."""
        return self._none_was_ready() or self._is_done()

    def _has_failed(self) -> bool:
        """Return whether an error, a crash or a NaN has come twice at the same step, or whether
        ranks have still died without progress after an exclusion."""
        if self.checks.anomaly_checks.may_fail():
            return True
        has_moved = self._stepped[-1:] == [None] and self._have_deaths_moved()
        # A worker has its rank when the plan is made, which is before it hears of the plan.
        ranks = {member.worker for plan in self.checks.plans.values() for member in plan.members}
        crashes = [crash for worker, crash in self.crashes.items() if worker in ranks]
        return has_moved or max(Counter([*self.raised, *crashes]).values(), default=0) >= 2

    def _have_deaths_moved(self) -> bool:
        """Return whether a slot was excluded for its deaths, and another one has had as many."""
        limit = self.cluster.settings.config.max_deaths_per_slot
        deadly = {slot for slot, number in self._deaths().items() if number >= limit}
        return len(deadly) > 1 and bool(deadly & self.cluster.excluded)

    def _deaths(self) -> Counter[Slot]:
        """Return how many processes of each slot have ended, or were to be killed."""
        slots = {m.worker: m.slot for plan in self.checks.plans.values() for m in plan.members}
        return Counter(
            slot
            for worker, process in self.cluster.processes.items()
            if process.stage == "gone" or worker in self.to_be_killed
            if (slot := slots.get(worker, process.slot)) is not None
        )

    def can_read(self, agent: SimulatedAgent) -> bool:
        """Return whether a worker can start on this node, as far as the job has tried it."""
        limit, deaths = 2 * self.cluster.settings.config.max_deaths_per_slot, self._deaths()
        return any(deaths[Slot(agent.name, i)] < limit for i in range(agent.host.num_slots))

    def on_outcome(self, term: int) -> None:
        """Look for copies when a leader decides to end the job, because the end kills them."""
        self._was_lost[term] = self.is_lost_in_memory()

    def on_giving_up(self) -> None:
        """Judge the end for a lack of nodes now, because nodes may join before it is announced."""
        self._has_lacked_nodes = self._has_lacked_nodes or self._lacks_nodes()

    def _lacks_nodes(self) -> bool:
        """Return whether the job has waited in vain for nodes with usable slots.

        The exit code of this outcome asks for more nodes. They would not help a job that has lost
        its state, or that makes no progress.
        """
        cluster, config = self.cluster, self.cluster.settings.config
        now_s = cluster.timeline.now_s
        since_s = self._lack_since_s
        if since_s is not None and now_s - since_s >= config.min_nodes_timeout_s - SLACK_S:
            return True
        # After its wait, a job makes its last attempts on a machine that is still broken. It cannot
        # know that other errors in these attempts have another cause.
        has_waited = self._before_plan_s >= config.min_nodes_timeout_s - SLACK_S
        has_waited = has_waited and not self._has_standby()
        if has_waited and cluster.machines.fails_in(self.checks.plans[max(self.checks.plans)]):
            return True
        if (
            has_waited
            and len(self.raised) > self._num_raised_before_plan
            and self._has_proven_node()
        ):
            return True
        waited_s = now_s - self._published_s
        has_bad_start = cluster.bad_start_s >= self._published_s
        could_not_begin = has_bad_start or self._too_few_slots()
        return waited_s >= config.min_nodes_timeout_s - SLACK_S and could_not_begin

    def _is_unrecoverable(self) -> bool:
        config = self.cluster.settings.config
        last = slice(-config.max_generations_without_progress, None)
        stepped = self._stepped[last]
        if len(stepped) == config.max_generations_without_progress and not any(
            map(self._made_progress, stepped, self._newest_steps_before[last])
        ):
            return True
        if self._num_total_losses + self._has_lost_all_nodes() >= MAX_TOTAL_LOSSES:
            return True
        return self._all_copies_are_lost() or self._too_few_slots() or self._lacks_nodes()

    def _has_proven_node(self) -> bool:
        """Return whether the last plan has a node with which a fault has stayed in an exchange."""
        plans = self.checks.plans
        return bool(plans and plans[max(plans)].nodes & self.checks.machine_checks.proven_nodes)

    def _has_standby(self) -> bool:
        """Return whether enough nodes without any blame have been there since the last plan."""
        cluster, plans = self.cluster, self.checks.plans
        blamed = {
            slot.node for slot in cluster.excluded
        } | self.checks.machine_checks.suspected_nodes
        there = [
            known.arrival.num_slots
            for name, known in cluster.store.nodes.items()
            if name not in blamed and self._gone_s[name] < self._published_s - SLACK_S
        ]
        return bool(plans) and len(there) >= cluster.settings.config.max_nodes

    def _all_copies_are_lost(self) -> bool:
        """Return whether the job has trained, has no copy left, and may not begin again."""
        is_lost = self.is_lost_in_memory() and self.checks.disk_at_end is None
        is_lost = is_lost and self._was_lost.get(self.told_term or self.cluster.store.term, True)
        return any(self._stepped) and is_lost and not self._must_begin_again()

    def _must_begin_again(self) -> bool:
        """Return whether a job has had no checkpoint, and its leader can know this."""
        cluster = self.cluster
        has_changed = max(self._gone_s.values()) > self._published_s
        is_sure = not has_changed and cluster.store.term == self._published_term
        has_had_copy = bool(cluster.copied) or cluster.disk.first_written_s < inf
        is_first = len(self.checks.plans) == 1
        if not cluster.settings.config.makes_copies:
            return not has_had_copy
        return is_first and is_sure and not has_had_copy

    def is_lost_in_memory(self) -> bool:
        """Return whether no step has all of its shards. A node that was cut off after the last plan
        may return with its copy, so the job must have waited for it."""
        plans = self.checks.plans
        if not plans:
            return False
        base = self.checks.bases[max(plans)]
        now_s, patience_s = (
            self.cluster.timeline.now_s,
            self.cluster.settings.config.min_nodes_timeout_s,
        )
        copies, cut_nodes = [], self.checks.machine_checks.cut_nodes
        for worker, process in self.cluster.living():
            if process.stuck or process.doomed or not process.agent.runs:
                continue
            if worker in self.to_be_killed or worker.node in cut_nodes:
                continue
            gone_s = self._gone_s.get(worker.node, -1.0)
            is_given_up = gone_s < self._published_s or now_s - gone_s >= patience_s - SLACK_S
            if worker.node not in self.cluster.store.nodes and is_given_up:
                continue
            copies += self.checks.trusted(process)
        for name in self.cluster.store.nodes.keys() - cut_nodes:
            host = self.cluster.host_of(name)
            if host and host.agent and host.agent.runs and self.can_read(host.agent):
                copies += host.agent.reported_memory
        return not self.checks.continued(copies, base)

    def _too_few_slots(self) -> bool:
        """Return whether too few slots are left. Excluded slots do not count, and neither do slots
        with a process that cannot be killed."""
        barred = set(self.cluster.excluded)
        barred.update(p.slot for _, p in self.cluster.living() if p.unkillable and p.slot)
        left = [
            sum((host.name, rank) not in barred for rank in range(host.num_slots))
            for host in self.cluster.hosts
        ]
        config = self.cluster.settings.config
        most = sum(sorted(left)[-config.max_nodes :])
        num_nodes = sum(slots > 0 for slots in left)
        return most < self.cluster.settings.min_world_size or num_nodes < config.min_nodes
