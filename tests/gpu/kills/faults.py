"""Causes the faults from within the ranks, and notes what each of them has hit.

Each generation has one fault. All ranks draw the same victim. The next rank of the ring hears of
the abort at once, and passes garbage on to the third rank, which usually hears of it late.
"""

import ctypes
import os
import random
import signal
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import torch

import resilient
from resilient.core.devices.words import DeviceWords, Word
from resilient.core.loop.votes import Votes
from resilient.core.patches import around, patch
from resilient.core.process.agent_client import AgentClient
from resilient.core.state.verdict import Verdict
from tests.gpu.kills.orders import KillOrder, read_notes, window_step, write_note
from tests.support.waiting import wait_at_gate

LIBRARIES = ctypes.CDLL(None)
"""The C library and the emulated CUDA runtime. Attributes would be cached, and the job would name
this change."""
MAX_LATE_S = 0.15

WINDOWS = {
    "ahead": (),  # the GPU of the victim has not begun the backward pass
    "done": (),  # it has done all of the step
    "bad on a survivor": (2,),
    "bad on the victim": (1,),
    "good only on the victim": (0, 2),
    "bad on all": (0, 1, 2),
}
"""Moments at which rank 1 dies, with the ranks that get a wrong sum in the vote. In each of them,
all hosts have counted the step before any GPU has voted."""


def _trust_own_word(add_up: Any, words: DeviceWords, word: Word, *args: Any) -> Verdict:
    add_up(words, word, *args)
    return Verdict((words._alive.to(words._device, non_blocking=True) != 0).long())


MUTANTS = {
    "vote": (DeviceWords, "add_up", _trust_own_word),
    "guard": (Votes, "guard_saves", lambda *_: None),
}
"""The patches that take one part of the protocol away."""


def kill_after(delay_s: float) -> None:
    """Let the kernel kill this process. A thread could do so only when it gets Python's lock."""
    timer, event = ctypes.c_void_p(), (ctypes.c_int * 16)(0, 0, signal.SIGKILL)
    times = (ctypes.c_long * 4)(0, 0, *divmod(1 + int(1e9 * delay_s), 10**9))
    assert LIBRARIES["timer_create"](time.CLOCK_MONOTONIC, event, ctypes.byref(timer)) == 0
    assert LIBRARIES["timer_settime"](timer, 0, times, None) == 0


def call_on_gpu(function: Any, argument: Any) -> None:
    """Let the default stream call a function of the C library."""
    assert LIBRARIES["cudaLaunchHostFunc"](None, function, argument) == 0


class _Strike:
    """The fault of one generation, as one rank sees it."""

    def __init__(self, job: resilient.Job, path: Path) -> None:
        self.job, self.path = job, path
        self.verdicts: deque[tuple[tuple[int, int], Verdict]] = deque(maxlen=4)
        self.was_misled = self.has_heard = False

    def note(self, kind: str, **values: Any) -> None:
        write_note(
            self.path, kind=kind, generation=self.job.generation, rank=self.job.rank, **values
        )

    def votes_with(self, verdict: bool | None) -> list[tuple[int, int]]:
        """Return the step and the name of each recent vote with this verdict."""
        return [vote for vote, found in self.verdicts.copy() if found.poll() is verdict]

    def reach(self, point: str) -> None:
        """Act at a point of the script's step."""

    def delay_abort(self) -> None:
        """Hold the control thread, which has got the order to abort."""

    def leave(self) -> None:
        """Note what this rank knows, because the train function has been interrupted."""
        checkpoints = self.job._call.steps.checkpoints
        seen = {"is_counted": checkpoints.step < self.job.step, "was_misled": self.was_misled}
        seen["is_in_checkpoint"] = checkpoints.is_open
        seen |= {"good": self.votes_with(True), "bad": self.votes_with(False)}
        self.note("left", step=self.job.step, **seen)

    def add_up(self, below: Any, words: DeviceWords, word: Word, *args: Any) -> Verdict:
        verdict = below(words, word, *args)
        self.verdicts.append(((self.job.step, word.all_tokens), verdict))
        return verdict

    def abort(self, below: Any, *args: Any) -> None:
        if not self.has_heard:
            self.has_heard = True
            torch.cuda.set_device(self.job.device)
            self.delay_abort()
        below(*args)


