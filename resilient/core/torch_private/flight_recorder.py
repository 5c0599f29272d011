"""Reads the flight recorder, in which torch notes the newest collectives of this process.

The recorder of NCCL asks the CUDA driver for the state of each collective, and the driver may hang.
If the calling thread held the GIL during such a hang, the rank could no longer leave its
generation. So this module does not call the recorder from Python. Instead, it briefly starts the
debug server of torch, whose threads do not need the GIL. It queries this server through a Unix
socket in a private directory.
"""

import http.client
import json
import os
import socket
import tempfile
from contextlib import ExitStack, closing
from typing import Any

import torch

_HANDLERS = ("dump_nccl_trace_json", "fr_trace_json?backend=nccl2", "fr_trace_json")
"""The recorders of the old back end of NCCL, of the new one, and of gloo. Before torch 2.15, the
new back end records nothing, and the second request gets the answer of the third one."""


def unfinished_collective(since_unix_ns: int) -> str:
    """Return the name of the oldest collective that has not ended, such as "all_reduce", or "".

    The call may block for ever.

    Args:
        since_unix_ns: ignore older collectives, because an aborted one may never end.
    """
    c10d: Any = torch._C._distributed_c10d
    with ExitStack() as stack:
        fd = os.open(stack.enter_context(tempfile.TemporaryDirectory()), os.O_PATH)
        stack.callback(os.close, fd)
        path = f"/proc/self/fd/{fd}/socket"  # the path of a socket has at most 107 bytes
        stack.callback(c10d._WorkerServer(path).shutdown)
        unfinished = [
            (entry["time_created_ns"], entry["profiling_name"])
            for handler in _HANDLERS
            if "nccl" not in handler or torch.distributed.is_nccl_available()
            for entry in _entries(path, handler)
            if not entry["retired"] and entry["state"] != "completed"
        ]
    _, name = min((pair for pair in unfinished if pair[0] >= since_unix_ns), default=(0, ""))
    return str(name).partition(":")[2].lstrip("_")


def _entries(path: str, handler: str) -> Any:
    """Return the records of one recorder."""
    with closing(http.client.HTTPConnection("localhost")) as client:
        client.sock = socket.socket(socket.AF_UNIX)
        client.sock.settimeout(None)  # after a timeout, `shutdown` would wait with the GIL
        client.sock.connect(path)
        client.request("POST", f"/handler/{handler}", headers={"Connection": "close"})
        with client.getresponse() as answer:
            body = answer.read()
    if answer.status != http.HTTPStatus.OK:
        raise RuntimeError(f"torch answers {answer.status} to {handler}")
    return json.loads(body).get("entries", [])
