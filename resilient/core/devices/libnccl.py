"""Functions of NCCL's public C interface, which torch's new back end does not pass on.

See https://docs.nvidia.com/deeplearning/nccl/user-guide/docs/api/comms.html.
"""

from __future__ import annotations

import ctypes
import functools
import os
import time
from contextlib import suppress
from typing import Any

_IN_PROGRESS = 7  # ncclInProgress


def can_revoke(backend: Any) -> bool:
    """Return whether `revoke` works. It needs torch 2.15, and an NCCL that is a shared library."""
    return hasattr(type(backend), "comm_ptr") and _library() is not None


def revoke(backend: Any) -> None:
    """End the kernels and the blocked calls of a communicator, and let further operations fail.

    This closes its connections, but does not free the communicator itself. So an abort must follow,
    also if NCCL has refused this call.
    """
    library, pointer = _library(), ctypes.c_void_p(backend.comm_ptr)
    state = ctypes.c_int(library.ncclCommRevoke(pointer, 0))
    while state.value == _IN_PROGRESS:  # the script has asked for a non-blocking communicator
        time.sleep(0.001)
        if library.ncclCommGetAsyncError(pointer, ctypes.byref(state)):
            break


def last_error() -> str:
    """Return the text of NCCL's newest error in this process, or "" if NCCL cannot be asked."""
    library = _library()
    return "" if library is None else str(library.ncclGetLastError(None), errors="replace")


@functools.cache
def _library() -> Any:
    """Return the NCCL that torch calls, or None. A global one hides the one that torch brings."""
    for name in (None, "libnccl.so.2"):
        with suppress(OSError):
            if hasattr(library := ctypes.CDLL(name, os.RTLD_NOLOAD), "ncclCommRevoke"):
                library.ncclGetLastError.restype = ctypes.c_char_p
                return library
    return None
