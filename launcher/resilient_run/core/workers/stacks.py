"""Reads the stacks of the workers to find out where each rank is when the job hangs.

A signal handler in C writes the stacks, so it does not matter which thread holds the GIL. Most of a
stack is code of torch and of this package. People want to know the innermost line of their script,
and whether the rank waits for other ranks there.

A stack does not show every wait. With NCCL, a rank waits at the first line that needs a result of
the GPU. So the agent also reads torch's flight recorder on each rank that does not seem to wait.
"""

import asyncio
import os
import re
import time
from collections.abc import Iterable
from contextlib import suppress

import torch
from msgspec.structs import replace

import resilient_run
from resilient.core import imports
from resilient.core.protocol import wire
from resilient.core.protocol.model import RankStack
from resilient_run.core.decisions.cluster.parts import NodePlan
from resilient_run.core.workers import diagnostics
from resilient_run.core.workers.process import WorkerProcess
from resilient_run.core.zygote.bootstrap import STACKS_SIGNAL

DUMP_TIMEOUT_S = 1.0
TORCH_DIRECTORY = os.path.dirname(os.path.abspath(torch.__file__)) + os.sep
OWN_DIRECTORY = imports.OWN_DIRECTORY

_FRAME = re.compile(r'^  File "(.*)", line (\d+|\?\?\?) in (.*)$', re.MULTILINE)
_THREAD = re.compile(r"^(?=Thread 0x|Current thread 0x)", re.MULTILINE)
_WAITS = (
    os.path.join(TORCH_DIRECTORY, "distributed") + os.sep,
    os.path.join(TORCH_DIRECTORY, "nn", "parallel") + os.sep,
    os.path.join(OWN_DIRECTORY, "core/devices/groups.py"),
    os.path.join(OWN_DIRECTORY, "core/devices/nccl.py"),
    os.path.join(OWN_DIRECTORY, "core/devices/nccl_hooks.py"),
    os.path.join(OWN_DIRECTORY, "core/loop/votes.py"),
    os.path.join(OWN_DIRECTORY, "core/process/agent_client.py"),
    os.path.join(OWN_DIRECTORY, "core/state/moving/transfer.py"),
    os.path.join(OWN_DIRECTORY, "core/torch_private/gloo.py"),
    os.path.join(OWN_DIRECTORY, "core/torch_private/waits.py"),
)
"""Code in which a rank waits for other ranks."""

_DATA_DIRECTORY = os.path.join(TORCH_DIRECTORY, "utils", "data") + os.sep
_DATA_LOADER = "the data loader"
_LAUNCHER_DIRECTORY = os.path.dirname(os.path.abspath(resilient_run.__file__)) + os.sep
_NEXT_ORDER = "next_order"  # of process/agent_client.py: the train function has returned
_WRAPPERS = ("wrapper", "inner", "decorate_context", "<lambda>")


async def read(
    workers: Iterable[WorkerProcess], plan: NodePlan, recorder_timeout_s: float
) -> tuple[RankStack, ...]:
    """Have the workers write their stacks, and return where each rank of the plan is.

    It takes some milliseconds. A process that does not answer takes DUMP_TIMEOUT_S, and so does
    each of its data workers. The stacks stay in the log directory.

    Args:
        recorder_timeout_s: how long to wait for the flight recorders. A rank that hangs with the
            GIL never answers.
    """
    asked = [process for process in workers if process.observed]
    now_ns, readings = time.monotonic_ns(), [process.page.read() for process in asked]
    # A process may end during the wait, and its page is closed then.
    in_data = {process.worker for process in asked if process.page.sight().waits_for_data}
    sizes = {process.logs.stacks: size(process.logs.stacks) for process in asked}
    await _ask_for_stacks(asked, sizes)
    found = []
    unclear = {}
    for process, reading in zip(asked, readings, strict=True):
        rank = plan.rank_of(process.worker)
        if rank is None:
            continue
        stack = parse(_text_after(process.logs.stacks, sizes[process.logs.stacks]), rank)
        if stack is None:
            state = diagnostics.describe_state(process.pid) or "hanging at an unknown place"
            stack = RankStack(rank, state=state)
        if process.worker in in_data and diagnostics.has_stopped_child(process.pid):
            stack = RankStack(rank, state="waiting for a data worker that is stopped (SIGSTOP)")
        elif stack.function == _DATA_LOADER:
            stack = await _in_data_process(process, rank) or stack
        elif process.ready and not stack.waits and not stack.state:
            unclear[rank] = process
        stall_s = round((now_ns - reading.progress_ns) / 1e9, 3)
        found.append(replace(stack, stall_s=stall_s))
    names = await _unfinished_collectives(unclear, recorder_timeout_s)
    return tuple(
        replace(stack, function=names[stack.rank], waits=True) if stack.rank in names else stack
        for stack in found
    )


async def _ask_for_stacks(processes: list[WorkerProcess], sizes: dict[str, int]) -> None:
    """Signal the processes, and wait until their files have grown beyond these sizes."""
    # A process that is stopped does not answer, and one that is just starting would be killed.
    answering = [
        process
        for process in processes
        if not diagnostics.is_stopped(process.pid) and _handles_signal(process.pid)
    ]
    for process in answering:
        process.kill(STACKS_SIGNAL)
    await _wait_written({p.logs.stacks: sizes[p.logs.stacks] for p in answering})


