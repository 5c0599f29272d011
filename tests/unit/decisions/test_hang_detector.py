"""Hang detection as tables: what the pages say, second by second, and what is found."""

from dataclasses import replace

import pytest

from resilient.core.protocol.model import Worker
from resilient_run.core.decisions.cluster import hang_detector as d
from resilient_run.core.decisions.faults import stalls
from resilient_run.ext.services.excuses import Excuses

A, B = Worker("n0", 0), Worker("n0", 1)
POLL_S = 0.1


class Bench:
    """Pages that the test sets, a clock that it turns, and the detector that looks at both."""

    def __init__(self, *workers: Worker, managed: bool = True, **limits: float) -> None:
        self.detector = d.Detector(d.Limits(**limits))
        self.now_s = 1000.0
        self.generation = 0
        self.pulses = {w: d.Pulse(w, -1, 0, d.Activity.STARTING, self.now_s) for w in workers}
        self.paces: list[float] = []
        self.stills: list[tuple[float, d.WorkersStill]] = []  # each after its time
        self.long_works: list[d.LongWork] = []
        self.timeout_s = d.TORCH_TIMEOUT_S
        self.waiting: tuple[Worker, ...] = ()  # they are in one wait since their last progress
        self.debugged: tuple[Worker, ...] = ()
        self.num_requests = 0  # for an excuse
        self.excuses = Excuses(self.detector, 0, None)
        self.waited_s = dict.fromkeys(workers, 0.0)  # for services
        self.detector.watch(0, workers, self.now_s, managed=managed)

    def set(self, worker: Worker, **changes: object) -> None:
        changes.setdefault("progress_s", self.now_s)
        self.pulses[worker] = replace(self.pulses[worker], **changes)  # type: ignore[arg-type]

    def enter(self, *workers: Worker, activity: d.Activity = d.Activity.TRAINING) -> None:
        for worker in workers:
            self.set(worker, generation=self.generation, activity=activity)

    def commit(self, *workers: Worker) -> None:
        for worker in workers:
            pulse = self.pulses[worker]
            self.set(worker, step=pulse.step + 1, commit_s=self.now_s)

    def look(self) -> d.WorkersHung | None:
        found = self.detector.observe(map(self._watched, self.pulses.values()), self.now_s)
        self.stills += [(self.now_s, found.still)] if found.still else []
        self.long_works += [found.long_work] if found.long_work else []
        self.num_requests += self.excuses.observe(self.waited_s) is not None
        if found.pace:
            self.paces.append(found.pace.usual_step_s)
        return found.hung

    def _watched(self, pulse: d.Pulse) -> d.Pulse:
        """Return the pulse with a new sight, unless the test has set one."""
        waited_s = (self.now_s - pulse.progress_s) * (pulse.worker in self.waiting)
        sight = d.Sight(self.now_s, waited_s, self.timeout_s, pulse.worker in self.debugged)
        return pulse if pulse.sight.sampled_s else replace(pulse, sight=sight)

    def stand_still(self, seconds: float) -> bool:
        """Let all workers wait for so long. Return whether this is reported."""
        self.waiting, self.stills = tuple(self.pulses), []
        return self.wait(seconds) is not None or bool(self.stills)

    def wait(self, seconds: float) -> d.WorkersHung | None:
        """Polls for so long; the first verdict ends it."""
        end_s = self.now_s + seconds
        while self.now_s < end_s - 1e-9:
            self.now_s = min(end_s, self.now_s + POLL_S)
            hung = self.look()
            if hung:
                return hung
        return None

    def train(self, *workers: Worker, num_steps: int, step_s: float) -> None:
        for _ in range(num_steps):
            assert self.wait(step_s) is None
            self.commit(*workers)
            assert self.look() is None


@pytest.mark.parametrize(
    ("usual_s", "longest_s", "expected_s"),
    [
        (0.01, 0.02, 30.0),  # the floor
        (2.0, 2.5, 40.0),  # twenty usual ones
        (2.0, 50.0, 150.0),  # three of the longest
        (200.0, 200.0, 1800.0),  # the ceiling
    ],
)
def test_learned_timeout(usual_s: float, longest_s: float, expected_s: float) -> None:
    assert d.learned_timeout_s(usual_s, longest_s) == expected_s


