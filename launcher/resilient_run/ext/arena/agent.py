"""Holds the arenas of this node, and reports those whose owner has died."""

import asyncio
import os
import signal
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from msgspec.structs import replace

from resilient.core.protocol.model import (
    StateCopy,
)
from resilient.core.protocol.startup import WorkerSettings
from resilient.ext.arena.messages import ArenaSettings
from resilient.ext.arena.node_arenas import NodeArenas
from resilient_run.core.agent.context import AgentContext
from resilient_run.core.agent.service import AgentService, Preparation
from resilient_run.core.threads import in_thread
from resilient_run.core.workers.process import WorkerProcess
from resilient_run.options import Options

if TYPE_CHECKING:
    from resilient_run.ext.arena.gpu_keeper import GpuKeeper
    from resilient_run.report.copies import NodeCopies


@dataclass
class _GpuProbe:
    """The result of the probe of `--arena yes`, which runs once for all jobs of this agent."""

    has_run: bool = False
    keeper: GpuKeeper | None = None


class ArenaService(AgentService):
    def __init__(self, options: Options, agent: AgentContext) -> None:
        self._agent, self._wants_gpu_memory = agent, options.arena == "yes"
        self._probe = agent.host.keep(_GpuProbe, _GpuProbe)
        self._arenas = NodeArenas.create(options.num_slots)
        self._arenas.keeper_path = self._probe.keeper.path if self._probe.keeper else ""

    def preparations(self) -> Iterable[Preparation]:
        is_due = self._wants_gpu_memory and not self._probe.has_run
        return [Preparation("the probe of --arena", self._probe_gpu_memory)] if is_due else []

    async def _probe_gpu_memory(self) -> None:
        """Let the arenas have GPU memory if it works here."""
        from resilient_run.ext.arena.gpu_keeper import start_if_possible

        self._probe.has_run = True
        try:
            if keeper := await asyncio.wrap_future(in_thread(start_if_possible)):
                self._arenas.keeper_path, self._probe.keeper = keeper.path, keeper
        except OSError as error:
            self._agent.say(
                f"--arena is off, because GPU memory does not outlive its process: {error}"
            )

    def add_to_settings(self, settings: WorkerSettings) -> WorkerSettings:
        path = f"/proc/{os.getpid()}/fd/{self._arenas.fd}"
        return ArenaSettings.update(
            settings, arenas_path=path, keeper_path=self._arenas.keeper_path
        )

    def on_exit(self, process: WorkerProcess, status: int) -> None:
        self._distrust(process.pid if status == -signal.SIGBUS else None)  # Linux found a bad page

    def on_unfit_slot(self, local_rank: int) -> None:
        self._distrust(None)

    def _distrust(self, pid: int | None) -> None:
        """Give up the arenas of this process, and those on unfit GPUs."""
        unfit = self._agent.pool.unfit_slots
        self._arenas.distrust(lambda record: record.pid == pid or record.gpu in unfit)
        if self._arenas.keeper_path:  # a descriptor would prevent the reset of its GPU
            in_thread(self._arenas.sweep)

    def orphaned_copies(self) -> Iterable[StateCopy]:
        return [record.label for record in self._arenas.orphans().values()]

    def add_to_copies(self, copies: NodeCopies) -> NodeCopies:
        records = self._arenas.records().values()
        sealed = [record.label for record in records if record.is_sealed]
        labels, has_unsealed = [*copies.labels, *sealed], len(sealed) < len(records)
        return replace(copies, labels=labels, has_unsealed=has_unsealed)

    async def close(self) -> None:
        if self._agent.host.goes_on:  # the next job has other arenas
            if self._probe.keeper is not None:
                self._probe.keeper.clear()
            self._arenas.close_when_unused()
