"""The progress page: shared memory in which a worker shows its progress to the agent of its node.

The training thread writes the page, and the agent reads it. No messages are needed, so a step costs
only a few memory writes, and the agent can still read the page if the worker is stopped or never
releases the GIL. The page is a memfd that the agent holds open, so its content survives the worker.

The page has four parts:

* The *progress words* are the step, the activity, the time of the last progress and similar
  numbers. Each word is written with a single aligned 64-bit store. So a reader may see one word
  that is newer than another one, which does no harm.
* The *sight* says what the training thread does while it makes no progress. Another thread writes
  it; see process/watcher.py.
* The *times* of the newest steps say how long the rank has worked, and how long it has waited for
  the other ranks.
* The *services* are the sums of `job.wait` for each name; see ext/services/waiting.py.
"""

import ctypes
import math
import mmap
import os
import struct
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from resilient.core.protocol.activity import Activity, Sight
from resilient.core.system_calls import memfd_create, sem_init, sem_post

PAGE_BYTES = 8192
_SECTION_OFFSET, _PLACE_OFFSET, TEXT_BYTES = 1024, 1152, 128

# Indexes of the progress words.
_GENERATION, _STEP, _ACTIVITY, _PROGRESS_NS, _SECTION_NS, _TICKS, _DURABLE_STEP, _FAULT_NS = range(
    8
)
_COMMIT_NS, _TOTAL_STEPS, _LOSS = range(10, 13)
_SAMPLED_NS, _WAITED_MS, _TIMEOUT_MS, _IS_DEBUGGED, _IS_IN_VOTE, _WAITS_FOR_DATA = range(13, 19)
_NUM_SHARDS, _NEEDED_BYTES, _NUM_OWN_SHARDS, _SHARDS = range(21, 25)
_WAITS_WITH_GIL, _ABORT_SEMAPHORE = 31, 32  # the semaphore takes four words

MAX_OWN_SHARDS = 4
"""The most shards that one rank holds. Each of them belongs to another component of the state."""

# index of the times of the newest steps, in rotation; each is a `StepTimes`
_TIMES, _TIMES_WORDS, _NUM_TIMES = 296, 5, 32
NUM_READABLE = 24
"""Steps whose times can be read. The others may be overwritten at the same moment."""

EXTENSION_WORDS = range(512, 1024)
"""The words that the kernel leaves to the extensions. Each of them names its own ones."""
LASTING_WORD = EXTENSION_WORDS[-1]
"""The only one of them that `Page.reset` keeps."""


class StepTimes(NamedTuple):
    """How a rank has spent the time of one step.

    Attributes:
        step: number of committed steps when these times were known. On a GPU, this is a step later.
        data_ns: the rank waited for its batch, or loaded it.
        compute_ns: the rank did all its other work.
        wait_ns: the rank waited for the other ranks.
        num_samples: samples that the rank has trained on.
    """

    step: int
    data_ns: int
    compute_ns: int
    wait_ns: int
    num_samples: int


@dataclass(frozen=True)
class Reading:
    """The progress words at one moment.

    All times are values of `time.monotonic_ns()`, which all processes of a machine share.

    Attributes:
        generation: -1 before the first generation.
        step: the number of committed steps.
        progress_ns: the time of the last sign of progress.
        section: the name of the section that is running, or "".
        section_timeout_ns: the hang timeout of this section. 0: the usual one.
        ticks: the number of optimizer steps of an unmodified script.
        durable_step: the newest step with a complete checkpoint that this worker knows of, or
            None.
        fault_ns: the time of the last call of `mark_fault`, or 0.
        commit_ns: the time of the last commit, or 0.
        total_steps: the step with which the training loop will end; 0 if it is not known.
        loss: the newest value of `job.log(loss=...)`, if there is a finite one.
        shards: the parts of the state that the worker has.
        num_shards: the number of different parts of the state; 0 before it is protected.
    """

    generation: int
    step: int
    activity: Activity
    progress_ns: int
    section: str
    section_timeout_ns: int
    ticks: int
    durable_step: int | None
    fault_ns: int
    commit_ns: int
    total_steps: int
    loss: float | None
    shards: tuple[int, ...]
    num_shards: int

    @property
    def step_ns(self) -> int:
        """The time of the last step, or 0. For an unmodified script, it is the time of the last
        progress."""
        return self.commit_ns or (self.progress_ns if self.ticks else 0)

    def fault_age_s(self, now_ns: int) -> float | None:
        """Return the age of an injected fault, unless the worker has committed a step since."""
        return (now_ns - self.fault_ns) / 1e9 if self.fault_ns > self.commit_ns else None