@pytest.mark.parametrize(
    ("step_s", "num_steps", "limits", "expected_s"),
    [
        (0.5, 3, {}, 0.1),
        (0.5, 16, {}, 0.4),
        (0.5, 100, {}, 0.8),
        (0.02, 1000, {}, 0.4),  # no time of a step is overwritten unread
        (0.5, 100, {"hang_timeout_s": 2.0}, 0.4),
    ],
)
def test_a_calm_generation_is_observed_less_often(step_s, num_steps, limits, expected_s) -> None:
    bench = Bench(A, **limits)
    bench.enter(A)
    bench.train(A, num_steps=num_steps, step_s=step_s)
    assert bench.detector.pause_s(bench.now_s) == pytest.approx(expected_s)
    bench.detector.stop()
    assert bench.detector.pause_s(bench.now_s) == d.SHORTEST_PAUSE_S


def test_a_standstill_is_found_at_the_learned_timeout_and_names_everybody() -> None:
    bench = Bench(A, B)
    bench.enter(A, B)
    bench.train(A, B, num_steps=8, step_s=2.0)
    began_s = bench.now_s
    assert bench.stand_still(55.0)
    (first_s, still), (second_s, _) = bench.stills
    assert first_s - began_s == pytest.approx(40.0, abs=2 * POLL_S)
    assert second_s - first_s == pytest.approx(d.REPEAT_S, abs=2 * POLL_S)
    assert (still.generation, still.waiting, still.step) == (0, (A, B), 8)
    assert still.age_s == pytest.approx(first_s - began_s) and not bench.long_works


def test_waits_that_the_leader_counts_together_have_overlapped() -> None:
    assert d.REPEAT_S < stalls.VALID_S < d.FLOOR_S


@pytest.mark.slow
@pytest.mark.parametrize("activity", [d.Activity.BUILDING, d.Activity.TRAINING, d.Activity.SECTION])
@pytest.mark.parametrize("is_off", [False, True])
def test_work_is_ended_only_by_the_timeout_of_the_script(activity, is_off) -> None:
    bench = Bench(A, B, is_off=is_off)
    bench.enter(A, B)
    bench.train(A, B, num_steps=0 if activity is d.Activity.BUILDING else 4, step_s=0.5)
    bench.enter(A, B, activity=activity)
    bench.waiting, bench.timeout_s = (B,), 400.0
    assert bench.wait(399.0) is None and not bench.stills
    told_s = [] if is_off else [300] if activity is d.Activity.BUILDING else [30, 60, 120, 240]
    assert [its.stall_s for its in bench.long_works] == pytest.approx(told_s, rel=0.01)
    assert all(its.workers == (A,) for its in bench.long_works)
    hung = bench.wait(2.0)
    assert hung is not None and hung.workers == (A, B) and "(limit 400 s)" in hung.note


def test_work_for_which_nobody_waits_has_no_limit_and_teaches_nothing() -> None:
    bench = Bench(A, B)
    bench.enter(A, B)
    bench.timeout_s = 60.0
    bench.train(A, B, num_steps=8, step_s=0.5)
    bench.train(A, B, num_steps=1, step_s=400.0)
    assert not bench.stills and bench.detector.step_timeout_s == 30.0


@pytest.mark.slow
def test_a_restore_that_blocks_is_ended_although_nobody_waits() -> None:
    bench = Bench(A)
    bench.enter(A, activity=d.Activity.RESTORING)
    assert bench.wait(1799.0) is None and bench.wait(2.0) is not None


def test_a_stopped_process_is_found_after_the_learned_time() -> None:
    bench = Bench(A, B)
    bench.enter(A, B)
    bench.train(A, B, num_steps=4, step_s=0.5)
    bench.set(A, is_stopped=True)
    assert bench.wait(29.0) is None and bench.wait(2.0) is not None