async def _unfinished_collectives(
    processes: dict[int, WorkerProcess], timeout_s: float
) -> dict[int, str]:
    """Return the name of the unfinished collective of each rank that has one."""
    for process in processes.values():
        process.collective = None
        process.send(wire.FindCollective())
    deadline_s = time.monotonic() + timeout_s
    while time.monotonic() < deadline_s and any(p.collective is None for p in processes.values()):
        await asyncio.sleep(0.01)
    return {rank: process.collective for rank, process in processes.items() if process.collective}


async def _in_data_process(process: WorkerProcess, rank: int) -> RankStack | None:
    """Return where a process of the data loader is that runs code of the user, or None.

    These processes have the signal handler and the file of their rank. They write in turn.
    """
    path = process.logs.stacks
    for pid in diagnostics.descendants(process.pid):
        if diagnostics.describe_state(pid) or not _handles_signal(pid):
            continue
        was = size(path)
        with suppress(OSError):  # it may just have ended
            os.kill(pid, STACKS_SIGNAL)
        await _wait_written({path: was})
        stack = parse(_text_after(path, was), rank)
        if stack is not None and stack.function != _DATA_LOADER:
            return stack
    return None


def _handles_signal(pid: int | None) -> bool:
    """Return whether the process has a handler for the signal, which would end it otherwise."""
    mask = re.search(r"^SigCgt:\s*(\w+)", _text_after(f"/proc/{pid}/status", 0), re.MULTILINE)
    return mask is not None and bool(int(mask[1], 16) >> (STACKS_SIGNAL - 1) & 1)


def parse(text: str, rank: int) -> RankStack | None:
    """Return where the main thread is, according to the output of faulthandler.

    None: the output has no stack.
    """
    frames = _frames_of_script(text)
    if not frames:
        return None
    user = next((i for i, frame in enumerate(frames) if _is_users(frame[0])), None)
    if user is None:  # the whole script is an installed module
        user = next((i for i, frame in enumerate(frames) if "-packages" in frame[0]), 0)
    file, line, function = frames[user]
    called = frames[:user]
    if called and called[0][2] == _NEXT_ORDER:
        return RankStack(rank, place="the end of the train function", waits=True)
    # Without `resilient.train`, DistributedDataParallel waits for gradients in C++, in the backward
    # pass. With it, the wait is in one of the files above.
    has_job = any(path.startswith(OWN_DIRECTORY) for path, _, _ in frames)
    is_in_backward = any(name == "_engine_run_backward" for _, _, name in called)
    waits = (is_in_backward and not has_job) or any(path.startswith(_WAITS) for path, *_ in called)
    if waits:
        function = _name_of_call(called)
    elif any(path.startswith(_DATA_DIRECTORY) for path, _, _ in called):
        function = _DATA_LOADER  # it waits for one of its processes
    elif function == "<module>":
        function = ""
    return RankStack(rank, function, f"{os.path.basename(file)}:{line}", waits)


def _frames_of_script(text: str) -> list[tuple[str, str, str]]:
    """Return the file, line and function of each frame of the main thread, innermost first."""
    # The kernel gives a signal to the main thread, unless this thread blocks it.
    threads = _THREAD.split(text)
    main = next((thread for thread in threads if thread.startswith("Current")), threads[-1])
    frames = []
    for file, line, function in _FRAME.findall(main):
        if file.startswith(_LAUNCHER_DIRECTORY):
            break  # what follows has started the script
        frames.append((file, line, function))
    return frames


def place_of_crash(path: str) -> str:
    """Return the line of the user's code that the main thread ran when its process crashed.

    Args:
        path: of the file with the stacks.

    Returns:
        "file:line in function", or "" if the process has not crashed or no line is known.
    """
    _, is_crash, text = _text_after(path, 0).rpartition("Fatal Python error: ")
    # Another thread may have crashed, such as one of gloo. It has no stack in Python.
    threads = "".join(thread for thread in _THREAD.split(text) if _FRAME.search(thread))
    stack = parse(threads, 0) if is_crash else None
    if stack is None or not stack.place:
        return ""
    return f"{stack.place}{f' in {stack.function}' if stack.function else ''}"


def _is_users(path: str) -> bool:
    return not (path.startswith(("<frozen", TORCH_DIRECTORY)) or imports.is_library(path))


def _name_of_call(called: list[tuple[str, str, str]]) -> str:
    """Return the function of torch that the script has called, such as "all_reduce", or ""."""
    for path, _, name in reversed(called):
        if not (name in _WRAPPERS or name.startswith("_") or path.startswith(OWN_DIRECTORY)):
            return name
    return ""


async def _wait_written(sizes: dict[str, int]) -> None:
    """Wait until these files have grown and grow no more, for DUMP_TIMEOUT_S at most."""
    deadline_s = time.monotonic() + DUMP_TIMEOUT_S
    while sizes and time.monotonic() < deadline_s:
        await asyncio.sleep(0.01)
        now = {path: size(path) for path in sizes}
        await asyncio.sleep(0.01)
        sizes = {path: was for path, was in sizes.items() if not was < now[path] == size(path)}


def _text_after(path: str, offset: int) -> str:
    try:
        with open(path, errors="replace") as file:
            file.seek(offset)
            return file.read()
    except OSError:
        return ""


def size(path: str) -> int:
    """Return the size of the file in bytes, or 0 if there is none."""
    try:
        return os.path.getsize(path)
    except OSError:
        return 0
