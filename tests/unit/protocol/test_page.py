"""The progress page: what one process writes another reads, and no kill makes it lie."""

import os
import random
import signal
import time
from collections.abc import Iterator
from unittest.mock import patch

import pytest

from resilient.core.protocol import page as pages
from resilient.core.protocol.activity import Activity
from resilient.core.protocol.page import Page, StepTimes
from resilient.ext.inject.fired import fired_on, mark_fired
from tests.support.clock import Deadline
from tests.support.forms import slow
from tests.support.seeds import SEED


@pytest.fixture
def page() -> Iterator[Page]:
    made = Page.create("test")
    yield made
    made.close()


def small_state(step: int, kind: int, size: int, every: int = 1) -> bytes:
    """Content that says which write it is of, all over; sizes differ. It changes with every
    `every`-th write."""
    number = (2 * step + kind) // every
    word = number.to_bytes(7, "little") + b"\xa5"
    return word * (size // 8 + number * 7 % 50)


def write_for_ever(page: Page, size: int, every: int) -> None:
    """As a worker does: at the commit, and after a section."""
    step, data = 0, b""
    while True:
        step += 1
        for kind in (0, 1):
            new = small_state(step, kind, size, every)
            data = data if data == new else new  # the same object again where nothing changed
            page.keep(step, data)
        page.commit(step)


def kill_a_writer(page: Page, size: int, every: int, rng: random.Random) -> int:
    """Runs a writer, kills it at some moment after a few steps; returns its committed steps."""
    pid = os.fork()
    if pid == 0:
        try:
            write_for_ever(page, size, every)
        finally:
            os._exit(1)
    wanted = 2 + rng.randrange(7)
    deadline = Deadline(20)
    while page.read().step < wanted:
        assert not deadline.has_passed(), f"the writer got to {page.read().step} of {wanted}"
        time.sleep(0.0002)
    time.sleep(rng.uniform(0, 0.002))  # any moment will do
    os.kill(pid, signal.SIGKILL)
    assert os.waitpid(pid, 0)[1] == signal.SIGKILL
    return page.read().step


def records_of(page: Page) -> list[list[int]]:
    """sequence, step, length, checksum of each."""
    return [list(page.words[at : at + pages._RECORD_WORDS]) for at in pages._STARTS]


@pytest.mark.slow
@pytest.mark.parametrize("every", [1, slow(2), slow(3), slow(5), slow(1000)])
@pytest.mark.parametrize("size", [200, 1_000_000], ids=["small", "large"])
def test_a_writer_that_is_killed_at_any_moment_leaves_its_last_two_steps(
    size: int, every: int
) -> None:
    rng = random.Random(SEED + size + every)
    num_kills, torn, deadline = 0, 0, Deadline(30)
    # The scheduler decides where a kill falls, so go on until some have fallen into a write.
    while num_kills < 15 or (size > 100_000 and every == 1 and torn <= 2):
        assert num_kills < 15 or not deadline.has_passed(), "too few kills fell into a write"
        num_kills += 1
        page = Page.create("victim")
        try:
            step = kill_a_writer(page, size, every, rng)
            torn += any(sequence == 0 for sequence, *_ in records_of(page))
            for kept_step in range(max(0, step - 5), step + 3):
                data = page.kept(kept_step)
                right = {small_state(kept_step, kind, size, every) for kind in (0, 1)}
                assert data is None or data in right, f"wrong bytes for step {kept_step}"
            assert page.kept(step) == small_state(step, 1, size, every), f"step {step} is lost"
            # The one before may still be asked for until the next one's gradients have left, that
            # is, until the next step is kept too: by then every rank has committed this one.
            before = page.kept(step - 1)
            assert (
                before == small_state(step - 1, 1, size, every) or page.kept(step + 1) is not None
            )
        finally:
            page.close()


def test_the_times_of_the_newest_steps_can_be_read(page: Page) -> None:
    assert page.step_times(0) == []
    for step in range(1, 100):
        if step != 90:  # the first one of a generation has no times
            page.add_times(StepTimes(step, 1, 2, 3, step))
        page.commit(step)
    page.add_times(StepTimes(100, 1, 2, 3, 100))  # not committed yet
    assert [times.step for times in page.step_times(88)] == [89, *range(91, 100)]
    assert len(page.step_times(0)) == pages.NUM_READABLE - 1


class Stopped(Exception):
    pass


class TornPage(Page):
    def keep(self, step: int, data: bytes) -> None:
        with patch("zlib.crc32", side_effect=Stopped):  # it follows the copy of the bytes
            super().keep(step, data)


def contents_of(page: Page) -> list[bytes]:
    starts = range(pages.HEADER_BYTES, pages.PAGE_BYTES, pages.AREA_BYTES)
    return [page._map[: pages.HEADER_BYTES], *(os.pread(page.fd, 512, start) for start in starts)]


def write_contents(page: Page, contents: list[bytes]) -> None:
    starts = [0, *range(pages.HEADER_BYTES, pages.PAGE_BYTES, pages.AREA_BYTES)]
    for start, data in zip(starts, contents, strict=True):
        os.pwrite(page.fd, data, start)


@pytest.mark.parametrize("seed", range(10))
def test_whatever_is_torn_only_that_write_is_lost(page: Page, seed: int) -> None:
    """Before each write, one that stops half way is tried: the three before it stand."""
    rng = random.Random(seed)
    data = rng.randbytes(300)
    written: list[tuple[int, bytes]] = []
    torn = TornPage(os.dup(page.fd))
    try:
        for step in range(1, 60):
            before = contents_of(page)
            with pytest.raises(Stopped):  # the bytes are there, the record is not
                torn.keep(step, rng.randbytes(rng.randrange(1, 400)))
            assert [page.kept(old) for old, _ in written[-3:]] == [old for _, old in written[-3:]]
            assert page.kept(step) is None
            write_contents(page, before)
            if rng.random() < 0.5:
                data = rng.randbytes(rng.randrange(1, 400))
            page.keep(step, data)
            written.append((step, data))
            assert [page.kept(old) for old, _ in written[-4:]] == [old for _, old in written[-4:]]
    finally:
        torn.close()


@pytest.mark.parametrize("offset", [0, 8, 40, 4000])
def test_damage_in_an_area_is_noticed(page: Page, offset: int) -> None:
    page.keep(5, small_state(5, 0, 8000))
    assert page.kept(5) is not None
    (byte,) = os.pread(page.fd, 1, pages.HEADER_BYTES + offset)
    os.pwrite(page.fd, bytes([byte ^ 0x40]), pages.HEADER_BYTES + offset)
    assert page.kept(5) is None


@pytest.mark.parametrize("word", range(pages._RECORD_WORDS))
@pytest.mark.parametrize("bit", [0, 6, 40, 63])
def test_damage_in_a_record_is_noticed(page: Page, word: int, bit: int) -> None:
    page.keep(5, small_state(5, 0, 8000))
    index = pages._RECORDS + word
    flipped = (page.words[index] & (2**64 - 1)) ^ (1 << bit)
    page.words[index] = flipped - 2**64 if flipped >= 2**63 else flipped
    found = page.kept(5)
    # A sequence number that is damaged only changes which copy is the newer one.
    assert found is None or (word == 0 and found == small_state(5, 0, 8000))


def test_many_writes_within_a_step_spare_the_step_before(page: Page) -> None:
    for data in (b"earlier", b"at the commit"):
        page.keep(3, data)
    for number in range(10):
        page.keep(4, bytes([number]))
        assert (page.kept(3), page.kept(4)) == (b"at the commit", bytes([number]))


def test_a_tail_counts_only_with_its_ticket(page: Page) -> None:
    page.keep(3, b"earlier")
    area = page.keep(3, b"head", device_bytes=16)
    words = memoryview(page.map_areas(16)[area]).cast("Q")
    right = page.ticket_base(area) + 7
    for ticket, tail in (words[0], 7), (0, 7), (right, 6):  # late, refused, damaged
        words[0], words[1] = ticket, tail
        assert page.kept(3) == b"earlier"
    words[1] = 7
    assert page.kept(3) == b"head" + words[1:].tobytes()


def test_records_without_a_ticket_do_not_displace_those_that_count(page: Page) -> None:
    page.keep(1, b"counts")
    for step in 2, 3:
        page.keep(step, b"head", device_bytes=8)
    for _ in range(10):
        page.keep(4, b"")
    assert list(map(page.kept, (1, 2, 3))) == [b"counts", None, None]


def test_the_newest_of_two_states_of_one_step_counts(page: Page) -> None:
    page.keep(3, b"earlier")
    page.keep(3, b"at the commit")
    assert page.kept(3) == b"at the commit"
    assert page.kept(2) is None and page.kept(4) is None


def test_a_state_may_be_empty_and_may_be_too_large(page: Page) -> None:
    page.keep(1, b"")
    page.keep(2, bytes(pages.AREA_BYTES + 1))
    assert page.kept(2) is None and page.kept(1) == b""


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
        page.keep(1, b"x")
        page.read()
        page.kept(1)
        page.close()
    assert len(os.listdir("/proc/self/fd")) == before