def test_a_worker_that_is_stopped_in_its_preamble_is_reported_after_the_learned_time() -> None:
    bench = Bench(A, B, managed=False)
    assert bench.wait(1000.0) is None and not bench.stills
    bench.set(A, is_stopped=True)
    assert bench.wait(299.0) is None and not bench.stills
    assert bench.wait(2.0) is None and [its.stopped for _, its in bench.stills] == [(A,)]


@pytest.mark.parametrize(("is_in_vote", "limit_s"), [(False, 60.0), (True, 1800.0)])
def test_a_wait_that_only_the_runtime_adds_gets_the_default_of_torch(is_in_vote, limit_s) -> None:
    bench = Bench(A, B)
    bench.enter(A, B)
    bench.train(A, B, num_steps=4, step_s=0.5)
    bench.enter(A, B, activity=d.Activity.SECTION)
    for waited_s in range(1, 2000):
        bench.now_s += 1.0
        sight = d.Sight(bench.now_s, waited_s, 60.0, is_in_vote=is_in_vote)
        bench.pulses[B] = replace(bench.pulses[B], sight=sight)
        if bench.look() is not None:
            break
    assert waited_s == pytest.approx(limit_s, abs=1)


def test_a_rank_that_holds_the_gil_gets_the_default_of_torch() -> None:
    """Its last sight is that of a wait which has ended."""
    bench = Bench(A)
    bench.enter(A)
    bench.train(A, num_steps=4, step_s=0.5)
    bench.set(A, sight=d.Sight(bench.now_s, waited_s=100.0))
    assert bench.wait(1799.0) is None and not bench.stills
    assert bench.wait(2.0) is not None


def test_a_debugger_stops_all_clocks_and_is_also_reported_after_an_abort() -> None:
    bench = Bench(A, B, hang_timeout_s=5.0)
    bench.enter(A, B)
    bench.train(A, B, num_steps=4, step_s=0.5)
    bench.debugged = (A,)
    assert bench.wait(25.0) is None
    assert [still.debugged for _, still in bench.stills] == [(A,)] * 3
    bench.debugged = ()
    assert bench.wait(4.5) is None and bench.wait(1.0) is not None
    bench.detector.stop()
    bench.debugged = (B,)
    assert bench.look() is None and bench.stills[-1][1].debugged == (B,)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("limits", "expected_s"),
    [
        ({"link_retry_s": 30.0}, 60.0),
        ({"link_retry_s": float("inf")}, d.CEILING_S),
        ({"hang_timeout_s": 7.0, "link_retry_s": 30.0}, 7.0),
    ],
)
def test_the_learned_timeout_outlasts_the_retries_of_the_network(limits, expected_s) -> None:
    bench = Bench(A, B, **limits)
    bench.enter(A, B)
    bench.train(A, B, num_steps=8, step_s=0.5)
    assert not bench.stand_still(expected_s - 0.5)
    assert bench.stand_still(1.0)


def test_a_hang_does_not_begin_before_its_generation() -> None:
    bench = Bench(A, first_step_timeout_s=60.0)
    bench.set(A, activity=d.Activity.WAITING, progress_s=bench.now_s - 900.0)  # it was a spare
    hung = bench.wait(61.0)
    assert hung is not None and hung.age_s == pytest.approx(60.0, abs=2 * POLL_S)


def test_who_still_moves_is_not_named() -> None:
    bench = Bench(A, B, hang_timeout_s=5.0)
    bench.enter(A, B)
    bench.train(A, B, num_steps=3, step_s=0.5)
    hung = None
    for _ in range(12):
        hung = hung or bench.wait(0.5)
        bench.commit(B)
    assert hung is not None and hung.workers == (A,)


def test_a_verdict_is_repeated_only_after_as_much_time_again() -> None:
    bench = Bench(A, hang_timeout_s=5.0)
    bench.enter(A)
    bench.train(A, num_steps=3, step_s=0.5)
    assert bench.wait(5.2) is not None
    assert bench.wait(4.8) is None
    assert bench.wait(0.5) is not None


