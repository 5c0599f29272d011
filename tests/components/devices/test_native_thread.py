"""A native thread makes all of its calls or none, also while Python cannot run."""

import ctypes
import os
import signal

import psutil
import pytest

from resilient.core.devices.native_thread import NativeThread, libc
from resilient.core.protocol.page import Page
from tests.support.waiting import wait_until


@pytest.fixture
def page():
    yield (page := Page.create())
    page.close()


def test_another_process_starts_the_calls_while_this_one_keeps_the_gil(page):
    read_end, write_end = os.pipe()
    text, found = ctypes.create_string_buffer(b"done"), ctypes.create_string_buffer(5)
    wait = libc.sem_wait, page.new_abort_semaphore()
    thread = NativeThread([wait], [(libc.write, write_end, ctypes.addressof(text), 4)])
    with_gil = ctypes.PyDLL(None)
    if not (pid := os.fork()):
        with_gil.usleep(50_000)  # an earlier post must work, too
        page.post_abort()
        os._exit(thread.close())
    assert with_gil.read(read_end, found, 4) == 4 and found.value == b"done"
    assert thread.close() and os.waitpid(pid, 0)[1] == 0
    os.close(read_end)
    os.close(write_end)


def test_neither_a_signal_nor_an_old_post_starts_the_calls(page):
    page.new_abort_semaphore()
    page.post_abort()
    word, num_threads = ctypes.c_int64(1), psutil.Process().num_threads()
    clear = libc.memset, ctypes.addressof(word), 0, 8
    thread = NativeThread([(libc.sem_wait, page.new_abort_semaphore())], [clear])
    signal.pthread_kill(thread._id.value, signal.SIGINT)
    assert not thread.close() and word.value == 1
    wait_until(lambda: psutil.Process().num_threads() <= num_threads, "the thread is gone")


def test_a_close_at_any_moment_tells_what_has_happened(page):
    for number in range(300):
        word = ctypes.c_int64(2)
        calls = [(libc.memset, ctypes.addressof(word), value, 1) for value in (1, 0)]
        thread = NativeThread([(libc.usleep, number)], calls)
        libc.usleep(150)
        assert (thread.close(), word.value) in ((True, 0), (False, 2))
