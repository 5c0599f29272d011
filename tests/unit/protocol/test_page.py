"""The progress page: what one process writes another reads."""

import os
import time
from collections.abc import Iterator

import pytest

from resilient.core.protocol import page as pages
from resilient.core.protocol.activity import Activity
from resilient.core.protocol.page import Page, StepTimes
from resilient.ext.inject.fired import fired_on, mark_fired


@pytest.fixture
def page() -> Iterator[Page]:
    made = Page.create("test")
    yield made
    made.close()


def test_the_times_of_the_newest_steps_can_be_read(page: Page) -> None:
    assert page.step_times(0) == []
    for step in range(1, 100):
        if step != 90:  # the first one of a generation has no times
            page.add_times(StepTimes(step, 1, 2, 3, step))
        page.commit(step)
    page.add_times(StepTimes(100, 1, 2, 3, 100))  # not committed yet
    assert [times.step for times in page.step_times(88)] == [89, *range(91, 100)]
    assert len(page.step_times(0)) == pages.NUM_READABLE - 1


def test_an_injected_fault_has_an_age_until_the_next_commit(page: Page) -> None:
    assert page.read().fault_age_s(time.monotonic_ns()) is None
    page.mark_fault()
    reading = page.read()
    assert reading.fault_age_s(reading.fault_ns + 2 * 10**9) == 2.0
    page.commit(1)
    assert page.read().fault_age_s(time.monotonic_ns()) is None


def test_what_is_written_is_read_through_another_mapping(page: Page) -> None:
    before_ns = time.monotonic_ns()
    reader = Page(os.dup(page.fd))
    try:
        fresh = reader.read()
        assert (fresh.generation, fresh.step, fresh.durable_step) == (-1, 0, None)
        assert fresh.activity is Activity.STARTING and fresh.commit_ns == 0
        page.enter(4)
        page.act(Activity.TRAINING)
        page.commit(17)
        page.set_durable_step(10)
        mark_fired(page, 2)
        page.tick()
        page.tick()
        page.enter_section("evaluate", 5_000)
        seen = reader.read()
        assert (seen.generation, seen.step, seen.ticks) == (4, 17, 2)
        assert (seen.activity, seen.section) == (Activity.SECTION, "evaluate")
        assert (seen.section_timeout_ns, seen.durable_step) == (5_000, 10)
        assert fired_on(reader) == 0b100
        assert before_ns <= seen.commit_ns <= seen.fault_ns <= seen.progress_ns
        page.leave_section(Activity.TRAINING)
        left = reader.read()
        assert (left.activity, left.section, left.section_timeout_ns) == (Activity.TRAINING, "", 0)
    finally:
        reader.close()


def test_a_long_name_of_a_section_is_cut_and_never_breaks_the_reader(page: Page) -> None:
    page.enter_section("é" * 500, 0)
    name = page.read().section
    assert name.startswith("é" * 60) and len(name.encode()) <= pages.TEXT_BYTES + 2


def test_an_unknown_activity_is_no_error(page: Page) -> None:
    page.words[pages._ACTIVITY] = 99
    assert page.read().activity is Activity.STARTING


def test_nothing_is_left_open() -> None:
    before = len(os.listdir("/proc/self/fd"))
    for _ in range(20):
        page = Page.create("leak")
        page.read()
        page.close()
    assert len(os.listdir("/proc/self/fd")) == before