def test_nothing_is_watched_after_stop() -> None:
    bench = Bench(A, hang_timeout_s=5.0)
    bench.enter(A)
    bench.train(A, num_steps=3, step_s=0.5)
    bench.detector.stop()
    assert bench.wait(100.0) is None


@pytest.mark.parametrize(
    "activity",
    [d.Activity.JOINING, d.Activity.BUILDING, d.Activity.RESTORING, d.Activity.TRAINING],
)
def test_until_the_first_commit_the_first_step_limit_holds(activity: d.Activity) -> None:
    bench = Bench(A, hang_timeout_s=5.0, first_step_timeout_s=60.0)
    bench.enter(A, activity=activity)
    assert bench.wait(59.0) is None
    assert bench.wait(2.0) is not None


@pytest.mark.parametrize(("suspects", "limit_s"), [([A], 3 * 5 + 20), ([], 300)])
def test_a_hang_that_returns_is_found_after_a_few_timeouts(
    suspects: list[Worker], limit_s: float
) -> None:
    """The new process of A also gets the 20 s that the first step has taken. B waits for A."""
    bench = Bench(A, B, hang_timeout_s=5.0)
    bench.enter(A, B)
    bench.train(A, B, num_steps=1, step_s=20.0)
    assert bench.wait(6.0) is not None
    bench.generation = 1
    bench.detector.watch(1, [A, B], bench.now_s, suspects=suspects)
    bench.enter(A, B)
    assert bench.wait(limit_s - 1) is None
    assert bench.wait(2.0) is not None


def test_a_suspect_keeps_the_long_limit_if_no_step_was_ever_measured() -> None:
    bench = Bench(A, hang_timeout_s=5.0)
    bench.detector.watch(0, [A], bench.now_s, suspects=[A])
    bench.enter(A)
    assert bench.wait(299.0) is None


def test_a_worker_that_never_enters_is_found() -> None:
    """Stopped while it waited at the decorator: its page is still that of an older generation."""
    bench = Bench(A, B, first_step_timeout_s=60.0)
    bench.enter(A, B)
    bench.set(B, generation=-1, activity=d.Activity.WAITING)
    hung = bench.wait(62.0)
    assert hung is not None and B in hung.workers
    assert "not entered" in hung.note


def test_a_commit_that_fell_between_two_looks_still_ends_the_first_step() -> None:
    bench = Bench(A, hang_timeout_s=5.0)
    bench.look()
    bench.now_s += 0.09
    bench.enter(A)
    bench.commit(A)
    assert bench.wait(4.8) is None
    assert bench.wait(0.5) is not None


def test_an_old_commit_does_not_end_the_first_step_of_the_next_generation() -> None:
    bench = Bench(A, hang_timeout_s=5.0, first_step_timeout_s=60.0)
    bench.enter(A)
    bench.train(A, num_steps=3, step_s=0.5)
    bench.detector.stop()
    bench.now_s += 0.05
    bench.generation = 1
    bench.detector.watch(1, [A], bench.now_s)
    bench.enter(A)
    assert bench.wait(50.0) is None


def test_before_the_pace_is_known_a_step_may_take_as_long_as_the_first() -> None:
    bench = Bench(A)
    bench.enter(A)
    bench.commit(A)
    assert not bench.stand_still(290.0)
    assert bench.stand_still(20.0)


@pytest.mark.parametrize(("own_s", "limit_s"), [(0.0, 5.0), (12.0, 12.0), (500.0, 500.0)], ids=str)
def test_a_section_has_its_own_limit(own_s: float, limit_s: float) -> None:
    bench = Bench(A, hang_timeout_s=5.0)
    bench.enter(A)
    bench.train(A, num_steps=3, step_s=0.5)
    bench.set(A, activity=d.Activity.SECTION, section="evaluate", section_timeout_s=own_s)
    assert bench.wait(limit_s - 0.5) is None
    hung = bench.wait(1.0)
    assert hung is not None and "section 'evaluate'" in hung.note


