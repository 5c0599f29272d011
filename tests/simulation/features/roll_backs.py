"""The part of the ranks in a roll-back, after resilient/ext/nan/roll_backs.py and starts.py.

A state says which steps it skips, and the ranks act on this. The checks do not believe it. They
follow the history of a state, and so know on which steps it has really trained.
"""

from collections import defaultdict
from functools import reduce
from math import inf
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from resilient.core.protocol.messages import extras
from resilient.core.protocol.model import ErrorInfo, Outcome, Plan, ResumeKind, ResumePoint
from resilient.core.protocol.steps import StepSpans, has_step, has_steps, joined_steps
from resilient.ext.nan.messages import NanConfig, NanInfo, NanPrecautions, Spike
from resilient_run.core.decisions.faults.verdict import CONFIG_ERROR
from tests.simulation.world.disk import EARLIER_START
from tests.simulation.world.state_lineage import ROOT

if TYPE_CHECKING:
    from tests.simulation.world.agent import SimulatedAgent
    from tests.simulation.world.cluster import Cluster
    from tests.simulation.world.generation_model import GenerationModel
    from tests.simulation.world.processes import Process, SimulatedCopy


class RollBackCall(NamedTuple):
    """A call of `job.roll_back`. The script makes it once, or whenever it comes to the step."""

    step: int
    rank: int
    num_steps: int
    repeats: bool


