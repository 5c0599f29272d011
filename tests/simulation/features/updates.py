"""`resilient update`: the command, the ranks in its two generations, and its promises.

The name of a code version says what it does on probation. The spare that first tries a version is
not simulated, because no decision hears of it.
"""

from typing import TYPE_CHECKING

from resilient.core.protocol import events as ev
from resilient.core.protocol.messages import extras
from resilient.core.protocol.model import ErrorInfo, Plan
from resilient.ext.nan.messages import NanInfo, Poison
from resilient.ext.updates.messages import (
    AnnounceUpdate,
    CodeObtained,
    RunsCode,
    Update,
    UpdatePoint,
    UpdateRequested,
    UpdateStage,
)
from resilient_run.core.decisions.cluster import log as ch
from resilient_run.core.decisions.faults.verdict import CONFIG_ERROR
from resilient_run.ext.machines.messages import NodeEvidence, OpenTrials
from resilient_run.ext.updates.messages import CodeHistory
from resilient_run.ext.updates.node_policy import FollowUpdate, KnownCode

if TYPE_CHECKING:
    from tests.simulation.world.agent import SimulatedAgent
    from tests.simulation.world.cluster import Cluster
    from tests.simulation.world.generation_model import GenerationModel
    from tests.simulation.world.processes import Process, SimulatedCopy

KINDS = (*["good"] * 5, "raises", "misfits", "crashes", "oom", "hangs", "spins", "nan", "missing")
NUM_STEPS, TIMEOUT_S, REPEAT_S = 4, 60.0, 2.0
_ERRORS = {"raises": "builtins.KeyError", "misfits": CONFIG_ERROR}
_STATUSES = {"crashes": -11, "oom": -9}


def _kind_of(code: str) -> str:
    return code.partition("-")[0]


