"""Describes a training as the script has asked for it, and creates its state in this process."""

import os
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from resilient.core.extensions import ByType
from resilient.core.loop.call import TrainCall
from resilient.core.loop.context import ProcessContext
from resilient.core.loop.metrics import MetricsLog
from resilient.core.process.agent_client import AgentClient
from resilient.core.protocol import startup
from resilient.core.protocol.mesh.parallel import Parallel
from resilient.core.protocol.node_memory.images import NodeMemory
from resilient.core.protocol.page import Page
from resilient.core.state.copies.memory_checkpoint import MemoryCheckpoints
from resilient.core.state.copies.schedule import AUTOMATIC
from resilient.core.state.protect import Protected
from resilient.core.stderr import say
from resilient.notices import warn


@dataclass(frozen=True)
class TrainingSpec:
    """One call of a function with `@resilient.train` by the script.

    Attributes:
        function: runs in each generation. The default is for a worker that enters none.
        derived_random: the random numbers follow from the seed and the step, so the generators are
            no part of the state.
        parallel: the argument of this name, which also stands for `mesh=`.
        options: the arguments that turn on an extension.
        script: the train function of the script and its arguments, which lead to the values with
            which each call must begin.
    """

    function: Callable[[TrainCall], None] = lambda call: None
    init_process_group: bool = True
    derived_random: bool = False
    parallel: Parallel | None = None
    options: ByType = field(default_factory=ByType)
    script: tuple[Callable[..., Any], dict[str, Any]] | None = None


def new_context(training: TrainingSpec, client: AgentClient) -> ProcessContext:
    """Create everything that a worker keeps for the length of this training."""
    settings = startup.read_settings()
    return ProcessContext(
        client,
        new_state(client.page, training, client),
        settings,
        options=training.options,
        script=training.script,
        parallel=training.parallel,
        resizing_option=settings.resizing_option,
        grace_s=settings.grace_s,
        metrics=MetricsLog(settings.metrics_directory, say),
        node_directory=os.path.dirname(client.handover.directory),
    )


def new_state(page: Page, training: TrainingSpec, client: AgentClient | None = None) -> Protected:
    """Create the object that holds the training state of this process."""
    settings, checkpoints = startup.read_settings(), None
    if client is not None and settings.memory_path:
        every = AUTOMATIC if settings.memory_every is None else settings.memory_every
        if every and settings.commits == "all":
            every = 1
        try:
            memory = NodeMemory(os.open(settings.memory_path, os.O_RDWR | os.O_CLOEXEC))
            checkpoints = MemoryCheckpoints(
                memory, every, say, client.is_aborting, is_durable=settings.is_durable
            )
        except OSError as error:  # a security policy may hide the files of the agent
            if every:
                problem = f"the memory of the node cannot be opened: {error}"
                warn("no node memory", f"memory checkpoints are off, because {problem}")
    return Protected(
        page,
        note=say,
        derived_random=training.derived_random,
        memory_checkpoints=checkpoints,
        settings=None if client is None else settings,
        temporary_directory="" if client is None else client.handover.directory,
    )
