"""Carries out `resilient save`, which waits for a checkpoint of the present step or a later one.

The agent that has the command asks the node of rank 0 again and again. That node tells rank 0,
which asks the other ranks for a checkpoint as it does when it is time for one. **Only the command
remembers what it waits for.** So a fault needs no care: the next question reaches the next rank 0.
The leader has no part in this, and the training does not pause.
"""

import asyncio
import subprocess
import sys
from collections.abc import Callable

from msgspec import Struct

from resilient.core.protocol.storage import CheckpointOptions, SaveEnded, SaveWanted
from resilient_run.core.agent.context import AgentContext
from resilient_run.core.agent.control import ControlReply, Respond, SaveCommand
from resilient_run.core.threads import in_thread
from resilient_run.options import Options

QUESTION = "save"
POLL_S, TIMEOUT_S, LISTING_TIMEOUT_S = 0.25, 30.0, 300.0


class SaveProgress(Struct, frozen=True):
    """The answer of the node of rank 0.

    Attributes:
        step: the oldest step that counts. 0: it is not known, because rank 0 has made no step.
        name: the folder of the complete checkpoint. Each node may mount the directory elsewhere.
        problem: why there will be none.
    """

    step: int = 0
    name: str = ""
    problem: str = ""


class SaveRequests:
    """The commands that wait on this node, and the answers to those of all nodes.

    Args:
        newest: returns the newest step that this node knows to be on disk.

    Attributes:
        ended: the last such message of rank 0.
    """

    def __init__(
        self,
        options: Options,
        agent: AgentContext,
        checkpoints: CheckpointOptions,
        newest: Callable[[], int | None],
    ) -> None:
        self._options, self._agent, self._newest = options, agent, newest
        self._place = checkpoints.place
        self.ended: SaveEnded | None = None

    async def serve(self, command: SaveCommand, respond: Respond) -> None:
        progress, said = SaveProgress(problem=self._refusal()), ""
        while not progress.problem:
            answer = await self._ask(progress.step)
            progress = answer or progress
            if progress.name:
                return respond(ControlReply(str(self._place / progress.name), 0))
            what = f"a checkpoint of step {progress.step} or later"
            if answer is None or not answer.step:
                what = "the job to make a step" if answer else "the node of rank 0 to answer"
            if what != said and not progress.problem:
                respond(ControlReply(f"waiting for {(said := what)}"))
            await asyncio.sleep(POLL_S)
        respond(ControlReply(progress.problem, 1))

    def _refusal(self) -> str:
        if self._options.verify_every:
            return "with --verify-every, the job writes only the steps that it has verified"
        if self._agent.state.plans.published is None:
            return (
                "no train function runs: the job is still starting, or its script has neither "
                "@resilient.train nor --adapt"
            )
        return ""

    async def _ask(self, step: int) -> SaveProgress | None:
        plan = self._agent.state.plans.published
        if plan is None or (node := plan.ranked[0]) == self._options.node:
            return await self.answer(str(step))
        return await self._agent.network.ask(node, f"{QUESTION}:{step}", SaveProgress, TIMEOUT_S)

    async def answer(self, topic: str) -> SaveProgress:
        """Have a checkpoint written, and return how far it is. topic: `SaveProgress.step`."""
        step, process = int(topic), self._agent.heartbeats.living_ranks().get(0)
        if process is None or not (reading := process.page.read()).commit_ns:
            return SaveProgress(step)  # a new process does not show the step of the job yet
        if not reading.num_shards and not step:
            return SaveProgress(problem="the script has not called job.protect")
        step, ended = step or reading.step, self.ended
        has_ended = bool(ended and ended.generation == reading.generation and ended.step >= step)
        may_be_there = has_ended or (self._newest() or 0) >= step  # a bucket charges for listings
        try:
            name = await asyncio.wrap_future(in_thread(self._find, step)) if may_be_there else ""
        except (OSError, subprocess.SubprocessError) as error:
            why = type(error).__name__
            return SaveProgress(step, problem=f"the checkpoints could not be listed ({why})")
        if name:
            return SaveProgress(step, name)
        if has_ended:
            where = f"the output of resilient-run on node {self._options.node} says why"
            return SaveProgress(step, problem=f"the checkpoint could not be written: {where}")
        if self._agent.heartbeats.living_ranks().get(0) is process:
            process.send(SaveWanted(reading.generation, step))
        return SaveProgress(step)

    def _find(self, step: int) -> str:
        """Return the name of the newest complete checkpoint from this step on, or ""."""
        finder = [sys.executable, "-m", "resilient_run.ext.storage.finder"]
        return subprocess.check_output(
            [*finder, str(self._place), str(step)],
            stdin=subprocess.DEVNULL,
            text=True,
            timeout=LISTING_TIMEOUT_S,
        ).strip()