class Updates:
    """The updates of one job."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._num_commands = 0
        self._newest: dict[int, Update] = {}  # as announced, by token
        self._revision = 0
        self._accepted = [""]  # the code versions of the job, in their order
        self._passed: set[str] = set()  # those that have really passed a probation
        self._obtained: set[tuple[SimulatedAgent, str]] = set()

    # ------------------------------------------------------------ the agents

    def ask(self, agent: SimulatedAgent, kind: str, *, at_next_fault: bool) -> None:
        """Run the command on this node."""
        known = KnownCode.of(agent.state).newest
        if agent.state.plans.published is None or (known and known.stage is UpdateStage.SWITCHING):
            return
        token = self._num_commands = self._num_commands + 1
        options = at_next_fault, NUM_STEPS, TIMEOUT_S, known.revision if known else 0
        request = UpdateRequested(Update(token, f"{kind}-{token}", agent.name, *options))

        def repeat() -> None:
            if agent.runs and KnownCode.of(agent.state).newest is known:
                agent.see(request)
                agent.host.later(REPEAT_S, repeat)

        repeat()

    def follow(self, agent: SimulatedAgent, effect: FollowUpdate) -> None:
        update = effect.update

        def obtained() -> None:
            problem = "no file" * (_kind_of(update.code) == "missing")
            self._obtained.add((agent, problem or update.code))
            agent.see(CodeObtained(agent.name, update.token, problem))

        if effect.obtains:
            agent.host.later(self._cluster.rng.choice([0.01, 0.5, 4.0]), obtained)

    # ------------------------------------------------------------ the ranks

    def withholds(self, process: Process) -> bool:
        """Return whether the state of this process must not leave it."""
        if process.model is None or process.stage != "training":
            return False
        return process.step < process.model.plan.resume_point.first_public_step

    def keep(self, model: GenerationModel) -> bool:
        """Let the ranks of a keeping generation copy their state. Return whether they are done."""
        ranks = [process for _, process in sorted(model.ranks.items())]
        has_memory = self._cluster.settings.memory_steps > 0
        for process in ranks if has_memory else ():
            process.checkpoint_now(model)
        if model.is_sending:
            return False
        for process in ranks:
            process.is_offered = not has_memory
            process.requested_generation = -1  # its wait is no hang
            process.say(ev.WorkerRestored(process.worker, model.generation))
        return True

    def breaks(self, model: GenerationModel) -> bool:
        """Let bad code show its mistake in this step. Return whether it has."""
        kind, _, number = RunsCode.of(model.plan).code.partition("-")
        probation = UpdatePoint.of(model.plan.resume_point).probation
        if probation is None or kind == "good":
            return False
        process = model.ranks[int(number) % len(model.ranks)]
        if model.num_steps < (NUM_STEPS - 1 if kind == "nan" else int(number) % NUM_STEPS):
            return False
        if kind in _ERRORS:
            process.fail(ErrorInfo(_ERRORS[kind], "new.py:1 in main"), in_collective=False)
        elif kind in _STATUSES:
            process.exit_later(_STATUSES[kind], 0.0)
        elif kind == "nan":
            process.leave_with(
                ErrorInfo(
                    "", "", extras=extras(NanInfo(anomaly=Poison(probation.end_step, "weight")))
                )
            )
        elif kind == "hangs":
            process.stuck = True
        else:
            for spinning in model.ranks.values():
                spinning.requested_generation = -1  # it works, so no hang timeout applies
        return True

    def note_progress(self, model: GenerationModel) -> None:
        """Note whether a probation is passed, after a rank has committed a step or finished."""
        ranks, probation = model.ranks.values(), UpdatePoint.of(model.plan.resume_point).probation
        if probation is not None:
            is_over = model.num_finished == model.plan.world_size
            if is_over or any(process.step >= probation.end_step for process in ranks):
                self._passed.add(RunsCode.of(model.plan).code)

    # ------------------------------------------------------------ the promises

    def counts(self, copy: SimulatedCopy) -> bool:
        """Return whether the job must keep this copy, as far as its code is concerned."""
        plan = self._cluster.checks.plans.get(copy.generation)
        return plan is None or RunsCode.of(plan).code in self._accepted

    def on_change(self, change: ch.Change) -> None:
        """Check each announcement. Call this before the other checks."""
        if isinstance(change, ch.Ordered):
            for effect in change.effects:
                if isinstance(effect, AnnounceUpdate):
                    self._on_announced(effect.update)
        elif isinstance(change, ch.Published) and change.archive is not None:
            if (update := CodeHistory.of(change.archive).newest) is not None:
                self._on_announced(update)
            revision = update.revision if update else 0
            self._ensure(revision == self._revision, "result of an update", "a plan forgets it")
            if self._newest and self._cluster.settings.is_calm:
                past = change.archive
                faulty = any(NodeEvidence.of(past).num_faults.values())
                suspects = OpenTrials.of(past).suspects
                blame = past.records.excluded_slots, suspects, faulty, past.deaths, past.errors_seen
                self._ensure(not any(blame), "new code blames nobody", f"{blame}")

    def _on_announced(self, update: Update) -> None:
        before, promise = self._newest.get(update.token), "result of an update"
        if update == before:
            return
        is_final = update.revision <= self._revision or (before is not None and before.is_over)
        self._ensure(not is_final, promise, f"{update} follows {before}")
        self._newest[update.token], self._revision = update, update.revision
        if update.stage is UpdateStage.DONE:
            self._ensure(update.code in self._passed, promise, f"{update.code} has not passed")
            self._accepted.append(update.code)
        elif update.stage is UpdateStage.FAILED and self._cluster.settings.is_calm:
            is_good = _kind_of(update.code) == "good" and self._cluster.settings.memory_steps
            self._ensure(not (is_good and update.step), promise, f"{update} was good")

    def check_plan(self, plan: Plan, base: int) -> None:
        """Check the code of a plan, and the state with which it begins."""
        cluster, point, name = self._cluster, plan.resume_point, f"plan {plan.generation}"
        if not self._newest:
            return
        self._check_origin(base, name)
        is_other = self._code_of(base) != RunsCode.of(plan).code and point.step > 0
        self._ensure(
            UpdatePoint.of(point).follows_update or not is_other,
            "code of a plan",
            f"{name} is no start",
        )
        if UpdatePoint.of(point).probation is None:
            self._ensure(
                RunsCode.of(plan).code == self._accepted[-1],
                "code of a plan",
                f"{name}: {RunsCode.of(plan).code}",
            )
        else:
            agents = {cluster.processes[member.worker].agent for member in plan.members}
            have_code = all((agent, RunsCode.of(plan).code) in self._obtained for agent in agents)
            self._ensure(have_code, "code of a plan", f"a node of {name} lacks it")
            kept = cluster.checks.continued((c for agent in agents for c in agent.memory), None)
            self._ensure(base in kept, "state of the update", f"{name} could not return")
        if cluster.settings.is_calm:
            made = enumerate(cluster.lineage.steps)
            step = max(step for content, step in made if self._code_of(content) in self._accepted)
            self._ensure(point.step == step, "state of the update", f"{name} lacks step {step}")

    def at_end(self) -> None:
        cluster = self._cluster
        for step, content in cluster.disk.contents.items() if self._newest else ():
            failed = (u.code for u in self._newest.values() if u.stage is UpdateStage.FAILED)
            text = f"failed code has made the checkpoint of step {step}"
            self._ensure(self._code_of(content) not in failed, "failed code leaves nothing", text)
        for update in self._newest.values() if cluster.settings.is_calm else ():
            self._ensure(update.is_over, "result of an update", f"{update} has not ended")

    def _check_origin(self, content: int, name: str) -> None:
        code = self._code_of(content)
        text = f"{name} has a step of {code}"
        self._ensure(code in self._accepted, "failed code leaves nothing", text)

    def _code_of(self, content: int) -> str:
        """Return the code that has made the last step of a state."""
        plan = self._cluster.checks.plans.get(self._cluster.lineage.generations[content])
        return "" if plan is None else RunsCode.of(plan).code

    def _ensure(self, holds: bool, promise: str, text: str) -> None:
        self._cluster.checks.ensure(holds, promise, text)
