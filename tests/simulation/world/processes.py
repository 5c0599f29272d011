"""A simulated worker: what its agent can observe, and which copies of the state it really has.

A copy is a node in the tree of state_lineage.py, together with the generation that made it. So a
check can find out what an agent only believes. Everything that a process does by itself goes
through `later`. A process that hangs does not do it, a dead process never does it, and a frozen
host does it only when it continues.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

from resilient.core.protocol import events as ev
from resilient.core.protocol.messages import extras
from resilient.core.protocol.model import (
    NEEDS_RANK,
    ErrorInfo,
    Plan,
    Slot,
    SourceName,
    StateCopy,
    Worker,
)
from resilient.core.protocol.storage import Persist, Persisted, ScanCheckpoints
from resilient.ext.nan.messages import NanInfo, NanPrecautions, Poison
from resilient.ext.outages.messages import OutageInfo
from resilient.ext.updates.messages import RunsCode, UpdatePoint
from resilient_run.core.decisions.cluster import node_messages as nm
from tests.simulation.faults.outages import IN_SET_UP

if TYPE_CHECKING:
    from tests.simulation.world.agent import SimulatedAgent
    from tests.simulation.world.generation_model import GenerationModel

COLLECTIVE_ERROR = ErrorInfo("builtins.RuntimeError", "train.py:9 in step")
REENTRY_ERROR = ErrorInfo("builtins.RuntimeError", "train.py:4 in main", reentered=True)
NOTICE_ERROR = ErrorInfo("builtins.KeyboardInterrupt", "train.py:2 in on_signal")
_LEAVING = (ev.WorkerExited, ev.WorkerInterrupted, ev.WorkerFailed, ev.WorkerFinished)


class SimulatedCopy(NamedTuple):
    """A copy of one shard of the state `content`. See StateCopy for the other attributes.

    Attributes:
        sections: the generation that has run each section after the step.
    """

    content: int
    generation: int
    shard: int = 0
    num_shards: int = 1
    sharding_id: int = 0
    sections: tuple[int, ...] = ()

    def report(self, steps: list[int], source: SourceName) -> StateCopy:
        """Return what the leader learns of this copy."""
        return StateCopy(
            steps[self.content],
            source,
            self.generation,
            self.shard,
            self.num_shards,
            self.sharding_id,
            len(self.sections),
        )


class Process:
    """A simulated worker process.

    Attributes:
        stage: starting, ready, entered, joined, training, finished or gone.
        live: the current state; None if there is no complete one.
        inherited: what the workers of leaving nodes have given to it, until its next restore.
        is_offered: `live` counts as a copy, because it is still the newest confirmed checkpoint.
        is_in_section: the process runs a section.
        dirty: the optimizer has begun, but the step is not counted.
        refused: what has kept a copy of this generation from becoming a checkpoint.
        stuck: the process does nothing by itself any more.
        stopped: the kernel has stopped the process.
        doomed: the process is about to end.
        lags: the process needs longer for its work than the others.
        is_worn: the process raises an error in each step, and a new one would not.
        is_restarting: the worker continues in a new process, which keeps its copies. It reads no
            order until it has run the script up to the train function.
        requested_generation: the newest generation that the agent has told it to enter.
        progress_s: time of the last progress, on the timeline.
    """

    def __init__(self, agent: SimulatedAgent, worker: Worker, slot: Slot | None) -> None:
        self.agent = agent
        self.cluster = agent.cluster
        self.worker = worker
        self.slot = slot
        self.stage = "starting"
        self.code = ""
        self.generation = -1
        self.requested_generation = -1
        self.model: GenerationModel | None = None
        self.live: SimulatedCopy | None = None
        self.inherited: list[SimulatedCopy] = []
        self.dirty = self.is_offered = self.is_in_section = False
        self.refused: Poison | None = None
        self.leaving = False
        self.aborted = self.paused = -1
        self.stuck = False
        self.stopped = False
        self.unkillable = False
        self.doomed = False
        self.lags = False
        self.is_worn = False
        self.is_restarting = False
        self.error: ErrorInfo | None = None
        self.step = 0
        self.persisted: int | None = None
        self.reported_persisted: int | None = None
        self.writes: list[Callable[[], None]] = []  # each completes a checkpoint on disk
        self.progress_s = self.cluster.timeline.now_s
        self._next_plan: Plan | None = None
        self.computing = -1  # the generation in which it notices no broken collective
        self._in_new_process = False  # for the newest order to enter a generation
        self._has_trained = False
        self._lacks_script = False  # the preamble of its new process has failed
        plan = agent.state.plans.newest
        members = plan.members if plan is not None else ()
        self._rank_seen = next((member.rank for member in members if member.slot == slot), None)
        self._missed = -1  # the newest generation that was aborted during a restart
        self._unread: list[Callable[[], None]] = []
        self._stepped = -1
        self._copying: SimulatedCopy | None = None  # the memory checkpoint that is being written

    # ------------------------------------------------------------ life

    @property
    def inside(self) -> bool:
        return self.stage in ("entered", "joined", "training")

    @property
    def acts(self) -> bool:
        """Whether the process runs, and could take part in a collective now."""
        is_away = self.is_restarting or self.stage == "gone" or self.agent.host.is_frozen
        return not (self.stuck or self.doomed or is_away)

    def is_due(self, generation: int) -> bool:
        """Return whether the process must show progress, because it is in this generation or was
        told to enter it."""
        if self.stage == "gone" or self.requested_generation != generation:
            return False
        return self.generation < generation or (self.inside and self.generation == generation)

    def later(self, delay_s: float, action: Callable[[], None], *, forced: bool = False) -> None:
        """Let the process do something after this delay.

        Args:
            forced: this happens to the process, so it also happens if the process hangs.
        """

        def act() -> None:
            if self.is_restarting and not forced:
                self._unread.append(action)
            elif self.stage != "gone" and (forced or not self.stuck):
                action()

        self.agent.host.later(delay_s, act)

    def say(self, event: ev.Event) -> None:
        reported = getattr(event, "durable_step", None)
        if reported is not None and self.agent.runs:
            self.reported_persisted = reported
        if isinstance(event, _LEAVING):
            self.agent.report_memory()
        self.agent.see(event)

    def start(self, delay_s: float) -> None:
        self.later(delay_s, self._ready)

    def _ready(self) -> None:
        if self.stage != "starting" or self.doomed:
            return
        if (error := self.cluster.outage.error_of_preamble(self)) is not None:
            self.exit(1, error)
            return
        settings = self.cluster.settings
        needs_rank = settings.reads_rank and self._rank_seen is None
        if needs_rank and self.slot is None:
            self.exit(NEEDS_RANK)
            return
        self.stage = "ready"
        self.persisted = self.cluster.disk.newest()
        parallel = None if needs_rank else settings.parallel  # it waits in its preamble
        self.say(ev.WorkerReady(self.worker, self.persisted, parallel))

    def exit(self, status: int, error: ErrorInfo | None = None) -> None:
        if self.stage == "gone":
            return
        self.live = None if self.cluster.updates.withholds(self) else self.live
        self.stage = "gone"
        if error is None:
            self.cluster.checks.outcome_checks.on_exit(self.worker, self.step, status)
        if self.model is not None:
            self.model.lose(self, silent=False)
        self.say(ev.WorkerExited(self.worker, status, self.step, self.persisted, error=error))

    def exit_later(self, status: int, delay_s: float) -> None:
        self.doomed = True
        self.later(delay_s, lambda: self.exit(status), forced=True)

    def kill(self) -> None:
        if self.unkillable:
            self.stuck = True
        else:
            self.exit_later(-9, self.cluster.rng.uniform(0.001, 0.05))

    def terminate(self, signum: int) -> None:
        self.later(self.cluster.rng.uniform(0.001, 0.3), lambda: self.exit(-signum))

    def close(self, status: int) -> None:
        """Let main() return, or let the process exit."""
        self.later(self.cluster.rng.uniform(0.01, 0.5), lambda: self.exit(status))

    # ------------------------------------------------------------ a generation

    def enter(self, plan: Plan, in_new_process: bool) -> None:
        """Order the process to enter a generation. If it is still in an older one, it enters after
        it has left this one."""
        self._in_new_process = in_new_process
        self.later(self.cluster.rng.uniform(0.001, 0.02), lambda: self._take(plan))

    def _take(self, plan: Plan) -> None:
        if self.inside:
            self._next_plan = plan
        elif self.stage in ("ready", "finished") and not self.doomed:
            if plan.generation <= self._missed:  # it reads the order and the abort together
                copies = self.state_copies()
                self.say(ev.WorkerInterrupted(self.worker, plan.generation, self.step, copies))
            elif self.code != RunsCode.of(plan).code or self._lacks_script:
                self.code = RunsCode.of(plan).code
                self._restart(plan)
            elif (self._in_new_process and self._has_trained) or self._lacks_rank(plan):
                self._restart(plan)
            else:
                self._enter(plan)

    def _lacks_rank(self, plan: Plan) -> bool:
        """Return whether the process must first run its preamble with the rank of this plan."""
        rank = plan.rank_of(self.worker)
        if not self.cluster.settings.reads_rank or rank == self._rank_seen:
            return False
        is_resized = self.model is not None and self.model.plan.world_size != plan.world_size
        return not is_resized or rank not in plan.resume_point.source_ranks

    def _restart(self, plan: Plan) -> None:
        """Continue in a new process, which then enters the generation unless it was aborted."""
        self.stage, self.is_restarting, self._has_trained = "ready", True, False
        self.is_worn = False
        self._next_plan, self._rank_seen = None, plan.rank_of(self.worker)
        self.agent.note(f"{self.cluster.show(self.worker)} continues in a new process")

        def restarted() -> None:
            if self.stuck or self.doomed:
                return
            self.is_restarting = self._lacks_script = False
            self.progress()
            self._take(plan)
            if (error := self.cluster.outage.error_of_preamble(self)) is not None:
                self._lacks_script = True
                self.fail(error, in_collective=False)
            unread, self._unread = self._unread, []
            for action in unread:
                self.later(0.0, action)
            self.cluster.poke()

        self.later(self.cluster.rng.choice(self.cluster.settings.restart_s), restarted, forced=True)

    def _enter(self, plan: Plan) -> None:
        self._next_plan = self._copying = self.refused = None
        self.is_in_section = False
        self.stage, self.generation, self.leaving = "entered", plan.generation, False
        self.progress()
        self.model = self.cluster.model(plan)
        if NanPrecautions.of(plan.resume_point.precautions).spike:
            # The rank waits for the writer of its node.
            for process in self.agent.processes.values():
                while process.writes and process.acts:
                    process.writes.pop(0)()
        if (
            self.cluster.roll_backs.checks.requests
            and (self.persisted or 0) > plan.resume_point.step
        ):
            self.persisted = None
        self.model.entered(self)
        if self.aborted >= plan.generation:
            self.later(0.001, self._leave)
        elif self._has_trained and self.cluster.enters_once and self.inside:
            self.cluster.checks.node_checks.on_reentry_error(self)
            self.fail(REENTRY_ERROR, in_collective=False)

    def progress(self) -> None:
        self.progress_s = self.cluster.timeline.now_s

    def restored(self, copy: SimulatedCopy) -> None:
        self.step = self.cluster.lineage.steps[copy.content]
        self.live, self.inherited = copy, []
        self.dirty, self.is_offered = False, True
        self.stage, self._has_trained = "training", True
        self.progress()
        if self.model is not None and not UpdatePoint.of(self.model.plan.resume_point).only_keeps:
            self.say(ev.WorkerRestored(self.worker, self.generation))
        if self.cluster.settings.reaction and not self.agent.state.stop.script_signums:
            self.agent.feed(nm.ScriptHandles((15,)))

    def notify(self) -> None:
        """Let the script react to the notice of a stop."""
        reaction, model = self.cluster.settings.reaction, self.model

        def react() -> None:
            if model is not None and model is self.model and self.stage == "training":
                if reaction == "returns":
                    model.is_returning = True
                elif reaction == "raises":
                    self.cluster.checks.raised(self.step, NOTICE_ERROR)
                    self.fail(NOTICE_ERROR, in_collective=False)

        self.later(0.001, react)

    def begin_step(self) -> None:
        """Note that the optimizer begins to change the parameters."""
        self._complete_memory_checkpoint(self._copying)  # the optimizer waits for the copy
        self.dirty, self.is_offered = True, False

    def commit(self) -> None:
        """Count the step that has begun."""
        assert self.live is not None and self.model is not None
        content = self.cluster.lineage.commit(self.live[0], self.generation)
        self.live, self.dirty = self.live._replace(content=content, sections=()), False
        self.step += 1
        self.progress()
        self.cluster.updates.note_progress(self.model)
        point = self.model.plan.resume_point
        is_first = self._stepped != self.generation
        if is_first or self.step in (point.report_step, point.first_public_step):
            self.say(ev.WorkerStepped(self.worker, self.generation, self.step))
        if is_first:
            self._stepped = self.generation
            self.agent.measure_pace(self.generation)
        if self.leaving:
            self._leave()
        self.model.vote(self)

    def end_body(self) -> None:
        """Take the checkpoints that are due, because all ranks have finished the step."""
        assert self.model is not None
        self.is_offered = not self.dirty and self.model.has_checkpoint(self.step)
        if not self.cluster.updates.withholds(self):
            self.model.persisted(self)
            every = self.cluster.settings.memory_steps
            if every and not self.step % every:
                self._begin_memory_checkpoint(self.model)
        self.finish_if_done()

    def offer(self) -> None:
        """Take a checkpoint, and offer the tensors, because no step follows."""
        assert self.model is not None
        self.is_offered = True
        if self.cluster.settings.memory_steps and not self.cluster.updates.withholds(self):
            self.checkpoint_now(self.model)

    def begin_section(self) -> None:
        self._complete_memory_checkpoint(self._copying)
        self.is_in_section, self.is_offered = True, False

    def end_section(self) -> None:
        """Add the section to the step, and take its checkpoint again. The copy in the memory of the
        node stays as it is."""
        assert self.live is not None
        self.live = self.live._replace(sections=(*self.live.sections, self.generation))
        self.is_in_section, self.is_offered = False, True
        self.progress()

    def finish_if_done(self) -> None:
        assert self.model is not None
        lengths = (self.cluster.length, self.model.last_step)
        if self.stage == "training" and any(its and self.step >= its for its in lengths):
            if (
                UpdatePoint.of(self.model.plan.resume_point).only_keeps
                or self._leaves_with_poison()
            ):
                return
            self.stage = "finished"
            self.offer()
            self.model.num_finished += 1
            self.cluster.updates.note_progress(self.model)
            event = ev.WorkerFinished(
                self.worker, self.generation, self.step, self.state_copies(), self.persisted
            )
            self.say(event)

    def state_copies(self) -> tuple[StateCopy, ...]:
        """Return the copies that the process would report if it left its generation now."""
        own = self.live, *self.inherited
        labels = (label for label, copy in self.readable().items() if copy in own)
        return tuple(label for label in labels if label.source != "memory")

    def readable(self) -> dict[StateCopy, SimulatedCopy]:
        """Return the copies in the process and in the memory of its node, by their labels."""
        steps = self.cluster.lineage.steps
        found = {
            its.report(steps, "copy" if its in self.inherited else "live"): its
            for its in self.copies()
        }
        return found | {copy.report(steps, "memory"): copy for copy in self.agent.memory}

    def copies(self) -> list[SimulatedCopy]:
        """Return the complete copies that the process really has."""
        if self.live is None or not self.is_offered or self.cluster.updates.withholds(self):
            return [*self.inherited]
        return [self.live, *self.inherited]

    # ------------------------------------------------------------ the way out

    def abort(self, generation: int) -> None:
        """Let the process leave this generation, as ordered by its agent."""
        rng = self.cluster.rng
        if self.is_restarting or self._in_new_process:  # it looks for an abort before it restarts
            self._missed = max(self._missed, generation)

        def seen() -> None:
            self.aborted = max(self.aborted, generation)
            if self.inside and self.generation <= generation:
                delay_s = rng.uniform(0.001, 0.05 if rng.random() < 0.9 else 0.3)
                if self.cluster.settings.sloppy and rng.random() < 0.03:
                    delay_s = rng.uniform(2.0, 20.0)
                self.later(delay_s, self._leave)

        self.later(0.001, seen)

    def _leave(self) -> None:
        if not self.inside or self.aborted < self.generation or self.doomed:
            return
        if self.dirty and not self.cluster.settings.late_collective:
            self.leaving = True  # no collective interrupts it there, so it commits the step first
            return
        self._come_out()
        event = ev.WorkerInterrupted(
            self.worker, self.generation, self.step, self.state_copies(), self.persisted
        )
        self._out(event)

    def fail(self, error: ErrorInfo, *, in_collective: bool) -> None:
        """Let the train function raise, unless an abort comes first."""
        if not self.inside or self.doomed:
            return
        if self.aborted >= self.generation:
            self._leave()
            return
        if self.dirty and not self.cluster.settings.late_collective:
            return  # it is not in a collective, and notices the failure after the commit
        if in_collective or not self._leaves_with_poison():
            self.leave_with(error, in_collective=in_collective)

    def _leaves_with_poison(self) -> bool:
        """Scan the state because the train function has ended. Return whether it is poisoned."""
        is_scanned = self.stage == "training" and not self.cluster.updates.withholds(self)
        live = self.live if is_scanned and not self.dirty else None
        poison = live and self.cluster.numbers.poison_in(live.content)
        if poison is not None:
            self.leave_with(ErrorInfo("", "", extras=extras(NanInfo(anomaly=poison))))
        return poison is not None

    def leave_with(self, error: ErrorInfo, *, in_collective: bool = False) -> None:
        """Leave the generation with this error or finding, even after an abort."""
        assert self.model is not None
        self._has_trained |= (
            error.is_transient
        )  # a real worker counts this call, even in its set-up
        if (anomaly := NanInfo.of(error).anomaly) is not None:
            self.cluster.checks.anomaly_checks.on_found(self.model.plan, anomaly)
        self._come_out()
        event = ev.WorkerFailed(
            self.worker,
            self.generation,
            self.step,
            error,
            in_collective,
            self.state_copies(),
            self.persisted,
        )
        self._out(event)

    def fail_later(self, error: ErrorInfo, delay_s: float) -> None:
        """Let the rank compute for this time, and then raise. Only an abort can come first."""
        generation = self.computing = self.generation

        def fail() -> None:
            if self.generation == generation:
                self.fail(error, in_collective=False)

        self.later(delay_s, fail)

    def _come_out(self) -> None:
        if not self.is_offered or self.cluster.updates.withholds(self):
            self.live, self.dirty = None, False
        self.stage, self.leaving = "ready", False
        self.progress()

    def _out(self, event: ev.WorkerInterrupted | ev.WorkerFailed) -> None:
        assert self.model is not None
        model = self.model
        self.say(event)
        model.lose(self, silent=False)
        if self._next_plan is not None:
            plan = self._next_plan
            self.later(0.001, lambda: self._take(plan))

    # ------------------------------------------------------------ the memory of the node

    def refuses(self, copy: SimulatedCopy) -> Poison | None:
        """Scan a copy, and return why it must not become a checkpoint, or None."""
        poison = self.cluster.numbers.poison_in(copy.content)
        self.refused = self.refused or poison
        return poison

    def checkpoint_now(self, model: GenerationModel) -> None:
        """Copy the committed step to the memory of the node, and wait for the copy."""
        if self._copying is None and self.live not in self.agent.memory:
            self._begin_memory_checkpoint(model)
        self._complete_memory_checkpoint(self._copying)

    def _begin_memory_checkpoint(self, model: GenerationModel) -> None:
        """Let the first rank of each shard on the node begin a checkpoint."""
        rank, ranks = model.rank_of(self), model.plan.ranks_on(self.worker.node)
        if not model.plan.mesh and rank == ranks[0]:
            # A real rank has erased those of later steps in its restore.
            steps, memory = self.cluster.lineage.steps, self.agent.memory
            memory[:] = [copy for copy in memory if steps[copy.content] < self.step][:1]
        if rank == next(r for r in ranks if model.shards[r] == model.shards[rank]):
            if model.plan.mesh and not model.begin_checkpoint(self):
                return
            copy = self._copying = self.live
            delay_s = self.cluster.rng.uniform(0.0, self.cluster.settings.step_s)
            self.later(delay_s, lambda: self._complete_memory_checkpoint(copy))

    def _complete_memory_checkpoint(self, copy: SimulatedCopy | None) -> None:
        if copy is not None and copy == self._copying:
            self._copying = None
            if self.refuses(copy):
                return
            self.agent.memory.insert(0, copy)
            self.cluster.copied.add(copy)
            if self.model is not None and self.model.plan.mesh:
                self.model.send_to_peer(self.agent, copy)

    # ------------------------------------------------------------ the disk

    def scan_checkpoints(self, order: ScanCheckpoints) -> None:
        def done() -> None:
            if (error := self.cluster.outage.error_of(self, place=IN_SET_UP)) is not None:
                self.say(
                    Persisted(
                        self.worker,
                        None,
                        OutageInfo.of(error).outage,
                        outage=OutageInfo.of(error).outage,
                    )
                )
                return
            if self.cluster.disk.fails_to_list():
                self.say(Persisted(self.worker, None, "input/output error"))
                return
            self.cluster.checks.disk_checks.on_scan()
            self.persisted = self.cluster.disk.newest(order.damaged_steps, order.last_step)
            self.say(Persisted(self.worker, self.persisted))

        self.later(self.cluster.rng.uniform(0.002, 0.05), done)

    def persist(self, order: Persist) -> None:
        """Write some shards of the last step. The writer of the first one waits for all others."""
        rng, disk = self.cluster.rng, self.cluster.disk
        if self.cluster.num_writers_to_stop:
            self.cluster.num_writers_to_stop -= 1
            self.stuck = self.stopped = True
            self.cluster.checks.node_checks.on_frozen_writer(self)
        shards = self._shards_for(order)

        def answer(step: int | None, note: str = "", poison: Poison | None = None) -> None:
            self.say(Persisted(self.worker, step, note, order.attempt, poison))

        def publish(content: int) -> None:
            disk.write(order.step, content)
            self.persisted = order.step
            answer(order.step)

        def done() -> None:
            if len(shards) < len(order.shards):
                answer(None, "no copy")
            elif shards and (poison := self.refuses(shards[0])):
                answer(None, str(poison), poison)
            elif shards and (disk.refuses_last_write() or rng.random() < disk.error_rate(shards)):
                answer(None, "disk full")
            else:
                if 0 not in order.shards:
                    answer(None)
                if shards:
                    disk.write_shards(
                        order, shards, lambda its: self.later(0, lambda: publish(its))
                    )

        self.later(rng.choice([0.3, 3.0]), done)

    def _shards_for(self, order: Persist) -> list[SimulatedCopy]:
        """Return the copies that the process would write."""
        readable = self.readable()
        return [readable[label] for label in order.copies if label in readable]