class SimulatedRollBacks:
    """The requests of the ranks, and their files.

    Attributes:
        skipped: the steps that the ranks of each generation skip.
        files: the requests in the directory of each agent. None stands for the checkpoint
            directory.
        must_go_back: `--roll-back` or `--resume-from` has yet to take effect.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.checks = RollBackChecks(cluster)
        self.calls: list[RollBackCall] = []
        self.skipped: dict[int, StepSpans] = defaultdict(tuple)
        self.files: dict[SimulatedAgent | None, list[Spike]] = defaultdict(list)
        self.must_go_back = bool(cluster.settings.roll_back or cluster.settings.resume_from)

    def _files_of(self, process: Process) -> list[Spike]:
        return self.files[None if self._cluster.settings.config.is_durable else process.agent]

    def _can_reach(self, process: Process, point: ResumePoint, spike: Spike) -> bool:
        steps = self._cluster.lineage.steps
        found = self._cluster.disk.contents or [steps[c.content] for c in process.agent.memory]
        return any(
            NanPrecautions.of(point.precautions).unreachable_step < step <= spike.target
            for step in found
        )

    def _report(self, process: Process, spike: Spike) -> None:
        self.checks.on_request(spike)
        process.leave_with(ErrorInfo("", "", extras=extras(NanInfo(anomaly=spike))))

    def some_ask(self, model: GenerationModel) -> bool:
        """Let the script make its calls of this step. Return whether a rank has left."""
        point, step = model.plan.resume_point, model.ranks[0].step
        for call in [call for call in self.calls if call.step == step]:
            process = model.ranks[call.rank % model.plan.world_size]
            first, skipped = max(step - call.num_steps, 0), self.skipped[model.generation]
            spike = Spike(step, first, ((first, step),), skipped)
            if not call.repeats:
                self.calls.remove(call)
            is_due = process.inside and not has_step(skipped, step)
            if is_due and self._can_reach(process, point, spike):
                if self._cluster.disk.is_full:
                    self.checks.has_warned = True
                elif not point.precautions.is_at_limit:
                    self._files_of(process).append(replace(spike, is_new=False))
                self._report(process, spike)
        return model.is_broken

    def on_restored(self, model: GenerationModel, given: SimulatedCopy) -> None:
        """Note that a rank has this state. When all have it, they continue the roll-back."""
        cluster, point = self._cluster, model.plan.resume_point
        is_on_disk = point.kind is ResumeKind.DURABLE
        maker = cluster.lineage.generations[given.content] if is_on_disk else given.generation
        loaded = self.skipped[maker]
        skipped = joined_steps(
            NanPrecautions.of(point.precautions).skipped_from(point.step), loaded
        )
        self.skipped[model.generation] = skipped
        if not (self.must_go_back or self.checks.requests):
            return
        ranks = [process for _, process in sorted(model.ranks.items())]
        if not all(p.live and p.live.generation == model.generation for p in ranks):
            return
        for process in ranks:
            steps, memory = cluster.lineage.steps, process.agent.memory
            memory[:] = [copy for copy in memory if steps[copy.content] <= point.step]
        for process in ranks[: 1 if cluster.settings.config.is_durable else None]:
            if process.stage == "training" and not (process.stuck or process.doomed):
                self._leave_newer(point)
                self._repeat_unfinished(process, point, skipped, loaded if is_on_disk else ())

    def _leave_newer(self, point: ResumePoint) -> None:
        disk, spike = self._cluster.disk, NanPrecautions.of(point.precautions).spike
        if spike and self.must_go_back:
            self.files[None].append(replace(spike, is_new=False))
        if spike or disk.chosen_step:
            disk.move_aside(tuple(step for step in disk.contents if step > point.step))
            self.must_go_back, disk.chosen_step = False, 0

    def _repeat_unfinished(
        self, process: Process, point: ResumePoint, skipped: StepSpans, on_disk: StepSpans
    ) -> None:
        files, found = self._files_of(process), []
        if self.must_go_back and point.is_start:
            first = max(point.step - self._cluster.settings.roll_back, 0)
            found.append(Spike(point.step, first, ((first, point.step - 1),), skipped, False))
            if not self._can_reach(process, point, found[0]):
                self.checks.is_refused = True
                process.leave_with(ErrorInfo(CONFIG_ERROR, "train.py:5 in main", "--roll-back"))
                return
        elif missed := NanPrecautions.of(point.precautions).missed_by(point.step, skipped):
            if self._can_reach(process, point, missed):
                found.append(missed)
            else:
                self.checks.on_given_up(missed.target)
        for spike in list(files):
            if has_steps(skipped, spike.steps):
                if has_steps(on_disk, spike.steps):
                    files.remove(spike)
            elif point.step and not self._can_reach(process, point, spike):
                files.remove(spike)
                self.checks.on_given_up(spike.target)
            else:
                found.append(spike)
        if found:
            self._report(process, reduce(Spike.joined, found))


class RollBackChecks:
    """The promises about roll-backs.

    Attributes:
        requests: all that ranks have reported.
        last_step: the job need not keep a later checkpoint, because it is to go back.
        is_refused: no checkpoint is old enough for `--roll-back`.
        has_warned: a rank has said that it could not store a request, so a stop may undo it.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.requests: list[Spike] = []
        self.last_step: float = inf
        self.is_refused = False
        self.has_warned = False
        self._owed: list[Spike] = []  # the requests that the job has stored or fulfilled
        self._made: list[Spike] = []
        self._num_made = 0  # of the roll-backs that count against `--max-skips`
        self._unreachable_step = -1
        self._left: int | None = None  # the newest state, until a step follows the return from it

    def on_request(self, spike: Spike) -> None:
        self.requests.append(spike)
        self.last_step = min(self.last_step, spike.target)
        self._owed += self._cluster.roll_backs.files[None]

    def on_given_up(self, target: int) -> None:
        disk = self._cluster.disk
        usable = [step for step in disk.contents if step <= target and disk.is_intact(step)]
        text = f"the return to step {target} is given up, but the disk has {usable}"
        self._cluster.checks.ensure(not usable, "a roll-back is made", text)
        self._owed = [spike for spike in self._owed if spike.target > target]

    def on_plan(self, plan: Plan, base: int | None) -> int | None:
        """Check a plan. Return the state whose history it continues, which usually is `base`."""
        if not self.requests:
            return base
        point, checks, name = plan.resume_point, self._cluster.checks, f"plan {plan.generation}"
        spike, asked = (
            NanPrecautions.of(point.precautions).spike,
            joined_steps(*(r.steps for r in self.requests)),
        )
        skipped = NanPrecautions.of(point.precautions).all_skipped
        text = f"{name} skips {skipped}, but the user has named {asked}"
        checks.ensure(has_steps(asked, skipped), "skips", text)
        self.last_step = spike.target if spike else inf
        if spike:
            is_asked = any(request.target == spike.target for request in self.requests)
            text = f"{name} resumes from {point.step} for a return to {spike.target}"
            # The ranks may have made the return, without the leader hearing of their first step.
            is_made = spike in self._made and point.kind is ResumeKind.MEMORY
            is_right = is_asked and (point.step <= spike.target or is_made)
            checks.ensure(is_right, "a roll-back is made", text)
            self._left = self._left or len(self._cluster.lineage.steps) - 1
        if (
            unreachable_step := NanPrecautions.of(point.precautions).unreachable_step
        ) > self._unreachable_step:
            self._unreachable_step = unreachable_step
            self.on_given_up(self._unreachable_step)
            if self._left and point.kind is ResumeKind.MEMORY:
                return self._left
        return base

    def on_first_step(self, plan: Plan) -> None:
        cluster, spike = self._cluster, NanPrecautions.of(plan.resume_point.precautions).spike
        self._left = None
        if spike:
            self._owed.append(spike)
            self._made.append(spike)
            self._num_made += spike.is_new
            self.last_step = inf
        if cluster.settings.is_calm:
            text = f"the job makes {self._num_made} roll-backs"
            is_allowed = self._num_made <= NanConfig.of(cluster.settings.config).max_skips
            cluster.checks.ensure(is_allowed, "skips", text)
        name = f"generation {plan.generation}"
        self._check_state(name, cluster.checks.bases[plan.generation], plan.generation, self._owed)

    def _check_state(self, name: str, content: int, generation: int, owed: list[Spike]) -> None:
        """Check that a state has not trained on what the user has taken back, and will not."""
        cluster, lineage, settings = self._cluster, self._cluster.lineage, self._cluster.settings
        if not (owed or settings.resume_from or settings.roll_back):
            return
        steps, skipped = joined_steps(*(spike.steps for spike in owed)), cluster.roll_backs.skipped
        text = f"{name} skips {skipped[generation]}, and not {steps}"
        cluster.checks.ensure(has_steps(skipped[generation], steps), "a roll-back is made", text)
        limit = settings.resume_from or max(settings.steps_on_disk, default=0) - settings.roll_back
        while content != ROOT:
            maker, content = lineage.generations[content], lineage.parents[content]
            step = lineage.steps[content]
            is_wrong = has_step(steps, step) and not has_step(skipped[maker], step)
            if is_wrong or (maker == EARLIER_START and step >= limit):
                cluster.checks.fail("a roll-back lasts", f"{name} has trained on step {step}")

    def explains(self, outcome: Outcome | None) -> bool:
        """Return whether a roll-back or an option is a true reason for this end of the job."""
        disk, max_skips = self._cluster.disk, NanConfig.of(self._cluster.settings.config).max_skips
        if outcome is Outcome.TRAIN_FUNCTION_FAILED:
            return self._num_made >= max_skips and self.last_step < inf
        is_impossible = self.is_refused or disk.chosen_step in disk.damaged
        return outcome is Outcome.MISCONFIGURED and is_impossible

    def at_end(self) -> None:
        """Check the checkpoint of the next start. It repeats the requests that it finds."""
        cluster, roll_backs = self._cluster, self._cluster.roll_backs
        if roll_backs.must_go_back or (step := cluster.disk.newest()) is None:
            return
        content = cluster.disk.contents[step]
        generation = cluster.lineage.generations[content]
        files = () if cluster.outcome is Outcome.DONE else roll_backs.files[None]
        is_complete = all(has_steps(roll_backs.skipped[generation], file.steps) for file in files)
        is_complete &= cluster.outcome is Outcome.DONE or not self.has_warned
        if is_complete and cluster.outcome in (Outcome.DONE, Outcome.DRAINED):
            self._check_state(f"the checkpoint of step {step}", content, generation, self._owed)
