"""Runs a function on several forked ranks with a gloo group, and returns their results."""

import ctypes
import faulthandler
import os
import pickle
import selectors
import signal
import sys
import time
import traceback
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch._dynamo  # optimizers import this module, so import it once for all ranks
import torch.distributed as dist

from tests.support.clock import SAMPLE_S, Deadline

_PR_SET_PDEATHSIG = 1

# The ranks are forked from this process, so autograd must not start threads here. Its first
# backward pass starts one thread for each GPU. After DTensor has been used, a CUDA build reports
# one GPU even if there is none. So run the first backward pass now, unless there is a real GPU.
torch.set_num_threads(1)
if not torch.cuda.is_available():
    torch.ones(1, requires_grad=True).backward()


def run_ranks(
    directory: Path, world_size: int, fn: Callable[..., Any], *args: Any, timeout_s: float = 60.0
) -> list[Any]:
    """Call `fn(rank, *args)` on each rank of a new default process group, and return the results.

    The result of a killed rank is its negative signal number.

    Raises:
        AssertionError: a rank has raised an exception or has timed out.
    """
    store_path = directory / f"store-{time.monotonic_ns()}"
    pipes, pids = {}, []
    try:
        for rank in range(world_size):
            read_fd, write_fd = os.pipe()
            pid = os.fork()
            if pid == 0:
                # The kernel kills the rank when the pytest process exits.
                ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
                os.close(read_fd)
                faulthandler.enable(2)  # print the stacks when `_collect` sends SIGABRT
                _run_rank(rank, world_size, store_path, write_fd, fn, args)
            os.close(write_fd)
            pids.append(pid)
            pipes[read_fd] = rank
        outputs, timed_out = _collect(pids, pipes, timeout_s)
    except BaseException:  # for example, pytest's timeout or Ctrl-C
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
        raise
    finally:
        statuses = [os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in pids]
        store_path.unlink(missing_ok=True)
    results, errors = [], []
    for rank, status in enumerate(statuses):
        if not outputs[rank]:
            results.append(status)
            continue
        ok, value = pickle.loads(outputs[rank])
        results.append(value)
        if not ok:
            errors.append(f"rank {rank} raised:\n{value}")
    # The error of the first rank may only be that another one has closed its connection.
    assert not errors, "\n".join(errors)
    assert not timed_out, f"ranks {timed_out} did not end within {timeout_s} s"
    return results


def _collect(
    pids: list[int], pipes: dict[int, int], timeout_s: float
) -> tuple[list[bytes], list[int]]:
    """Return the output of each rank, and the ranks that were killed after the timeout."""
    outputs = [b""] * len(pids)
    timed_out: list[int] = []
    is_aborted = False
    deadline = Deadline(timeout_s)
    with selectors.DefaultSelector() as selector:
        for read_fd in pipes:
            selector.register(read_fd, selectors.EVENT_READ)
        while pipes:
            events = selector.select(SAMPLE_S)
            if deadline.has_passed() and not events:
                timed_out = sorted(pipes.values())
                for rank in timed_out:
                    # SIGABRT makes the rank print its stacks, which show why it hangs.
                    os.kill(pids[rank], signal.SIGKILL if is_aborted else signal.SIGABRT)
                is_aborted = True
                deadline = Deadline(5)
            for key, _ in events:
                data = os.read(key.fd, 1 << 20)
                outputs[pipes[key.fd]] += data
                if not data:
                    selector.unregister(key.fd)
                    os.close(key.fd)
                    del pipes[key.fd]
    return outputs, timed_out


def _run_rank(
    rank: int, world_size: int, store_path: Path, write_fd: int, fn: Callable[..., Any], args: Any
) -> None:
    try:
        store = dist.FileStore(str(store_path), world_size)
        timeout = timedelta(days=1)  # gloo has only the wall clock, so `_collect` keeps the limit
        dist.init_process_group(
            "gloo", store=store, rank=rank, world_size=world_size, timeout=timeout
        )
        # Wait until all ranks have connected. If one exited earlier, gloo would fail on the others.
        store.set(f"connected/{rank}", "")
        store.wait([f"connected/{other}" for other in range(world_size)], timeout)
        answer: tuple[bool, Any] = (True, fn(rank, *args))
    except BaseException:
        answer = (False, traceback.format_exc())
    try:
        data = pickle.dumps(answer)
        while data:
            data = data[os.write(write_fd, data) :]
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit(0)
