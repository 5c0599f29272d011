"""The warm server, which imports torch once, and forks the processes that the tests request.

Each request from `tests.support.warm` is one datagram with JSON, and carries the file descriptors
of the new process. The server answers with the pid, and later with the exit status. The new process
calls the requested function after `serve` has returned, so that its call stack is shallow.
"""

import atexit
import contextlib
import gc
import importlib
import inspect
import json
import linecache
import os
import resource
import select
import selectors
import signal
import socket
import struct
import sys
import tempfile
import threading
import weakref
from typing import Any, NamedTuple, NoReturn

from resilient.core.system_calls import pidfd_open
from resilient.ext.updates import version
from resilient_run.core.zygote import forkable
from resilient_run.core.zygote.hugepages import collapse_heap
from resilient_run.core.zygote.zygote import die_with_parent
from tests.support import reach
from tests.support.warm import MARK_LIMIT

PRELOADED_MODULES = (
    "torch.distributed.algorithms.ddp_comm_hooks",
    "torch.distributed.checkpoint",
    "torch.distributed.fsdp",
    "torch.distributed.pipelining",
    "torch.distributed.tensor.parallel",
    "torch.profiler._cupti_monitor",  # the first step of an optimizer imports it
    "torch.utils.serialization",
    "torchdata.stateful_dataloader",
    "sklearn.datasets",
    "transformers.trainer",
    "transformers.models.gpt2.modeling_gpt2",
    "torchtitan.train",
    "lightning",
)

ON_EACH_STACK = (
    *("resilient_run.commands.run", "resilient_run.core.zygote.bootstrap", "resilient.api.train"),
    *("torch._dynamo.eval_frame", "torch.cuda", "torch.mtia", "torch.xpu"),
)
"""`torch.manual_seed` formats its call stack, so each rank would read these large files."""


class Call(NamedTuple):
    """The function that a new process calls, as "module:function", and its arguments."""

    function: str
    arguments: list[Any]