class _RandomStrike(_Strike):
    """Kills a rank at any moment of two steps. Sometimes, another rank dies during the abort."""

    def __init__(self, job: resilient.Job, path: Path, seed: int) -> None:
        super().__init__(job, path)
        draw = random.Random(f"{seed} {job.generation}")
        victim = draw.randrange(job.world_size)
        self.distance = (job.rank - victim) % job.world_size
        self.is_late = draw.random() < 0.8 and self.distance == 2
        self.dies_too = draw.randint(1, 16) == self.distance
        # The two steps after a fault get checkpoints. Three faults without a new step end a job.
        reached = max((note["step"] for note in read_notes(path, "left")), default=2)
        self.struck_step = max(job.step, reached) + draw.randint(2, 7)
        self.draw = random.Random(f"{seed} {job.generation} {job.rank}")
        self.began_s, self.step_s = time.monotonic(), 0.05  # of the shortest step

    def reach(self, point: str) -> None:
        num_left = self.struck_step - self.job.step
        if point == "batch":
            before_s, self.began_s = self.began_s, time.monotonic()
            if num_left == 1:
                self.step_s = min(self.step_s, self.began_s - before_s)
            if num_left == 0 and self.distance == 0:
                kill_after(self.draw.uniform(0, 4 * self.step_s))
        elif num_left <= 1 and self.draw.random() < 0.5:
            # These long kernels let the GPUs lag behind their hosts, and behind each other.
            call_on_gpu(LIBRARIES["usleep"], int(self.draw.uniform(0, 2e6 * self.step_s)))

    def delay_abort(self) -> None:
        end_s = time.monotonic() + MAX_LATE_S * self.is_late
        wait_at_gate(lambda: self.votes_with(False) or time.monotonic() >= end_s)
        self.was_misled = bool(self.votes_with(False))

    def leave(self) -> None:
        super().leave()
        if self.dies_too:
            os.kill(os.getpid(), signal.SIGKILL)


class _WindowStrike(_Strike):
    """Kills rank 1 in one of the `WINDOWS`."""

    def __init__(self, job: resilient.Job, path: Path, window: str, step: int) -> None:
        super().__init__(job, path)
        self.window, self.struck_step = window, step
        self.semaphore = (ctypes.c_long * 4)()
        assert LIBRARIES["sem_init"](self.semaphore, 0, 0) == 0

    def reach(self, point: str) -> None:
        place, is_victim = (self.job.step - self.struck_step, point), self.job.rank == 1
        if place == (0, "backward"):
            torch.cuda.synchronize()
            call_on_gpu(LIBRARIES["sem_wait"], self.semaphore)
        elif place == (0, "stepped"):
            self.updated = torch.cuda.current_stream().record_event()
        elif place == (1, "batch"):
            self.meet("counted")
            if not (is_victim and self.window == "ahead"):
                LIBRARIES["sem_post"](self.semaphore)
            if self.window != "ahead":
                torch.cuda.synchronize()
                self.meet("voted")
            if is_victim:
                self.leave()
                os.kill(os.getpid(), signal.SIGKILL)

    def meet(self, kind: str) -> None:
        def generations() -> list[int]:
            return [note["generation"] for note in read_notes(self.path, kind)]

        self.note(kind)
        wait_at_gate(lambda: generations().count(self.job.generation) == self.job.world_size)

    def add_up(self, below: Any, *args: Any) -> Verdict:
        def spoiled(words: DeviceWords, word: Word, *more: Any) -> Verdict:
            return below(words, word._replace(all_tokens=word.all_tokens + 1), *more)

        is_wrong = self.job.step == self.struck_step and self.job.rank in WINDOWS[self.window]
        return super().add_up(spoiled if is_wrong else below, *args)

    def delay_abort(self) -> None:
        if (self.window, self.job.rank) == ("ahead", 0):
            self.updated.synchronize()
            self.was_misled = bool(self.votes_with(False))


def install(order: KillOrder) -> None:
    """Prepare a process before its first generation."""

    def enter(below: Any, client: AgentClient, generation: int, *args: Any) -> None:
        os.environ["EMULATOR_GARBAGE"] = "2132"[generation % 4]  # each communicator reads it
        below(client, generation, *args)

    _wrap(AgentClient, "enter", enter)
    if order.mutant:
        _wrap(*MUTANTS[order.mutant])


def _wrap(owner: type, name: str, function: Any) -> None:
    patch(owner, name, lambda below: lambda *args, **more: function(below, *args, **more))


def num_before(job: resilient.Job, path: Path) -> int:
    """Return the number of earlier faults. A generation whose restore fails has none."""
    return len({note["generation"] for note in read_notes(path, "left")} - {job.generation})


@contextmanager
def of_generation(
    job: resilient.Job, path: Path, order: KillOrder
) -> Iterator[Callable[[str], None]]:
    """Cause one fault during the block. Yield the function to call at each point of a step."""
    if (number := num_before(job, path)) == order.num_faults:
        strike = _Strike(job, path)
    elif order.windows:
        strike = _WindowStrike(job, path, order.windows[number], window_step(number))
    else:
        strike = _RandomStrike(job, path, order.seed)
    with ExitStack() as patches:
        for owner, name in (DeviceWords, "add_up"), (AgentClient, "abort"):
            patch(owner, name, around(getattr(strike, name)), until=patches)
        try:
            yield strike.reach
        except BaseException:
            strike.leave()
            raise