def test_a_process_that_is_stopped_in_a_section_does_not_get_the_time_of_the_section() -> None:
    bench = Bench(A, B, hang_timeout_s=5.0)
    bench.enter(A, B)
    bench.train(A, B, num_steps=3, step_s=0.5)
    for worker in (A, B):
        bench.set(worker, activity=d.Activity.SECTION, section="evaluate", section_timeout_s=1800.0)
    assert bench.wait(100.0) is None
    bench.set(B, is_stopped=True)
    assert bench.wait(4.5) is None
    hung = bench.wait(1.0)
    assert hung is not None and B in hung.workers


def test_a_section_is_no_step_time() -> None:
    bench = Bench(A)
    bench.enter(A)
    bench.train(A, num_steps=8, step_s=1.0)
    bench.set(A, activity=d.Activity.SECTION, section="evaluate")
    assert bench.wait(100.0) is None
    bench.set(A, activity=d.Activity.TRAINING, section="")
    bench.train(A, num_steps=1, step_s=1.0)
    assert bench.detector.step_timeout_s == 30.0
    assert bench.detector.usual_step_s == pytest.approx(1.0)


def test_who_waits_for_a_peer_in_a_section_is_excused() -> None:
    """Rank 0 saves alone; the others block in the next step's collective."""
    bench = Bench(A, B, hang_timeout_s=5.0)
    bench.enter(A, B)
    bench.train(A, B, num_steps=3, step_s=0.5)
    bench.set(A, activity=d.Activity.SECTION, section="save", section_timeout_s=300.0)
    assert bench.wait(299.0) is None
    hung = bench.wait(2.0)
    assert hung is not None and hung.workers == (A, B)


def test_who_is_behind_the_section_is_not_excused() -> None:
    """B never came to the section in which A waits for it: A is ahead by the step committed."""
    bench = Bench(A, B, hang_timeout_s=5.0)
    bench.enter(A, B)
    bench.train(A, B, num_steps=3, step_s=0.5)
    bench.commit(A)
    bench.set(A, activity=d.Activity.SECTION, section="evaluate", section_timeout_s=300.0)
    hung = bench.wait(6.0)
    assert hung is not None and hung.workers == (A, B) and hung.step == 3


def test_a_finished_worker_waits_as_long_as_it_likes() -> None:
    bench = Bench(A, B, hang_timeout_s=5.0)
    bench.enter(A, B)
    bench.train(A, B, num_steps=3, step_s=0.5)
    bench.set(A, activity=d.Activity.FINISHED)
    for _ in range(40):
        bench.commit(B)
        assert bench.wait(0.5) is None
    hung = bench.wait(6.0)
    assert hung is not None and hung.workers == (B,)


def test_a_finished_worker_has_to_return_from_main_once_it_was_told() -> None:
    bench = Bench(A, B, hang_timeout_s=5.0, first_step_timeout_s=60.0)
    bench.enter(A, B)
    bench.set(A, activity=d.Activity.FINISHED)
    bench.set(B, activity=d.Activity.FINISHED)
    assert bench.wait(100.0) is None
    bench.detector.close(bench.now_s)
    bench.set(B, activity=d.Activity.STARTING)  # code after main()
    assert bench.wait(59.0) is None
    hung = bench.wait(2.0)
    assert hung is not None and hung.workers == (A,)


@pytest.mark.parametrize("pause_s", [8.0, 3600.0])
def test_a_pause_of_the_whole_machine_is_no_hang(pause_s: float) -> None:
    bench = Bench(A, hang_timeout_s=5.0)
    bench.enter(A)
    bench.train(A, num_steps=3, step_s=0.5)
    assert bench.wait(0.4) is None
    bench.now_s += pause_s  # nobody ran
    assert bench.look() is None
    assert bench.wait(3.0) is None  # at most one quantum was added
    assert bench.wait(2.0) is not None


