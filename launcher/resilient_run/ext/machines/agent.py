"""Lets the health checks, the node test and the machine file take part in an agent.

The checks and the test share the GPUs of a standby node. Ranks come first, then a test of all
nodes, then a long check.
"""

import asyncio
import importlib
import time
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from resilient.core import on_demand
from resilient.core.protocol import events as ev
from resilient.core.protocol.messages import extras
from resilient.core.protocol.model import Outcome, Slot
from resilient.errors import ConfigError
from resilient.ext.machines.messages import (
    DistrustCheck,
    HealthCheckFailed,
    HealthRestored,
    JoinedMachine,
    Machine,
    MachineConfig,
    NodeTested,
    RunNodeTest,
)
from resilient_run.core.agent.context import AgentContext
from resilient_run.core.agent.service import AgentService, Handlers, Preparation
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.decisions.cluster.analysis import Analysis
from resilient_run.core.decisions.state import Decision, JobState
from resilient_run.core.exit_codes import CannotBegin
from resilient_run.core.journal.lines import StepSeen
from resilient_run.ext.machines.health.monitor import Health
from resilient_run.ext.machines.node_policy import NodeHealth, Unfit
from resilient_run.ext.machines.node_testing.runner import NodeTestRunner
from resilient_run.ext.machines.record_access import MachineRecords
from resilient_run.ext.machines.speed.slow_ranks import SlownessReport, SlowRanks
from resilient_run.ext.machines.speed.slowness import SlownessAnalysis, slow_ranks_of
from resilient_run.ext.machines.speed.work import WorkMeter
from resilient_run.options import Options

if TYPE_CHECKING:
    from resilient_run.ext.machines.node_testing import variables
else:
    variables = on_demand.module("resilient_run.ext.machines.node_testing.variables")

UNFIT_S = 3.0  # between two health checks of a node that waits until it may train


