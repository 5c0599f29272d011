"""The promises about NaN: poison replaces no good state, and the blame goes to its true cause."""

from collections import Counter
from typing import TYPE_CHECKING

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Outcome, Plan
from resilient.core.protocol.storage import Persist, Persisted
from resilient.ext.nan.messages import Anomaly, NanConfig, NanInfo, NanPrecautions, WrongStep
from resilient_run.core.decisions.state import Decision
from resilient_run.ext.machines.messages import OpenTrials

if TYPE_CHECKING:
    from tests.simulation.checks.checkers import Checks
    from tests.simulation.world.cluster import Cluster


class AnomalyChecks:
    """The checks of one job.

    Attributes:
        doubted_generation: the newest one of whose anomaly or lost records a leader has heard. The
            job need not keep the states that the processes have from it or from an older one.
    """

    def __init__(self, cluster: Cluster, checks: Checks) -> None:
        self._cluster, self._checks = cluster, checks
        self.doubted_generation = -1
        self._heard: dict[int, int] = {}  # that generation, for the leader of each term
        self._heard_at_plan: dict[tuple[int, int], int] = {}  # by term and generation
        self._known = -1  # that generation, for the leaders that have published a plan
        self._refused: set[tuple[int, int]] = set()  # the term and the step of a last write
        self._wrong: set[tuple[int, int]] = set()  # each wrong step, with its generation
        self._skipped: set[int] = set()
        self._blamed: set[str] = set()  # the nodes that have ever had an excluded slot
        self._could_compare = True

    def on_found(self, plan: Plan, anomaly: Anomaly) -> None:
        if not isinstance(anomaly, WrongStep):
            return
        self._wrong.add((anomaly.step, plan.generation))
        has_others = plan.world_size > (plan.mesh[2] if plan.mesh else 1)
        is_apart = plan.num_nodes > 1 or self._cluster.settings.has_devices
        self._could_compare &= has_others and is_apart

    def on_decision(self, term: int, event: ev.Event, decision: Decision) -> None:
        state, heard = decision.state, self._heard.get(term, -1)
        if isinstance(event, ev.WorkerFailed) and (
            NanInfo.of(event.error).anomaly or event.error.lost_records
        ):
            # A report that comes after the next plan says nothing about the state of that plan.
            if event.generation == max(self._checks.plans):
                heard = max(heard, event.generation)
        elif isinstance(event, Persisted) and event.poison is not None and state.plan:
            heard = max(heard, state.plan.generation)
            self._refused.add((term, event.poison.step))
        self._heard[term] = heard
        self.doubted_generation = max(self.doubted_generation, heard)
        self._blamed.update(slot.node for slot in state.excluded)
        self._blamed.update(
            node for node, its in state[OpenTrials].suspects.items() if its.is_proven
        )
        for effect in decision.effects:
            if isinstance(effect, ev.PublishPlan):
                self._heard_at_plan[term, effect.plan.generation] = heard
            elif isinstance(effect, Persist) and (term, effect.step) in self._refused:
                self._checks.fail("poison is given up", f"step {effect.step} is written again")

    def on_plan(self, plan: Plan, base: int) -> None:
        cluster, ensure, name = self._cluster, self._checks.ensure, f"plan {plan.generation}"
        heard = self._heard_at_plan.get((cluster.store.term, plan.generation), -1)
        self._known = max(self._known, heard)
        since = cluster.lineage.poisoned.get(base)
        text = f"{name} continues with the poison of generation {since}"
        ensure(since is None or since > self._known, "poison is given up", text)
        if cluster.roll_backs.checks.requests:  # that module checks the skips
            return
        runs = NanPrecautions.of(plan.resume_point.precautions).skipped
        skipped = {step for first, last in runs for step in range(first, last + 1)}
        ensure(self._skipped <= skipped, "skips", f"{name} forgets one of {sorted(self._skipped)}")
        text = f"{name} skips {sorted(skipped)}"
        ensure(len(skipped) <= self._max_skips, "skips", f"{text}, which the user has not allowed")
        ensure(skipped <= self._wrong_twice(), "skips", f"{text}, but not each was wrong twice")
        if cluster.settings.has_one_fault and self._could_compare:
            ensure(skipped <= cluster.numbers.batches.keys(), "a bad device skips no step", text)
        self._skipped = skipped

    @property
    def _max_skips(self) -> int:
        config = self._cluster.settings.config
        return NanConfig.of(config).max_skips if NanConfig.of(config).skips_nan else 0

    def _wrong_twice(self) -> set[int]:
        counts = Counter(step for step, _ in self._wrong)
        return {step for step, number in counts.items() if number >= 2}

    def may_fail(self) -> bool:
        """Return whether a step was wrong twice that the job may not skip."""
        return bool(self._wrong_twice() - self._skipped) and len(self._skipped) == self._max_skips

    def at_end(self) -> None:
        cluster, checks = self._cluster, self._checks
        if cluster.outcome is Outcome.DONE and checks.plans:
            ranks = (cluster.processes[m.worker] for m in checks.plans[max(checks.plans)].members)
            is_bad = any(p.live and p.live.content in cluster.lineage.poisoned for p in ranks)
            checks.ensure(not is_bad, "poison is given up", "the job is done with poison")
        if cluster.settings.has_one_fault and cluster.settings.has_nan:
            self._check_blame()

    def _check_blame(self) -> None:
        """Check the end of a job whose NaN has only one kind of cause, and no other fault."""
        cluster, ensure, settings = self._cluster, self._checks.ensure, self._cluster.settings
        bad_nodes = {slot.node for slot in cluster.numbers.devices}
        healthy = sorted(self._blamed - bad_nodes)
        ensure(not healthy, "NaN excludes no healthy machine", f"{healthy}")
        text, is_done = f"the job has ended as {cluster.outcome}", cluster.outcome is Outcome.DONE
        left = sorted(cluster.numbers.batches)[self._max_skips :]
        if left:
            ensure(cluster.outcome is Outcome.TRAIN_FUNCTION_FAILED, "a bug ends the job", text)
            on_disk = cluster.disk.newest() or 0
            text = f"step {left[0]} is wrong, and the disk has {on_disk}"
            ensure(on_disk == left[0] or not settings.config.is_durable, "saved", text)
        elif not bad_nodes:
            ensure(is_done, "legitimate end", text)
        elif self._could_compare and 1 < settings.config.max_nodes < len(cluster.hosts):
            ensure(is_done, "one bad machine ends no job", text)
        elif self._could_compare:
            ensure(is_done or bool(self._blamed), "the bad machine is named", text)