def test_a_pause_is_no_step_time() -> None:
    bench = Bench(A)
    bench.enter(A)
    bench.train(A, num_steps=8, step_s=1.0)
    bench.now_s += 600.0
    assert bench.look() is None
    bench.commit(A)
    assert bench.look() is None
    assert bench.detector.step_timeout_s == 30.0


def test_an_agent_that_is_always_late_still_finds_the_hang() -> None:
    bench = Bench(A, hang_timeout_s=8.0)
    bench.enter(A)
    bench.train(A, num_steps=3, step_s=0.5)
    for _ in range(9):
        bench.now_s += 4.0
        if bench.look():
            return
    pytest.fail("no verdict within the factor at which the agent is starved")


def test_a_long_step_that_passes_after_a_false_alarm_is_remembered() -> None:
    """One collective takes 45 s every so often."""
    bench = Bench(A)
    bench.enter(A)
    bench.train(A, num_steps=8, step_s=1.0)
    assert bench.stand_still(31.0)
    bench.detector.stop()
    bench.generation = 1
    bench.detector.watch(1, [A], bench.now_s)
    bench.enter(A)
    bench.train(A, num_steps=1, step_s=45.0)
    bench.train(A, num_steps=5, step_s=1.0)
    assert bench.detector.step_timeout_s == pytest.approx(135.0, abs=1.0)
    assert not bench.stand_still(45.0)


def test_a_first_step_without_a_suspicion_teaches_nothing() -> None:
    bench = Bench(A)
    bench.enter(A)
    bench.train(A, num_steps=1, step_s=100.0)
    bench.train(A, num_steps=5, step_s=1.0)
    assert bench.detector.step_timeout_s == 30.0


def test_the_longest_step_is_forgotten_after_a_while() -> None:
    bench = Bench(A)
    bench.enter(A)
    bench.train(A, num_steps=5, step_s=1.0)
    bench.train(A, num_steps=1, step_s=20.0)
    bench.train(A, num_steps=200, step_s=0.7)
    assert bench.detector.step_timeout_s == pytest.approx(60.0, abs=1.0)
    for _ in range(2):
        bench.now_s += d.LATELY_S + 1
        assert bench.look() is None
    bench.train(A, num_steps=5, step_s=1.0)
    assert bench.detector.step_timeout_s == 30.0


def test_the_pace_is_told_when_it_has_moved_by_more_than_a_factor_of_two() -> None:
    bench = Bench(A)
    bench.enter(A)
    bench.train(A, num_steps=10, step_s=1.0)
    bench.train(A, num_steps=100, step_s=1.5)
    bench.train(A, num_steps=100, step_s=4.0)
    first, second = bench.paces
    assert first == pytest.approx(1.0)
    assert 2.0 < second <= 4.0


def test_many_steps_between_two_looks_count_as_their_mean() -> None:
    bench = Bench(A)
    bench.enter(A)
    bench.train(A, num_steps=2, step_s=0.5)
    for _ in range(20):
        bench.now_s += POLL_S
        bench.set(A, step=bench.pulses[A].step + 10, commit_s=bench.now_s)
        bench.look()
    assert bench.detector.usual_step_s == pytest.approx(0.01)


