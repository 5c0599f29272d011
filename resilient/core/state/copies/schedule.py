"""Decides at which steps the ranks make a memory checkpoint. It has no clock and no memory.

All ranks agree on these steps, because each rank must keep its own small state of exactly these
steps. To agree, the ranks combine their `Readiness` at each checkpoint. **They exchange nothing
between two checkpoints.** They compute the interval from the times in these reports, and choose
whether they commit each step until the next checkpoint; see loop/sparse.py.

A checkpoint of a sharded state is useful only if it is *whole*: all nodes have their shards of the
same step. The writer process also sends each shard that only one rack has to the next node. So the
ranks also report the progress of the last checkpoint to each other. Until all of its shards have
arrived, the ranks keep the previous checkpoint, and begin no new one.
"""

import math
import sys
from collections.abc import Sequence
from typing import NamedTuple

from resilient.core.protocol.setbacks import (
    FREE_SHARE,
    GPU_MTTF_S,
    MAX_SPARSE_STEP_SHARE,
    MIN_INTERVAL,
    SPARSE_SHARE,
    CopyInterval,
    Setbacks,
    expected_between_s,
    sparse_commits_pay,
    steps_between_copies,
)
from resilient.core.state.copies.pace import Pace, steps_to_measure
from resilient.core.state.copies.roles import (
    CopyRole,
)

AUTOMATIC = -1
"""Stands for the interval that the ranks choose."""

IMPOSSIBLE, NOT_READY, READY = range(3)
"""Whether a rank could write a checkpoint. The minimum over all ranks decides."""

SENDING, FAILED, NOT_SENT, DONE = range(4)
"""How far the last checkpoint has come. The minimum over all ranks decides."""

ALL_COMMITS, CHEAPER_COMMITS, SPARSE_COMMITS = range(3)
"""Which steps a rank wants to commit. The minimum over all ranks decides."""

_MAX_RETRY_STEPS = 100  # after a node has had no memory


class Readiness(NamedTuple):
    """The report of one rank or of several, before the ranks agree on a checkpoint.

    Attributes:
        status: whether the rank could write a checkpoint now.
        progress: the progress of its shard of the last checkpoint, from SENDING to DONE.
        step_us: the time of a step.
        delay_us: the time that the training thread has worked or waited for the last checkpoint.
        num_copy_steps: the steps that its last measured copy has taken, or will probably take.
        must_wait: see `Copier`.
        num_samples, rank, slowdown_us: the result of the `Pace` of this rank.
        commits: from ALL_COMMITS to SPARSE_COMMITS.
        commit_us: the time that a commit adds to a step, or 0 if it is not known yet.
    """

    status: int
    progress: int
    step_us: int
    delay_us: int
    num_copy_steps: int
    must_wait: int
    num_samples: int
    rank: int
    slowdown_us: int
    commits: int = ALL_COMMITS
    commit_us: int = 0

    @staticmethod
    def combine(some: Sequence[int], others: Sequence[int]) -> Readiness:
        """Return the common report of two sets of ranks, which may overlap."""
        a, b = Readiness(*some), Readiness(*others)
        # The ranks wait for each other, so all see the same slowdown. The largest of their results
        # would only be that with the most noise.
        return max(a, b, key=lambda report: (report.num_samples, -report.rank))._replace(
            status=min(a.status, b.status),
            progress=min(a.progress, b.progress),
            step_us=min(a.step_us, b.step_us),
            delay_us=max(a.delay_us, b.delay_us),
            num_copy_steps=max(a.num_copy_steps, b.num_copy_steps),
            must_wait=max(a.must_wait, b.must_wait),
            commits=min(a.commits, b.commits),
            commit_us=max(a.commit_us, b.commit_us),
        )


class CopyAgreement(NamedTuple):
    """What follows from the reports of all ranks.

    Attributes:
        begins: the ranks write a checkpoint now.
        ended: the generation and the step of the last checkpoint, if it has just ended everywhere.
        interval: the new interval with its reasons, if there is one.
    """

    begins: bool
    ended: tuple[int, int] | None
    interval: CopyInterval | None