class Page:
    """The progress page of a worker. The agent creates it, and the worker maps the same memory."""

    def __init__(self, fd: int) -> None:
        """Map the memory behind the file descriptor. `close` also closes the descriptor."""
        self.fd = fd
        self._map = mmap.mmap(fd, PAGE_BYTES)
        self.words = memoryview(self._map).cast("q")

    @classmethod
    def create(cls, name: str = "worker") -> Page:
        fd = memfd_create(f"resilient-{name}")
        os.ftruncate(fd, PAGE_BYTES)
        page = cls(fd)
        page.reset()
        return page

    def reset(self) -> None:
        """Forget a training while the worker waits. What belongs to its process stays."""
        kept = self.words[LASTING_WORD]
        self._map[:] = bytes(PAGE_BYTES)
        self.words[LASTING_WORD] = kept
        self.words[_GENERATION] = self.words[_DURABLE_STEP] = -1
        self.words[_PROGRESS_NS] = time.monotonic_ns()
        self.set_loss(None)

    def close(self) -> None:
        self.words.release()
        self._map.close()
        os.close(self.fd)

    # ------------------------------------------------------------ writer (the worker)

    def enter(self, generation: int) -> None:
        self.words[_GENERATION] = generation

    def new_abort_semaphore(self) -> int:
        """Forget each `post_abort` so far, and return the address of its semaphore."""
        sem_init(address := self._address_of(_ABORT_SEMAPHORE))
        return address

    def post_abort(self) -> None:
        """Tell the threads of the worker that need no GIL of an abort. The agent calls this."""
        sem_post(self._address_of(_ABORT_SEMAPHORE))

    @property
    def waits_with_gil(self) -> bool:
        """Whether the watcher has not got the GIL for long, and the GPU has work left."""
        return bool(self.words[_WAITS_WITH_GIL])

    @property
    def waits_with_gil_address(self) -> int:
        return self._address_of(_WAITS_WITH_GIL)

    def _address_of(self, word: int) -> int:
        return ctypes.addressof(ctypes.c_int64.from_buffer(self._map, 8 * word))

    def act(self, activity: Activity) -> None:
        """Set the activity. This counts as progress."""
        self.words[_ACTIVITY] = activity
        self.words[_PROGRESS_NS] = time.monotonic_ns()

    def progress(self) -> None:
        self.words[_PROGRESS_NS] = time.monotonic_ns()

    def commit(self, step: int) -> None:
        """Record a commit. step: the number of committed steps, including this one."""
        now = time.monotonic_ns()
        self.words[_STEP] = step
        self.words[_COMMIT_NS] = now
        self.words[_PROGRESS_NS] = now

    def add_times(self, times: StepTimes) -> None:
        """Show the times of the step that is about to be committed."""
        first = _TIMES + _TIMES_WORDS * (times.step % _NUM_TIMES)
        for index, value in enumerate(times, first):
            self.words[index] = value

    def set_step(self, step: int) -> None:
        """Set the number of committed steps after a restore, which is not a commit."""
        self.words[_STEP] = step

    def set_total_steps(self, num_steps: int) -> None:
        self.words[_TOTAL_STEPS] = num_steps if num_steps < 2**63 else 0

    @property
    def needed_bytes(self) -> int:
        """The memory that a successor of this rank will take, on the CPU or on its GPU, or 0."""
        return self.words[_NEEDED_BYTES]

    def set_needed_bytes(self, num_bytes: int) -> None:
        self.words[_NEEDED_BYTES] = num_bytes

    def set_shards(self, shards: Sequence[int], num_shards: int) -> None:
        for index, shard in enumerate(shards, _SHARDS):
            self.words[index] = shard
        self.words[_NUM_OWN_SHARDS], self.words[_NUM_SHARDS] = len(shards), num_shards

    def set_loss(self, loss: float | None) -> None:
        bits = struct.pack("d", math.nan if loss is None else loss)
        (self.words[_LOSS],) = struct.unpack("q", bits)

    @property
    def ticks(self) -> int:
        return self.words[_TICKS]

    def tick(self) -> None:
        """Count an optimizer step of an unmodified script."""
        self.words[_TICKS] += 1
        self.words[_PROGRESS_NS] = time.monotonic_ns()

    def enter_section(self, name: str, timeout_ns: int) -> None:
        self.write_text(_SECTION_OFFSET, name)
        self.words[_SECTION_NS] = timeout_ns
        self.act(Activity.SECTION)

    def leave_section(self, activity: Activity) -> None:
        self.write_text(_SECTION_OFFSET, "")
        self.words[_SECTION_NS] = 0
        self.act(activity)

    def show(self, sight: Sight) -> None:
        self.write_text(_PLACE_OFFSET, sight.place)
        self.words[_TIMEOUT_MS] = int(1e3 * sight.timeout_s)
        self.words[_WAITED_MS] = int(1e3 * sight.waited_s)
        self.words[_IS_DEBUGGED] = sight.is_debugged
        self.words[_IS_IN_VOTE] = sight.is_in_vote
        self.words[_WAITS_FOR_DATA] = sight.waits_for_data
        self.words[_SAMPLED_NS] = int(1e9 * sight.sampled_s)

    def write_text(self, offset: int, text: str) -> None:
        data = text.encode(errors="replace")[: TEXT_BYTES - 1]
        self._map[offset : offset + TEXT_BYTES] = data.ljust(TEXT_BYTES, b"\0")

    def set_durable_step(self, step: int) -> None:
        self.words[_DURABLE_STEP] = step

    def mark_fault(self) -> None:
        """Record that a fault is about to happen, so that the report knows when it has begun."""
        self.words[_FAULT_NS] = time.monotonic_ns()

    # ------------------------------------------------------------ reader (agent, next worker)

    def read(self) -> Reading:
        words = self.words
        section = self.read_text(_SECTION_OFFSET) if words[_ACTIVITY] == Activity.SECTION else ""
        activity = words[_ACTIVITY]
        durable = words[_DURABLE_STEP]
        (loss,) = struct.unpack("d", struct.pack("q", words[_LOSS]))
        return Reading(
            generation=words[_GENERATION],
            step=words[_STEP],
            activity=Activity(activity) if 0 <= activity < len(Activity) else Activity.STARTING,
            progress_ns=words[_PROGRESS_NS],
            section=section,
            section_timeout_ns=words[_SECTION_NS],
            ticks=words[_TICKS],
            durable_step=None if durable < 0 else durable,
            fault_ns=words[_FAULT_NS],
            commit_ns=words[_COMMIT_NS],
            total_steps=words[_TOTAL_STEPS],
            loss=loss if math.isfinite(loss) else None,
            shards=tuple(words[_SHARDS : _SHARDS + MAX_OWN_SHARDS])[: words[_NUM_OWN_SHARDS]],
            num_shards=words[_NUM_SHARDS],
        )

    def sight(self) -> Sight:
        words = self.words
        if not words[_SAMPLED_NS]:
            return Sight()
        sampled_s, waited_s = words[_SAMPLED_NS] / 1e9, words[_WAITED_MS] / 1e3
        if self.waits_with_gil:  # the watcher has not run since this wait began
            now_s = time.monotonic()
            sampled_s, waited_s = now_s, now_s - sampled_s
        return Sight(
            sampled_s=sampled_s,
            waited_s=waited_s,
            timeout_s=words[_TIMEOUT_MS] / 1e3,
            is_debugged=bool(words[_IS_DEBUGGED]),
            place=self.read_text(_PLACE_OFFSET),
            is_in_vote=bool(words[_IS_IN_VOTE]),
            waits_for_data=bool(words[_WAITS_FOR_DATA]),
        )

    def read_text(self, offset: int) -> str:
        return self._map[offset : offset + TEXT_BYTES].partition(b"\0")[0].decode(errors="replace")

    def step_times(self, after: int) -> list[StepTimes]:
        """Return the times of the committed steps after that one, of the newest `NUM_READABLE`."""
        is_unmodified = self.words[_GENERATION] < 0 and self.words[_TICKS]
        newest, found = self.words[_TICKS if is_unmodified else _STEP], []
        for step in range(max(after, newest - NUM_READABLE) + 1, newest + 1):
            first = _TIMES + _TIMES_WORDS * (step % _NUM_TIMES)
            times = StepTimes(*self.words[first : first + _TIMES_WORDS])
            if times.step == step:
                found.append(times)
        return found
