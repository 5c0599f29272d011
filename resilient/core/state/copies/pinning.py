"""Pins shared memory, so that a GPU can copy to it while it computes.

The driver needs about 0.1 s for each GB (vllm issue 51080), and answers nobody on the node
meanwhile (TensorRT-LLM issue 17429). Linux 6.11 to 6.13 also refuse more than 2 GB in one call
(TensorRT-LLM pull request 17773). So memory is pinned in *pieces*. **No copy may cross the border
between two pieces,** because CUDA refuses it (LMCache pull request 2413).
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from math import prod

import torch

PIECE_BYTES = 256 << 20

Index = tuple[int | slice, ...]


class PinnedMemory:
    """A range of memory whose pieces can be pinned for all GPUs."""

    def __init__(self, address: int, num_bytes: int) -> None:
        self._address, self._num_bytes = address, num_bytes
        self._starts: set[int] = set()  # of the pinned pieces

    def pin(self, first: int, end: int) -> None:
        """Pin the pieces that have these bytes. Raise OSError if the driver refuses."""
        portable, runtime = 1, torch.cuda.cudart()
        for start in range(first - first % PIECE_BYTES, end, PIECE_BYTES):
            if start in self._starts:
                continue
            size = min(PIECE_BYTES, self._num_bytes - start)
            if error := int(runtime.cudaHostRegister(self._address + start, size, portable)):
                with suppress(RuntimeError):  # or the next kernel of the script reports the error
                    torch.ones(1, device="cuda")
                raise OSError(f"{end - first} bytes cannot be pinned (CUDA error {error})")
            self._starts.add(start)

    def unpin(self) -> None:
        """Undo all calls of `pin`. This waits for the device."""
        while self._starts:
            address = self._address + self._starts.pop()
            torch.cuda.check_error(torch.cuda.cudart().cudaHostUnregister(address))


def within_pieces(start: int, shape: Sequence[int], item_bytes: int) -> Iterator[Index]:
    """Divide a contiguous tensor into views that each lie in one piece, and yield their indexes.

    The indexes also fit a source with other strides, so no tensor is copied on its device.

    Args:
        start: the offset of the tensor in the pinned memory. It is a multiple of `item_bytes`.
    """
    if not shape or start % PIECE_BYTES + prod(shape) * item_bytes <= PIECE_BYTES:
        yield ()
        return
    row, row_bytes = 0, prod(shape[1:]) * item_bytes
    while row < shape[0]:
        offset = start + row * row_bytes
        if num_rows := (PIECE_BYTES - offset % PIECE_BYTES) // row_bytes:
            yield (slice(row, row + num_rows),)
        else:
            yield from ((row, *rest) for rest in within_pieces(offset, shape[1:], item_bytes))
        row += max(num_rows, 1)
