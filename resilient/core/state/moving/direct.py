"""Lets a rank read tensors from the memory of another rank of its node, with one copy.

Gloo would copy them into a TCP connection and out of it again. Here, two ranks exchange three short
messages instead:

1. The sender gives the addresses of its tensors, and that of a random number.
2. The receiver says which tensors it has read with `process_vm_readv`. It reads none unless it
   finds that number, because the sender may be in another container.
3. The sender answers. This proves that it has kept its tensors until then, and was not aborted.

The caller sends the other tensors through gloo. These are all of them if the kernel refuses, as it
does with Yama's `ptrace_scope` or under some seccomp profiles.
"""

import ctypes
import os
import secrets
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from resilient.core import system_calls
from resilient.core.state.fingerprint import id_of
from resilient.core.state.watch import addresses_of
from resilient.core.torch_private import gloo

_CALL_BYTES, _CALL_RANGES = 1 << 29, 1024  # Linux takes less than 2 GiB, and that many ranges
_NUM_WORDS = 4  # before the addresses

type Range = tuple[int, int, int]
"""The address in this process, the address in the other one, and the number of bytes."""


def offer(tensors: Sequence[Tensor | None], peer: int, backend: Any) -> list[bool]:
    """Let a rank `take` these tensors of bytes, and return which of them it has read."""
    number = ctypes.c_int64(secrets.randbits(63))
    addresses = [0 if tensor is None else addresses_of([tensor])[0] for tensor in tensors]
    words = [_namespace(), os.getpid(), ctypes.addressof(number), number.value, *addresses]
    _pass(backend.send, torch.tensor(words, dtype=torch.int64, device="cpu"), peer)
    are_read = _pass(backend.recv, torch.zeros(len(tensors), dtype=torch.bool, device="cpu"), peer)
    _pass(backend.send, are_read[:1], peer)
    return are_read.tolist()


def take(tensors: Sequence[Tensor | None], peer: int, backend: Any) -> list[bool]:
    """Fill these tensors of bytes from the `offer` of a rank, and return which ones are filled."""
    words = torch.zeros(_NUM_WORDS + len(tensors), dtype=torch.int64, device="cpu")
    namespace, pid, address, number, *addresses = _pass(backend.recv, words, peer).tolist()
    ranges = {
        index: (tensor.data_ptr(), theirs, tensor.nbytes)
        for index, (tensor, theirs) in enumerate(zip(tensors, addresses, strict=True))
        if tensor is not None and theirs
    }
    try:
        if namespace != _namespace() or _number_at(pid, address) != number:
            ranges = {}
        for some in _calls_for(list(ranges.values())):
            system_calls.process_vm_readv(pid, some)
    except OSError:
        ranges = {}
    are_read = [index in ranges for index in range(len(tensors))]
    _pass(backend.send, torch.tensor(are_read, dtype=torch.bool, device="cpu"), peer)
    _pass(backend.recv, torch.zeros(1, dtype=torch.bool, device="cpu"), peer)
    return are_read


def _pass(start: Callable[..., Any], message: Tensor, peer: int) -> Tensor:
    gloo.wait_for_message(start([message], peer, 0))
    return message


def _namespace() -> int:
    """Return a number that the processes share for which a process id means the same."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_bytes()
        return id_of(boot + os.readlink(b"/proc/self/ns/pid"))
    except OSError:
        return secrets.randbits(63)


def _number_at(pid: int, address: int) -> int:
    number = ctypes.c_int64(-1)
    system_calls.process_vm_readv(pid, [(ctypes.addressof(number), address, ctypes.sizeof(number))])
    return number.value


def _calls_for(ranges: Sequence[Range]) -> Iterator[list[Range]]:
    """Cut and combine ranges into those of single system calls."""
    some: list[Range] = []
    total = 0
    for mine, theirs, size in ranges:
        for offset in range(0, size, _CALL_BYTES):
            some.append((mine + offset, theirs + offset, min(size - offset, _CALL_BYTES)))
            total += some[-1][2]
            if total >= _CALL_BYTES or len(some) == _CALL_RANGES:
                yield some
                some, total = [], 0
    if some:
        yield some
