"""A step uses the pages of the step before, and a replacement has them before its first step."""

import os
import sys

import pytest

from resilient.core.devices import heap
from tests.support.commands import run

PROGRAM = """
import sys, threading
from resilient.core.devices import heap
heap.keep_freed_memory(heap.private_bytes() + (int(sys.argv[1]) << 20))
for thread in set(threading.enumerate()) - {threading.current_thread()}:
    thread.join()
before = heap.private_bytes()
gradients = [b"x" * (10 << 20) for _ in range(8)]
print(heap.private_bytes() - before >> 20)
"""


@pytest.mark.skipif(
    tuple(map(int, os.uname().release.split(".")[:2])) < (5, 14), reason="needs Linux 5.14"
)
def test_the_expected_memory_is_not_fresh():
    cold, warm = (
        int(run([sys.executable, "-c", PROGRAM, mib], capture_output=True, check=True).stdout)
        for mib in ("0", "90")
    )
    assert warm < 5 and cold > 70


IN_THREAD = """
import threading
from resilient.core.devices import heap
heap.keep_freed_memory()
before = heap.private_bytes()
thread = threading.Thread(target=lambda: [b"x" * (30 << 20) for _ in range(4)])
thread.start()
thread.join()
print(heap.private_bytes() - before >> 20)
"""


def test_another_thread_keeps_its_freed_memory_too():
    """Otherwise the threads of gloo pay for the gathered parameters of FSDP2 in each step."""
    assert int(run([sys.executable, "-c", IN_THREAD], capture_output=True, check=True).stdout) > 110


@pytest.mark.parametrize(
    ("limit", "further", "has_room"),
    [(1 << 60, None, True), (100, None, False), (100, 10, True), (100, 11, False)],
)
def test_under_a_limit_only_a_rank_that_is_known_to_be_small_keeps_it(
    monkeypatch, limit, further, has_room
):
    monkeypatch.setattr(heap, "total_and_free_bytes", lambda: (limit, 60))
    assert heap.has_room(further) == has_room
