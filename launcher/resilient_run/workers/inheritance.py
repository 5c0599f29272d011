"""Holds the resources that a node keeps from one training to the next; see ext/trainings/sequence.py."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import dataclass, field

from resilient.ext.updates.shelf import Shelf
from resilient_run.ext.arena.gpu_keeper import GpuKeeper
from resilient_run.ext.inject.injected_faults import InjectedFaults
from resilient_run.ext.services.supervisor import ServiceDesk
from resilient_run.workers.process import WorkerProcess, ZygoteChannel


@dataclass
class Inheritance:
    """The resources of a node that outlast a job. Each job creates all other resources again.

    Attributes:
        is_first: no job of this agent has ended yet.
        is_warm: the zygote has told an earlier job that it can fork workers.
        processes: the workers that wait for the next training.
        shelf, code: the code versions, and the digest of the one that has run last.
        keeper, has_probed: the result of the probe of `--arena`, and whether it has run.
        signals: the signals that have arrived between two jobs.
        files: closes the logs. A worker writes to the logs of the job that has started it.
        stores: closes the store of the process groups that the workers keep.
    """

    zygote: ZygoteChannel
    injected: InjectedFaults
    desk: ServiceDesk
    is_first: bool = True
    is_warm: bool = False
    processes: list[WorkerProcess] = field(default_factory=list)
    shelf: Shelf | None = None
    code: str = ""
    keeper: GpuKeeper | None = None
    has_probed: bool = False
    signals: list[int] = field(default_factory=list)
    files: ExitStack = field(default_factory=ExitStack)
    stores: ExitStack = field(default_factory=ExitStack)
