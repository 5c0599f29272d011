"""Holds what a worker process keeps from its start to its end, through all trainings."""

import os
from dataclasses import dataclass, field

import torch

from resilient.core.process.agent_client import AgentClient
from resilient.core.process.watcher import Watcher
from resilient.core.protocol import startup


@dataclass
class Process:
    """A process that an agent has started.

    Attributes:
        is_ready: the agent counts the process as ready, because its preamble has waited for a rank.
        watcher: None until the first training.
        device: the device that the process has chosen.
        has_finished: the job of this process has ended, so the agent gives no further orders.
        has_left: the script has left the runtime within its call, and goes on unmodified.
    """

    client: AgentClient
    pid: int = field(default_factory=os.getpid)
    is_ready: bool = False
    watcher: Watcher | None = None
    device: torch.device | None = None
    has_finished: bool = False
    has_left: bool = False


_process: Process | None = None


def connect() -> Process | None:
    """Return this process, connected to its agent, or None if it has no agent."""
    global _process
    if (client := AgentClient.from_environment()) is not None:
        _process = Process(client)
    return _process


def is_before_training() -> bool:
    """Return whether this is a worker that has not called a train function yet."""
    return startup.HANDOVER in os.environ or (_process is not None and _process.is_ready)
