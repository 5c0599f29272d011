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


def pin(address: int, num_bytes: int) -> None:
    """Pin this memory for all GPUs. Raise OSError if the driver refuses. Nothing is pinned then."""
    portable = 1
    for start in range(0, num_bytes, PIECE_BYTES):
        size = min(PIECE_BYTES, num_bytes - start)
        if error := int(torch.cuda.cudart().cudaHostRegister(address + start, size, portable)):
            with suppress(RuntimeError):  # or the next kernel of the script reports the error
                torch.ones(1, device="cuda")
            unpin(address, start)
            raise OSError(f"{num_bytes} bytes cannot be pinned (CUDA error {error})")


def unpin(address: int, num_bytes: int) -> None:
    """Undo `pin`. This waits for the device."""
    for start in range(0, num_bytes, PIECE_BYTES):
        torch.cuda.check_error(torch.cuda.cudart().cudaHostUnregister(address + start))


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
