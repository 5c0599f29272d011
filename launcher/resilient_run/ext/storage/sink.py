"""Writes the slots that the ranks submit to the checkpoint directory, in the writer process."""

from collections.abc import Callable

from resilient.core.protocol.node_memory.images import NodeMemory
from resilient.core.state.copies.slot_writer import SlotContent
from resilient.core.state.disk import checkpoint_writer
from resilient.core.state.disk.checkpoint_files import DiskRequest
from resilient.core.state.encoding import decode


class DirectorySink:
    """The `SlotSink` for `--checkpoint-dir`."""

    def __init__(self, memory: NodeMemory) -> None:
        self._memory = memory
        self._published: DiskRequest | None = None  # of the last checkpoint

    def write(self, content: SlotContent, is_stale: Callable[[], bool]) -> str:
        assert content.request is not None
        request = decode(content.request, DiskRequest)

        def published(step: int) -> None:
            self._published = request
            self._memory.set_durable_step(step)

        return checkpoint_writer.try_write(request, content.part, published, is_stale) or ""

    def close(self) -> None:
        """Remove the files that ranks have written after the last pruning."""
        if request := self._published:
            checkpoint_writer.prune(request)
