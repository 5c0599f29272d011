"""Takes checkpoints for tests of the state, which have neither a loop nor an agent. Also runs the
writer process in a thread, makes parts, and lists the checkpoints on disk."""

import os
import socket
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from torch import Tensor

from resilient.core.protocol.node_memory.images import NodeMemory
from resilient.core.protocol.startup import WorkerSettings
from resilient.core.protocol.storage import CheckpointOptions, StorageSettings
from resilient.core.state.copies.memory_checkpoint import MemoryCheckpoints
from resilient.core.state.disk.checkpoint_catalog import checkpoints_in
from resilient.core.state.disk.checkpoint_reader import problem_of
from resilient.core.state.manifest import Component, Manifest, Metadata, Placement, entry_of
from resilient.core.state.parts import Part, as_part
from resilient.core.state.protect import Protected
from resilient.core.state.snapshot import StateSnapshot
from resilient.core.state.training.disk import DiskSaver
from resilient_run.core.helpers.writer_process import SlotWriter
from tests.support.waiting import wait_until


def part_of(
    step: int, tensors: Mapping[str, Tensor], shard: int = 0, num_shards: int = 1, **objects: Any
) -> Part:
    """Return a part with these tensors or DTensors as its parameters."""
    entries = {name: entry_of(name, its, "parameters") for name, its in tensors.items()}
    snapshot = StateSnapshot(step, Metadata(objects), dict(tensors), entries=entries)
    components = (Component(num_shards=num_shards),)
    placement = Placement(components=components, shard=shard, is_leading=not shard)
    return as_part(snapshot, Manifest(placement=placement))


def read_checkpoint(protected: Protected) -> None:
    """Do what `Checkpoints.take` does before its vote, except for the comparison of the ranks."""
    protected.read_state()
    protected.live.store_record()
    protected.memory.copy(is_wanted=False)


def checkpoint_step(protected: Protected, step: int) -> None:
    """Count a step, and give it a confirmed checkpoint."""
    protected.count_step(step)
    if protected.memory_checkpoints is not None:
        protected.memory_checkpoints.end_watch()  # its thread would outlive the test
    read_checkpoint(protected)
    protected.confirm()


def checkpoint_section(protected: Protected) -> None:
    """Take the checkpoint of the newest step again, as the end of a section does."""
    protected.live.num_sections += 1
    read_checkpoint(protected)
    protected.confirm()


def persist(protected: Protected, directory: str | Path, **options: Any) -> None:
    """Write this rank's share of the newest checkpoint to disk."""
    saver = disk_of(protected, directory)
    saver.persist(**options)
    saver.complete()


def disk_of(protected: Protected, directory: str | Path) -> DiskSaver:
    """Let a state have its checkpoints in this directory from now on, and return their saver."""
    protected.context.checkpoint_directory = str(directory)
    if protected.disk is None:
        parts = protected.context, protected.live, protected.memory, protected.sources
        protected.disk = DiskSaver(*parts)
    return protected.disk


def with_disk(directory: str | Path | None, **options: Any) -> Protected:
    """Return a new state with this checkpoint directory, if there is one."""
    checkpoints = CheckpointOptions(str(directory), 0) if directory else None
    return Protected(
        settings=StorageSettings(checkpoints=checkpoints).into(WorkerSettings()), **options
    )


def used_mib(memory: NodeMemory) -> int:
    """Return the memory that the kernel has given to the files of a store."""
    files = memory.fd, *{path for _, path in memory._paths.values()}
    return sum(os.stat(its).st_blocks for its in files) >> 11


def step_dir(directory: str | Path, step: int) -> Path:
    """Return the path of a checkpoint on an ordinary disk."""
    return Path(directory, f"step-{step:08d}")


class Found(NamedTuple):
    step: int
    path: Path
    problem: str


def scan(directory: str | Path) -> list[Found]:
    """Return the checkpoints in a directory, newest first. This reads every byte of them."""
    folders = checkpoints_in(directory)
    return [Found(step, Path(place.location), problem_of(place)) for step, place in folders]


@contextmanager
def writer_of(
    memory: NodeMemory, note: Callable[[str], None] = print
) -> Iterator[MemoryCheckpoints]:
    """Yield the memory checkpoints for a rank. At the end, wait until all slots are written."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    checkpoints = MemoryCheckpoints(memory, 0, note)
    thread = threading.Thread(target=SlotWriter(theirs, memory).run, daemon=True)
    memory.heartbeat()
    thread.start()
    with ours, theirs:
        try:
            yield checkpoints
            checkpoints.copier.join()
        finally:
            ours.shutdown(socket.SHUT_WR)
            wait_until(lambda: not thread.is_alive(), "the writer ends", timeout_s=60)
        theirs.shutdown(socket.SHUT_WR)
        while line := ours.recv(4096):
            note(line.decode())


def steps_in_memory(checkpoints: MemoryCheckpoints) -> list[int]:
    return [label.step for label in checkpoints.memory.labels()]
