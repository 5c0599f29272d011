"""Functions of NCCL's public C interface, which torch does not pass on.

See https://docs.nvidia.com/deeplearning/nccl/user-guide/docs/api/comms.html.
"""

import ctypes
import functools
import os
import time
from contextlib import suppress
from typing import Any

from resilient.core.torch_private.process_groups import communicator_of

_IN_PROGRESS = 7  # ncclInProgress


def can_revoke(backend: Any) -> bool:
    """Return whether `revoke` works. It needs torch 2.15, and an NCCL that is a shared library."""
    return hasattr(type(backend), "comm_ptr") and library() is not None


def address_of(backend: Any) -> int:
    """Return the address of the communicator, with either back end. 0: it has none on the current
    device, or this one cannot be revoked."""
    return communicator_of(backend) if library() is not None else 0


def revoke(backend: Any) -> None:
    """End the kernels and the blocked calls of a communicator, and let further operations fail.

    This closes its connections, but does not free the communicator itself. So an abort must follow,
    also if NCCL has refused this call.
    """
    nccl, pointer = library(), ctypes.c_void_p(backend.comm_ptr)
    state = ctypes.c_int(nccl.ncclCommRevoke(pointer, 0))
    while state.value == _IN_PROGRESS:  # the script has asked for a non-blocking communicator
        time.sleep(0.001)
        if nccl.ncclCommGetAsyncError(pointer, ctypes.byref(state)):
            break


def last_error() -> str:
    """Return the text of NCCL's newest error in this process, or "" if NCCL cannot be asked."""
    nccl = library()
    return "" if nccl is None else str(nccl.ncclGetLastError(None), errors="replace")


@functools.cache
def library() -> Any:
    """Return the NCCL that torch calls, or None. A global one hides the one that torch brings."""
    for name in (None, "libnccl.so.2"):
        with suppress(OSError):
            if hasattr(nccl := ctypes.CDLL(name, os.RTLD_NOLOAD), "ncclCommRevoke"):
                nccl.ncclGetLastError.restype = ctypes.c_char_p
                return nccl
    return None