class MachineService(AgentService):
    def __init__(self, options: Options, agent: AgentContext) -> None:
        self._options, self._agent = options, agent
        self.health = Health(
            options,
            see=self._see,
            say=agent.say,
            processes=agent.processes.pids,
            drain=lambda why: agent.pump.feed(Unfit(why)),
            is_idle=self._is_idle,
            variables=lambda: variables.of_network(options, agent.pool.network_variables),
            budgeted_bytes=lambda: agent.memory.shared.ledger.total_bytes,
            step=self._newest_step,
        )
        self.node_tests = NodeTestRunner(
            options, agent.host.zygote, agent.run_directory, see=self._see, say=agent.say
        )
        if options.rendezvous.has_peers:  # a recovery may order a node test
            importlib.import_module("resilient_run.ext.machines.node_test")
        self._records = MachineRecords(options.machine_file, agent.say)
        self._work = WorkMeter(options.node)
        self._machine = Machine(options.machine)
        self._was_tested_as_standby = False  # in the newest node test, while other nodes trained
        self._summary_step = 0  # that of the newest summary of the ranks' work in the journal

    # ------------------------------------------------------------ life

    def preparations(self) -> Iterable[Preparation]:
        """They come first, because a long check may need the GPUs for itself."""
        return [
            Preparation("the health checks of this node to pass", self._wait_fit, comes_first=True),
            Preparation("the machine file", self._read_record, comes_first=True),
        ]

    async def _wait_fit(self) -> None:
        """Wait until the health checks allow this node to train."""
        agent = self._agent
        try:
            while why := await self.health.look():
                agent.pump.feed(Unfit(why))
                await asyncio.sleep(UNFIT_S)
        except ConfigError as error:  # a broken machine can crash a check, and then others go on
            has_peers = self._options.rendezvous.has_peers
            agent.fail(CannotBegin(str(error), Outcome.UNFIT) if has_peers else error)
            return
        if NodeHealth.of(agent.state).unfit_s is not None:
            agent.say("this node is clean again")

    async def _read_record(self) -> None:
        self._machine = await self._records.read(self._options.machine)

    def introduce(self, opened: nm.Opened) -> nm.Opened:
        return replace(opened, extras=extras(*opened.extras, JoinedMachine(self._machine)))

    def start(self) -> None:
        self.health.start()

    def stop(self) -> None:
        self.health.stop()
        self.node_tests.close()

    async def close(self) -> None:
        await self._records.finish()

    # ------------------------------------------------------------ health

    def _see(self, event: ev.Event) -> None:
        if isinstance(event, NodeTested):
            event = self.health.with_links(event)
        elif isinstance(event, HealthCheckFailed | HealthRestored):
            is_fit = isinstance(event, HealthRestored)
            self._agent.pool.set_fit(event.slot.local_rank, is_fit=is_fit)
        self._agent.pump.see(event)

    def _newest_step(self) -> int | None:
        """Return the newest step of any script on this node, or None if it has no ranks."""
        steps = self._agent.heartbeats.describe()["steps"].values()
        # Dead ranks keep the driver busy, too.
        return max(steps, default=0 if self._agent.has_ranks else None)

    def _is_idle(self) -> bool:
        """Return whether this is a standby node whose GPUs are free. A worker that has had a rank
        keeps its GPU."""
        agent, state = self._agent, self._agent.state
        is_standby = state.plans.newest is not None and not agent.has_ranks
        has_trained = any(worker.generation >= 0 for worker in state.inventory.workers.values())
        is_taken = has_trained or agent.are_devices_claimed(self)
        return is_standby and not is_taken and not self.node_tests.is_running

    def claims_devices(self) -> bool:
        """The test of a standby node comes first, and also shows that the job trains."""
        is_due = not self._was_tested_as_standby and bool(
            MachineConfig.of(self._options.config).node_test_timeout_s
        )
        return is_due or self.node_tests.is_running or self.health.uses_devices

    def on_decision(self, event: nm.NodeEvent, now_s: float) -> None:
        if self.health.uses_devices and self._agent.has_ranks:
            self.health.free_devices()

    def on_effect(self, effect: object) -> None:
        if isinstance(effect, nm.EnterGeneration):
            if effect.plan.own is not None:
                self._was_tested_as_standby = False
                self.node_tests.free_devices()
            self._work.enter(effect.plan)

    # ------------------------------------------------------------ the node test

    def effects(self) -> Handlers:
        return {
            RunNodeTest: self._test,
            SlownessReport: self._tell_slow,
            DistrustCheck: lambda order: self.health.distrust(order.name),
        }

    def _test(self, order: RunNodeTest) -> None:
        """Begin a node test. While the job trains, it leaves the GPUs to a long check."""
        agent, options = self._agent, self._options
        self._was_tested_as_standby = bool(order.busy) and not agent.has_ranks
        if not order.busy:
            self.health.free_devices()
        slots = {Slot(options.node, local_rank) for local_rank in range(options.num_slots)}
        unused = slots if self.health.uses_devices else NodeHealth.of(agent.state).unfit
        self.node_tests.begin(order, unused, agent.pool.network_variables)
        self.on_nodes_changed()

    def on_nodes_changed(self) -> None:
        self.node_tests.note_nodes(self._agent.network.contacts.nodes)

    def on_leader_decision(
        self, before: JobState, event: ev.Event, decision: Decision, now_s: float
    ) -> None:
        self._records.write(decision.effects)

    # ------------------------------------------------------------ slow ranks

    def poll(self) -> None:
        agent, plan = self._agent, self._agent.pool.plan
        if plan is not None and plan is not self._work.plan and not agent.pool.managed:
            self._work.enter(plan)  # an unmodified script enters no generation
        if plan is not None and (work := self._work.measure(plan, agent.heartbeats.living_ranks())):
            agent.pump.see(work)
        self._note_step()

    def _note_step(self) -> None:
        """Give the journal of a leader without ranks the step of each new summary."""
        leadership = self._agent.leadership
        if leadership.leading is None or (job := leadership.job) is None:
            return
        known = slow_ranks_of(leadership.leading.state)
        is_running = job.is_training and not self._agent.pump.is_done
        if (
            is_running
            and known
            and known.step != self._summary_step
            and job.is_current(known.generation)
        ):
            self._summary_step = known.step
            if leadership.step_seen(job) is None:
                seen = StepSeen(known.generation, known.step, None)
                self._agent.journal.add_step_if_due(time.monotonic(), seen)

    def analyses(self) -> list[Analysis]:
        mode = self._options.slow_ranks
        return [] if mode == "off" else [SlownessAnalysis(SlowRanks(replaces=mode == "replace"))]

    def _tell_slow(self, finding: SlownessReport) -> None:
        agent, leading = self._agent, self._agent.leadership.leading
        known = slow_ranks_of(leading.state) if leading else None
        step = max(agent.heartbeats.newest_step, known.step if known else 0)  # it may have no rank
        agent.say(f"step {step}: {finding.text}")

    def add_to_status(self, status: dict[str, Any]) -> None:
        status["work"] = self._work.describe()
        own = self._options.node
        if self._agent.leadership.job is None and status["standby"].get(own) == "ready":
            status["standby"][own] = f"ready, {self.node_tests.summary}"
