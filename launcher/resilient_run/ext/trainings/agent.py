"""Passes the workers of a node from the job of one training to that of the next one.

A worker that has reached the next train function stays alive when the job closes. The agent of the
next job takes it over, and sends it the new settings.
"""

import asyncio
import math
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field

from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol import wire
from resilient.core.protocol.messages import extras
from resilient.core.protocol.model import Outcome, Status, Worker, WorkerReport
from resilient.core.protocol.startup import WorkerSettings
from resilient.ext.trainings.messages import (
    NextJob,
    NextTraining,
    NotAdapted,
    Training,
    TrainingAsked,
    TrainingConfig,
    TrainingSettings,
)
from resilient_run.core.agent.context import AgentContext
from resilient_run.core.agent.service import AgentResult, AgentService, Handlers
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.exit_codes import EXIT_CODES
from resilient_run.core.journal.lines import Header
from resilient_run.core.journal.writer import digest_of
from resilient_run.core.threads import in_thread
from resilient_run.core.workers.process import WorkerProcess
from resilient_run.options import Options


@dataclass
class Inheritance:
    """What the job of one training leaves to the next one.

    Attributes:
        current_training: reads the number of the training that runs. It returns 0 if it cannot.
        is_first: no job of this agent has ended yet.
        processes: the workers that wait for the next training.
        signals: the signals that have arrived between two jobs.
        stores: closes the store of the process groups that the workers keep.
    """

    current_training: Callable[[], int] = int
    is_first: bool = True
    processes: list[WorkerProcess] = field(default_factory=list)
    signals: list[int] = field(default_factory=list)
    stores: ExitStack = field(default_factory=ExitStack)


class TrainingService(AgentService):
    def __init__(self, options: Options, agent: AgentContext) -> None:
        self._options, self._agent = options, agent
        self._training = TrainingConfig.of(options.config).training
        self._inherited = agent.host.keep(Inheritance, Inheritance)
        self._asked: dict[Worker, TrainingAsked] = {}  # the requests for a later training
        self._is_unmodified = self._training.is_unmodified
        agent.host.goes_on = False

    # ------------------------------------------------------------ from the last training

    async def open(self) -> None:
        agent, inherited = self._agent, self._inherited
        continues = bool(self._training.nodes) and not self._is_unmodified
        agent.starter.has_begun = continues
        workers = {
            process.worker: WorkerReport(process.worker, Status.STARTING, process.slot)
            for process in inherited.processes
        }
        agent.pump.state = agent.state.with_inventory(workers=workers, managed=continues)
        while inherited.processes:
            self._take_over(inherited.processes.pop())
        loop = asyncio.get_running_loop()
        while inherited.signals:
            loop.call_soon(agent.pump.feed, nm.Signalled(inherited.signals.pop()))

    def _take_over(self, process: WorkerProcess) -> None:
        assert process.request is not None
        variables = process.request.environment | self._agent.starter.settings()
        process.request = replace(process.request, environment=variables)
        process.ready = process.outlives_job = False
        process.page.reset()
        self._agent.processes.add(process)

    async def before_join(self) -> None:
        """End this job if the script has gone on to another training while this node started."""
        number = await asyncio.wrap_future(in_thread(self._inherited.current_training))
        if number and number != self._training.number and self._inherited.is_first:
            reason = "this node has found an older training"
            self._agent.pump.end_with(nm.End(reason, None, extras=(NextJob(Training(number)),)))

    def start(self) -> None:
        if not self._is_unmodified:
            self._release_workers()

    def _release_workers(self) -> None:
        """Tell the workers of the previous training to begin this one."""
        for process in self._agent.processes.values():
            process.send(NextTraining(self._agent.starter.settings()))

    # ------------------------------------------------------------ without a trainer

    def introduce(self, opened: nm.Opened) -> nm.Opened:
        return replace(opened, extras=extras(*opened.extras, NotAdapted(self._is_unmodified)))

    def on_decision(self, event: nm.NodeEvent, now_s: float) -> None:
        """Let the ranks that have come along go on, when they have a plan. No start is ordered for
        them, and the leader could not place their steps or their deaths before."""
        agent = self._agent
        if self._is_unmodified and agent.pool.plan is None and (plan := agent.state.plans.newest):
            agent.pool.watch_script(plan)
            self._release_workers()

    def add_to_environment(self, order: ev.StartWorker, values: dict[str, str | None]) -> None:
        if NotAdapted.of(order).is_unmodified and not self._is_unmodified:
            self._is_unmodified = True
            values.update(self._agent.starter.settings())

    # ------------------------------------------------------------ to the next training

    def on_message(self, process: WorkerProcess, message: wire.FromWorker) -> None:
        if isinstance(message, TrainingAsked):
            if message.number > self._training.number:
                self._asked[process.worker] = message
            self._agent.pump.see(message)

    def on_exit(self, process: WorkerProcess, status: int) -> None:
        self._asked.pop(process.worker, None)

    def effects(self) -> Handlers:
        return {ev.Close: self._close_workers}

    def _close_workers(self, order: ev.Close) -> None:
        """Repeat the requests that wait, because a new leader closes the job again."""
        others = tuple(worker for worker in order.workers if worker not in self._asked)
        self._agent.pool.close_workers(replace(order, workers=others))
        for worker in order.workers:
            if worker in self._asked:
                self._agent.pump.see(self._asked[worker])

    def stop(self) -> None:
        agent, end = self._agent, self._agent.pump.end
        if end is not None and NextJob.among(end.extras).next_training is not None:
            agent.host.goes_on = True
            for worker in self._asked:
                agent.processes[worker].outlives_job = True

    async def close(self) -> None:
        if self._agent.host.goes_on:
            self._inherited.processes += self._agent.processes.detach()
            self._agent.memory.release()

    async def finish(self, result: AgentResult) -> AgentResult:
        if self._agent.host.goes_on:
            result = self._go_on_if_possible(result)
        # With --adapt, the processes keep their groups, so their first store stays open.
        following = NextJob.among(result.end.extras).next_training
        if not (self._options.adapt and following is not None and following.nodes):
            self._inherited.stores.close()
        elif not self._training.nodes:
            self._inherited.stores.callback(self._agent.stores.detach().close_before, math.inf)
        return result

    def _go_on_if_possible(self, result: AgentResult) -> AgentResult:
        """Give up the next training if this node must end."""
        agent, has_peers = self._agent, self._options.rendezvous.has_peers
        if agent.state.stop.asked or agent.state.stop.signalled_s:
            why, code = "it was asked to stop", result.code or EXIT_CODES[Outcome.DRAINED]
            result = result._replace(code=code, was_stopped=True)
        elif agent.processes:
            why = "a process does not end after SIGKILL"
            code = EXIT_CODES[Outcome.NODE_LOST if has_peers else Outcome.UNRECOVERABLE]
            result = result._replace(code=code, has_seen_end=not has_peers)
        else:
            return result
        agent.say(f"this node does not begin the next training, because {why}")
        agent.host.goes_on = False
        return result._replace(
            end=replace(result.end, extras=extras(*result.end.extras, NextJob()))
        )

    def add_to_header(self, header: Header) -> Header:
        run_id = self._options.run_id
        return replace(header, job=run_id and digest_of(f"{run_id}/{self._training.number}"))

    def add_to_settings(self, settings: WorkerSettings) -> WorkerSettings:
        if self._is_unmodified:
            settings = replace(settings, adapts=False, program_runner="", has_no_trainer=True)
        return TrainingSettings.update(
            replace(settings, job_number=self._training.number),
            results_directory=self._options.results_directory,
            results_copy=self._options.results_copy,
        )