class TestUnmodified:
    @staticmethod
    def training(**limits) -> Bench:
        bench = Bench(A, B, managed=False, **limits)
        for ticks in range(1, 5):
            bench.set(A, ticks=ticks)
            bench.set(B, ticks=ticks)
            bench.wait(0.1)
        return bench

    def test_work_and_the_wait_for_it_are_left_to_torch(self) -> None:
        bench = self.training()
        bench.waiting = (A,)
        assert bench.wait(2000.0) is None
        assert not bench.stills and not bench.long_works

    def test_ranks_that_all_wait_are_reported_after_the_learned_time(self) -> None:
        bench = self.training()
        assert not bench.stand_still(29.0)
        assert bench.stand_still(2.0)
        assert bench.stills[0][1].waiting == (A, B)

    def test_a_stopped_rank_counts_as_waiting(self) -> None:
        bench = self.training()
        bench.waiting = (A,)
        bench.set(B, is_stopped=True)
        assert bench.wait(31.0) is None
        ((_, still),) = bench.stills
        assert (still.waiting, still.stopped) == ((A, B), (B,))

    def test_the_detection_can_be_turned_off(self) -> None:
        assert not self.training(is_off=True).stand_still(2000.0)

    def test_nothing_is_watched_before_the_first_tick(self) -> None:
        bench = Bench(A, managed=False, hang_timeout_s=5.0)
        assert bench.wait(1000.0) is None

    def test_from_the_first_tick_on_the_timeout_holds(self) -> None:
        bench = Bench(A, managed=False, hang_timeout_s=5.0)
        bench.wait(10.0)
        bench.set(A, ticks=1)
        bench.look()
        assert bench.wait(4.8) is None
        hung = bench.wait(0.5)
        assert hung is not None and "tick 1" in hung.note

    def test_the_pace_comes_from_ticks(self) -> None:
        bench = Bench(A, managed=False)
        for _ in range(10):
            bench.wait(2.0)
            bench.set(A, ticks=bench.pulses[A].ticks + 1)
            bench.look()
        assert bench.paces == [pytest.approx(2.0)]


# ---------------------------------------------------------------- services


def training_node(turn: float | None) -> Bench:
    bench = Bench(A, B, hang_timeout_s=10.0)
    bench.excuses = Excuses(bench.detector, 0, turn)
    bench.enter(A, B)
    bench.train(A, B, num_steps=3, step_s=0.2)
    return bench


def wait_for_service(bench: Bench) -> d.WorkersHung | None:
    """Let worker A wait for one poll."""
    bench.waited_s[A] += POLL_S
    return bench.wait(POLL_S)


def test_a_wait_for_a_service_excuses_all_nodes_and_only_the_first_one_asks() -> None:
    nodes = first, second, third = [training_node(turn) for turn in (0.0, 0.3, 0.6)]
    for _ in range(290):
        num_before = first.num_requests
        assert not (wait_for_service(first) or wait_for_service(second) or third.wait(POLL_S))
        for node in nodes if first.num_requests > num_before else ():
            node.excuses.excuse(0)
    assert [node.num_requests for node in nodes] == [14, 0, 0]
    assert all(node.wait(10.5) for node in nodes), "a hang after the wait is found"
    assert first.num_requests > 16, "a request without an answer is repeated"


def test_a_wait_for_a_service_excuses_no_stopped_process() -> None:
    bench = training_node(None)
    bench.set(B, is_stopped=True)
    (hung,) = filter(None, [wait_for_service(bench) for _ in range(110)])
    assert hung.workers == (B,) and not bench.num_requests


def test_short_steps_with_waits_need_no_excuse() -> None:
    bench = training_node(0.0)
    for _ in range(20):
        wait_for_service(bench)
        bench.train(A, B, num_steps=1, step_s=1.0)
    bench.train(A, B, num_steps=1, step_s=1.0)
    assert bench.wait(10.5) and not bench.num_requests


@pytest.mark.parametrize(
    ("activity", "waits", "generation", "is_reported"),
    [
        (d.Activity.BUILDING, True, 0, True),
        (d.Activity.RESTORING, False, 0, True),
        (d.Activity.BUILDING, False, 0, False),  # it works, and needs no other rank
        (d.Activity.RESTORING, True, -1, False),  # the order is late
    ],
)
def test_a_wait_for_a_rank_that_has_returned_is_reported_soon(
    activity: d.Activity, waits: bool, generation: int, is_reported: bool
) -> None:
    bench = Bench(A, B)
    bench.enter(A, activity=d.Activity.BUILDING)
    bench.enter(B, activity=activity)
    bench.waiting = (B,) * waits
    bench.wait(20.0)
    bench.set(A, activity=d.Activity.FINISHED)
    bench.detector.note_return(generation)
    bench.wait(d.DESERTED_S - 1.0)
    assert not bench.stills, "the last collective may still end"
    bench.wait(2.0)
    assert [still.waiting for _, still in bench.stills] == [(B,)] * is_reported
