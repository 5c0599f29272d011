"""Records fingerprints of the state at some steps, so that two runs can be compared bit by bit.

A fingerprint depends only on the type, the shape and the bits of a value, and not on the device,
the strides or the rank. So two runs are equal if all of their fingerprints are, whatever their
world sizes. `resilient verify` compares the recorded files (report/verify.py).

The ranks of a running job compare their tensors with `checksums_of`, which is much faster.
"""

from __future__ import annotations

import ctypes
import hashlib
import json
import os
import time
from array import array
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from resilient.state.encoding import dtype_name, encode
from resilient.state.snapshot import RANK, SECTIONS, StateSnapshot, Tensors, local_of

VERSION = 1
DIGEST_BYTES = 8

NUM_SUMS = 251
"""The number of sums in the checksum of a tensor. It is a prime, because memory faults often repeat
at a distance that is a power of two."""


def checksums_of(tensors: Tensors) -> dict[str, int]:
    """Return a checksum of each tensor. The device of the tensor does most of the work.

    The 64-bit words of a tensor are read as a matrix, and each column is added up. So two changes
    can cancel each other only if they are in the same column.
    """
    by_device: dict[torch.device, dict[str, Tensor]] = {}
    for name, tensor in tensors.items():
        data = local_of(tensor).to_dense().contiguous().view(-1)
        # A tensor with one element can have any stride, but `view(dtype)` needs a stride of 1.
        data = data.as_strided(data.shape, (1,)).view(torch.uint8)
        if data.numel() % 8 or data.storage_offset() % 8:
            data = torch.cat([data, data.new_zeros(-data.numel() % 8)])
        words = data.view(torch.int64)
        num_rows, num_left = divmod(len(words), NUM_SUMS)
        sums = words[num_left:].view(num_rows, NUM_SUMS).sum(0)
        sums[:num_left] += words[:num_left]
        by_device.setdefault(data.device, {})[name] = sums
    found: dict[str, int] = {}
    for by_name in by_device.values():  # wait for each device only once
        for name, row in zip(by_name, torch.stack(list(by_name.values())).tolist(), strict=True):
            found[name] = digest_of(array("q", row).tobytes())
    return found


def digest_of(data: bytes) -> int:
    """Return a hash of the bytes that fits into a signed 64-bit integer."""
    return int.from_bytes(hashlib.blake2b(data, digest_size=8).digest(), "little", signed=True)


def of_tensor(tensor: Tensor) -> str:
    """Return the BLAKE2b hash of the dtype, the shape and the bytes of a tensor, in 16 hexadecimal
    digits.

    Two different values have the same hash with a probability of 2**-64. For a DTensor, the part of
    this rank is hashed.
    """
    local = local_of(tensor).resolve_conj().resolve_neg().cpu().contiguous()
    name = f"{dtype_name(local.dtype)} {list(local.shape)}\n"
    digest = hashlib.blake2b(name.encode(), digest_size=DIGEST_BYTES)
    if local.nbytes:
        digest.update((ctypes.c_char * local.nbytes).from_address(local.data_ptr()))
    return digest.hexdigest()


def of_snapshot(snapshot: StateSnapshot) -> dict[str, str]:
    """Return the fingerprint of each tensor, and one of everything else in each protected object.

    The small state of the rank is left out, because each rank has its own. So is the first world
    size, because runs on other numbers of ranks are compared, too.
    """
    found = {}
    for section in SECTIONS:
        for name, tensor in snapshot.section(section).items():
            found[name] = of_tensor(tensor)
    for name, node in snapshot.tree.items():
        if name in (RANK, "job.first_call") or node is None:
            continue
        digest = hashlib.blake2b(encode(node), digest_size=DIGEST_BYTES)
        found[f"{name} (all but tensors)"] = digest.hexdigest()
    return found


class Recorder:
    """Appends the fingerprints of one process to its own file in a directory.

    Each line of the file is a JSON object. Before the first step of a generation, and when the
    names change, there is a line {"version", "rank", "world_size", "generation", "names"}. Each
    step has a line {"step", "values"}, with the values in the order of the names. All lines of a
    step are written in one call. So if the process is killed, at most the last line is incomplete.
    """

    def __init__(self, directory: str, every: int, note: Callable[[str], None]) -> None:
        """Create the recorder. The file is created at the first step.

        Args:
            every: a step is recorded if it is a multiple of this number. 0: no step is recorded.
            note: is called with a line for the user if the recording ends because of an error.
        """
        self._directory, self._every, self._note = directory, every, note
        self._fd = -1
        self._heading: dict[str, Any] = {}

    def is_due(self, step: int) -> bool:
        """Return whether this step must be recorded."""
        return self._every > 0 and step % self._every == 0

    def record(
        self,
        snapshot: StateSnapshot,
        *,
        rank: int,
        world_size: int,
        generation: int,
        prefix: str = "",
    ) -> None:
        """Write the fingerprints of a step. If the storage fails, the recording ends, but not the
        training.

        Args:
            prefix: is put before each name, to distinguish the shards of a state.
        """
        values = {f"{prefix}{name}": value for name, value in of_snapshot(snapshot).items()}
        heading = {
            "version": VERSION,
            "rank": rank,
            "world_size": world_size,
            "generation": generation,
            "names": list(values),
        }
        lines = [{"step": snapshot.step, "values": list(values.values())}]
        if heading != self._heading:
            lines.insert(0, heading)
        data = "".join(json.dumps(line, separators=(",", ":")) + "\n" for line in lines).encode()
        try:
            if self._fd < 0:
                os.makedirs(self._directory, exist_ok=True)
                # A new process may have the number of a dead one, whose last line is incomplete.
                name = f"{os.getpid()}-{time.time_ns()}.jsonl"
                path = os.path.join(self._directory, name)
                self._fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC)
            written = os.write(self._fd, data)
            if written != len(data):
                raise OSError(0, f"only {written} of {len(data)} bytes were written")
        except OSError as error:
            self._every = 0
            self._note(f"fingerprints are not recorded any more: {error.strerror or error}")
        self._heading = heading