class MemorySchedule:
    """The steps of the memory checkpoints. All ranks come to the same results.

    Attributes:
        setbacks, faults: those of the job, as all ranks of the generation know them.
        commit_s: the time that a commit adds to a step of this rank, or 0 if it is not known.
        choice: the newest interval with its reasons, or None if the ranks have not chosen one yet.
        generation, first_step: the current generation, and the step from which it continues.
        pending: the generation and the step of the checkpoint that is not known to be whole.
        whole: those of the checkpoint that is kept until the pending one is whole.
        is_preparing: at the last agreement, some rank was still reserving its slots.
    """

    def __init__(self) -> None:
        self.setbacks = self.faults = Setbacks()
        self.commit_s = 0.0
        self.choice: CopyInterval | None = None
        self.generation, self.first_step = -1, 0
        self.pending: tuple[int, int] | None = None
        self.whole: tuple[int, int] | None = None
        self.is_preparing = False
        self._role = CopyRole()
        self._rank = self._world_size = 0
        self._lacks_memory = False  # some node did at the last agreement
        self._interval = MIN_INTERVAL
        self._is_automatic = True
        self._is_strict = False  # the training waits if a checkpoint cannot begin in time
        self._due = sys.maxsize  # the step of the next call of `agree`
        self._next = 0  # the step of the next checkpoint
        self._agreed = (0, 0.0)  # step and time when the last checkpoint was due
        self._has_arrived = True  # whether the last checkpoint has reached the next nodes
        self._pace = Pace()
        self._measured_step: int | None = None  # of the last checkpoint, if `_pace` measures it
        self._num_own_steps = 0  # that this rank's copy of it has taken; 0 until it is over
        self._num_copy_steps = 0  # that the checkpoint before has taken on the slowest rank
        self._last_delay_s = math.inf  # the largest `delay_us` of the checkpoint before the last
        self._commits, self._max_sparse_step_s = ALL_COMMITS, math.inf
        self._has_failed = False  # the last checkpoint that has ended

    def set_commits(self, option: str, grace_s: float) -> None:
        """Take the values of `--commits` and of `--shutdown-timeout`."""
        self._commits = ("all", "auto", "sparse").index(option)
        self._max_sparse_step_s = MAX_SPARSE_STEP_SHARE * grace_s if option == "auto" else math.inf

    def enter(
        self,
        step: int,
        role: CopyRole,
        now_s: float,
        *,
        rank: int,
        world_size: int,
        generation: int,
        every: int,
        copy_every: int,
    ) -> None:
        """Begin a generation that continues from this step; see `MemoryCheckpoints.enter`."""
        self._role, self._rank = role, rank
        self._is_strict = role.is_needed and copy_every > 0
        if role.is_needed:
            every = min((number for number in (every, copy_every) if number > 0), default=AUTOMATIC)
        self._lacks_memory = self._has_failed = False
        self.choice, self.commit_s = None, 0.0
        self._is_automatic = every == AUTOMATIC
        self._interval = MIN_INTERVAL if self._is_automatic else every
        self._agreed = (step, now_s)
        self.generation, self.first_step = generation, step
        self.pending = self.whole = self._measured_step = None
        self._has_arrived = True  # as in a new process, because all ranks must decide alike
        if world_size != self._world_size:  # the shards have another size
            self._pace, self._world_size = Pace(), world_size
        self._pace.restart()
        # The training waits for the first copy that is needed, so its delay says nothing.
        self._last_delay_s = 0.0 if role.is_needed else math.inf
        self._num_copy_steps = 0
        self._plan_first(step if role.is_needed else step + self._interval)

    def continue_after(self, step: int) -> None:
        """Let an older checkpoint of this step take the place of the first one."""
        self._plan_first(max(step + self._interval, self.first_step + self._is_automatic))

    def _plan_first(self, step: int) -> None:
        """Choose this step for the first checkpoint of the generation."""
        self._next = step
        # The first agreement only finds the memory, so it does not wait for a long interval.
        self._due = min(step, self.first_step + MIN_INTERVAL) if self._interval else sys.maxsize

    @property
    def is_on(self) -> bool:
        """Whether the ranks make memory checkpoints now. It is the same on all ranks."""
        return self._due != sys.maxsize and not self._lacks_memory

    @property
    def _is_sparse(self) -> bool:
        return self.choice is not None and self.choice.is_sparse

    def is_due(self, step: int) -> bool:
        """Return whether all ranks have to call `agree` at this step."""
        return step >= self._due

    def note_step(self, step: int, now_s: float) -> None:
        """Note that a step begins."""
        # In one of the first steps, the host gains its lead. That step looks far too short.
        if step >= self.first_step + MIN_INTERVAL:
            self._pace.add(step, now_s)

    def awaits_copy(self, step: int) -> bool:
        """Return whether the copy of this rank is measured, and is not known to be over."""
        began = self._measured_step
        return began is not None and not self._num_own_steps and step > began

    def note_copy_end(self, step: int) -> None:
        """Note that the awaited copy is over when this step begins."""
        assert self._measured_step is not None
        self._num_own_steps = step - self._measured_step
        # The copies of the other ranks also delay this one, and take about as long as before.
        self._pace.copy_ends(max(step, self._measured_step + self._num_copy_steps))

    def report(
        self,
        step: int,
        now_s: float,
        *,
        status: int,
        progress: int,
        delay_s: float,
        must_wait: bool,
    ) -> Readiness:
        """Return these facts about the rank together with its measurements."""
        last_step, last_s = self._agreed
        step_s = (now_s - last_s) / max(step - last_step, 1)
        age = 0 if self._measured_step is None else step - self._measured_step
        return Readiness(
            status,
            progress,
            step_us=int(1e6 * step_s),
            delay_us=int(1e6 * delay_s),
            num_copy_steps=self._num_own_steps or _with_margin(age),
            must_wait=must_wait,
            num_samples=self._pace.num_samples,
            rank=self._rank,
            slowdown_us=int(1e6 * self._pace.slowdown_s),
            commits=self._commits if step_s <= self._max_sparse_step_s else ALL_COMMITS,
            commit_us=int(1e6 * self.commit_s),
        )

    def agree(self, step: int, of_all: Readiness, now_s: float, *, is_extra: bool) -> CopyAgreement:
        """Decide on this checkpoint, and on the next one; see `MemoryCheckpoints.agree`."""
        if self._measured_step is not None:  # a copy that takes longer puts the next one off
            earliest = self._measured_step + steps_to_measure(of_all.num_copy_steps)
            self._next, self._num_copy_steps = max(self._next, earliest), of_all.num_copy_steps
        ended, interval = self._conclude(step, of_all.progress), None
        is_time = step >= self._next
        begins = (is_time or is_extra) and of_all.status == READY and self.pending is None
        if begins:
            self._begin(step, is_extra=is_extra)
        if is_time and (begins or not self._role.is_needed):
            interval = self._choose_interval(step, of_all)
            self._agreed, self._next = (step, now_s), step + self._interval
        # If one node has no memory, none makes checkpoints. It may have more after its first steps.
        self._lacks_memory = of_all.status == IMPOSSIBLE
        self.is_preparing = of_all.status == NOT_READY
        if self._lacks_memory:
            self._due = step + min(max(step - self.first_step, MIN_INTERVAL), _MAX_RETRY_STEPS)
            interval = CopyInterval(0, 0.0, 0.0, 0.0)
        else:
            self._due = self._next_agreement(step)
        self.choice = interval or self.choice
        return CopyAgreement(begins, ended, interval)

    def _begin(self, step: int, *, is_extra: bool) -> None:
        self.pending = self.generation, step
        # The step after an extra checkpoint includes an evaluation.
        is_measured = self._is_automatic and not is_extra
        self._measured_step, self._num_own_steps = step if is_measured else None, 0
        self._pace.copy_begins(is_measured=is_measured, has_own_commit=self._is_sparse)
        if not is_measured:
            self._pace.copy_ends(step + max(self._num_copy_steps, 1))

    def _next_agreement(self, step: int) -> int:
        """Return the step of the next call of `agree`. If it is this step, the training waits."""
        is_late = step >= self._next
        if not self._role.is_sharded or not (is_late or self.pending):
            return self._next
        if step == self.first_step or (is_late and self._is_strict and self._has_arrived):
            return step
        num_waited = step - self.pending[1] if self.pending else self._interval
        return step + max(num_waited // 4, 1) if is_late else self._next

    def _choose_interval(self, step: int, of_all: Readiness) -> CopyInterval | None:
        """Choose the mode of the commits from the times of all ranks, and also the interval unless
        the user has chosen it."""
        if step <= self.first_step:
            return None
        # A delay is certain however noisy the steps are, but a single one may be an accident.
        delay_s = of_all.delay_us / 1e6
        certain_s, self._last_delay_s = min(delay_s, self._last_delay_s), delay_s
        slowdown_s, commit_s = of_all.slowdown_us / 1e6, of_all.commit_us / 1e6
        step_s, mttf_s = max(of_all.step_us, 1) / 1e6, GPU_MTTF_S / self._world_size
        expected_s = expected_between_s(mttf_s, has_replicas=self._role.has_replicas)
        setbacks_s = self.setbacks.time_between_s(expected_s, step, step_s)
        faults_s = min(self.faults.time_between_s(mttf_s, step, step_s), setbacks_s)
        # A copy then also costs its commit, which `Pace` sees only if the other steps have none.
        copy_s = max(certain_s + commit_s, slowdown_s + (0.0 if self._is_sparse else commit_s))
        chosen = self._interval_for(CopyInterval(0, copy_s, step_s, faults_s, commit_s, True))
        is_wanted = of_all.commits == SPARSE_COMMITS or (
            of_all.commits == CHEAPER_COMMITS and sparse_commits_pay(chosen, faults_s)
        )
        # A rank knows only whether its own node has a copy.
        newest = self.whole if self._role.is_sharded else self.whole or self.pending
        if not is_wanted or newest is None or self._has_failed:
            copy_s = max(certain_s, slowdown_s)
            chosen = self._interval_for(CopyInterval(0, copy_s, step_s, setbacks_s, commit_s))
        self._interval = chosen.num_steps
        return chosen

    def _interval_for(self, times: CopyInterval) -> CopyInterval:
        """Return these times with their number of steps."""
        if not self._is_automatic:
            return times._replace(num_steps=self._interval, between_s=0.0)
        share = SPARSE_SHARE if times.is_sparse else FREE_SHARE
        best = steps_between_copies(times.copy_s, times.step_s, times.between_s, share)
        shortest = steps_to_measure(_with_margin(self._num_copy_steps)) + times.is_sparse
        return times._replace(num_steps=max(best, shortest))

    def _conclude(self, step: int, progress: int) -> tuple[int, int] | None:
        """Return the pending checkpoint if it has ended on all nodes, and note its outcome."""
        turn = self.pending
        if turn is None or progress == SENDING:
            return None
        self.pending, self._has_failed = None, progress == FAILED
        if progress != DONE and self._role.is_sharded:  # its duration may be that of a timeout
            self._measured_step, self._num_copy_steps = None, 0
        if progress != FAILED:
            self.whole, self._has_arrived = turn, progress == DONE
        elif self._role.is_needed:
            self._next = min(self._next, step + 1)
        return turn


def _with_margin(num_steps: int) -> int:
    """Return the steps to allow for a copy, so that the ranks rarely meet before it is over."""
    return num_steps + num_steps // 4