def import_once() -> None:
    """Import the modules that agents, zygotes and most scripts need, so that jobs start fast."""
    os.environ["OPENBLAS_NUM_THREADS"] = "1"
    os.environ["JE_ARROW_MALLOC_CONF"] = "background_thread:false"
    os.environ["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"
    os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")
    gc.disable()  # imports create no garbage
    import torch.distributed.run  # noqa: F401

    import resilient_run.builtin.assembly
    import resilient_run.commands.run  # noqa: F401
    from resilient.core.imports import with_group_functions
    from resilient.core.torch_private.names import check_torch
    from resilient_run.core.zygote import zygote

    # This process collapses the heap once. A zygote would copy most of it again for a short job.
    zygote.collapse_heap = lambda: None
    for name in (*zygote.DEFAULT_PRELOAD, "resilient.api.program", *PRELOADED_MODULES):
        with contextlib.suppress(ImportError):  # some are optional
            importlib.import_module(name)
    with contextlib.suppress(ImportError):  # each process that saves a model would build this table
        from transformers.conversion_mapping import get_checkpoint_conversion_mapping

        get_checkpoint_conversion_mapping("gpt2")
    # Each process inherits the results of these searches. The last one is for torchrun.
    check_torch()
    with_group_functions.find()
    inspect.stack()
    inspect.modulesbyfile["<frozen runpy>"] = "runpy"  # or each call would search all modules again
    for name in ON_EACH_STACK:
        linecache.getlines(inspect.getfile(importlib.import_module(name)))

    del os.environ["OPENBLAS_NUM_THREADS"]
    forkable.close_nvml()
    forkable._num_users = 0  # a job must begin as in a new interpreter
    assert threading.active_count() == 1
    # Otherwise each child would unregister all operators of torch at its end.
    for finalizer in weakref.finalize._registry:
        finalizer.atexit = False
    gc.enable()
    prepare_to_fork()


def prepare_to_fork() -> None:
    """Make forks cheap by calling `gc.freeze()` and moving the heap to huge pages.

    Otherwise each child would copy a large page table, and every page that its garbage collector
    touches.
    """
    gc.collect()
    gc.freeze()
    collapse_heap()


def serve(listener: socket.socket) -> Call:
    """Serve requests until this process is killed. The call returns only in a new process."""
    # The repository is in the path of each job, which would otherwise read all tests.
    version.MAX_FOLDERS = 10
    server_pid = os.getpid()
    selector = selectors.DefaultSelector()
    selector.register(listener, selectors.EVENT_READ)
    processes: dict[int, tuple[int, socket.socket]] = {}  # the pid and the client, by pidfd
    while True:
        for key, _ in selector.select():
            if key.fileobj is listener:
                channel, _ = listener.accept()
                credentials = channel.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
                if struct.unpack("3i", credentials)[1] != os.getuid():
                    channel.close()  # reject other users; anyone can connect to an abstract socket
                    continue
                selector.register(channel, selectors.EVENT_READ)
                _answer(channel, {"ready": True})
                continue
            if key.fd in processes:
                selector.unregister(key.fd)
                pid, channel = processes.pop(key.fd)
                _, status, usage = os.wait4(pid, 0)
                os.close(key.fd)
                status, cost_s = os.waitstatus_to_exitcode(status), usage.ru_utime + usage.ru_stime
                _answer(channel, {"pid": pid, "status": status, "processor_s": cost_s})
                continue
            channel = key.fileobj  # type: ignore[assignment]
            try:
                data, fds, _, _ = socket.recv_fds(channel, 100_000, 4)
            except ConnectionResetError:  # the client has closed without reading all answers
                data, fds = b"", []
            if not data:
                selector.unregister(channel)
                channel.close()
                continue
            pid = os.fork()
            if pid == 0:
                die_with_parent(server_pid)  # no process may remain if pytest is killed
                for other in list(selector.get_map().values()):
                    os.close(other.fd)
                selector.close()
                return _set_up_child(json.loads(data), fds)
            for fd in fds:
                os.close(fd)
            pidfd = pidfd_open(pid)
            processes[pidfd] = pid, channel
            selector.register(pidfd, selectors.EVENT_READ)
            _answer(channel, {"pid": pid})


def _answer(channel: socket.socket, answer: dict[str, Any]) -> None:
    try:
        channel.send(json.dumps(answer).encode())
    except OSError:
        pass  # the client has disconnected


def _set_up_child(request: dict[str, Any], fds: list[int]) -> Call:
    """Set up the child, and return the function to call. For `fds`, see `WarmServer.fork`."""
    for number in (1, 2):
        fd = fds.pop(0)
        os.dup2(fd, number)
        os.close(fd)
    os.setsid()
    resource.setrlimit(MARK_LIMIT, (request["mark"], resource.RLIM_INFINITY))
    for name in [its for its in request["env"] if its.startswith("RLIMIT_")]:  # as `ulimit -S` does
        kind = getattr(resource, name)
        resource.setrlimit(kind, (int(request["env"][name]), resource.getrlimit(kind)[1]))
    if request["reach"]:
        reach.record_in(request["reach"])
    os.chdir(request["cwd"])
    os.environ.update(request["env"])
    tempfile.tempdir = None  # the import of torch has cached the server's temporary directory
    signal.signal(signal.SIGINT, signal.default_int_handler)
    return Call(request["function"], [*request["arguments"], *fds])


def exit_without_finalizing(code: int | None) -> NoReturn:
    """Exit like the interpreter, but do not finalize the modules.

    Finalizing torch takes more processor time than a short job.
    """
    threading._shutdown()  # waits for threads
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code or 0)


if __name__ == "__main__":
    die_with_parent(int(sys.argv[2]))
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    listener = socket.socket(fileno=int(sys.argv[1]))
    select.select([listener], [], [])  # do not import torch unless a test needs the server
    if reach.VARIABLE in os.environ:
        reach.watch_product()
    import_once()
    call = serve(listener)
    module, _, name = call.function.partition(":")
    exit_without_finalizing(getattr(importlib.import_module(module), name)(*call.arguments))
