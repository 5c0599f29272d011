"""A part outlives a real process, is used only if it is whole, and leaves no memory behind."""

import ctypes
import os
import resource
import signal
import sys
import threading
import time
import traceback
import weakref
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path

import psutil
import pytest
import torch
from torch.utils.dlpack import from_dlpack, to_dlpack

from resilient.core.protocol.model import StateCopy
from resilient.core.state.snapshot import StateSnapshot, Tensors
from resilient.core.state.tensor_memory import is_own_memory, take_over
from resilient.core.state.watch import WriteWatch
from resilient.core.torch_private.tensors import mark_memory, take_marks
from resilient.errors import CheckpointError, CheckpointMissing
from resilient.ext.arena import arena as arena_module
from resilient.ext.arena import host
from resilient.ext.arena.arena import Arena
from resilient.ext.arena.fills import Fills, Record
from resilient.ext.arena.node_arenas import NodeArenas, start_of
from tests.components.state.test_watch import num_lines_in
from tests.support.waiting import wait_until

LABEL = StateCopy(7, "arena", 0, 1, 2, 5)
LARGE_BYTES = 3 << 20


@pytest.fixture
def node() -> NodeArenas:
    node = NodeArenas.create()
    weakref.finalize(node, os.close, node.fd)  # a block needs the file when it is collected
    return node


def used_bytes(node: NodeArenas) -> int:
    return os.fstat(node.fd).st_blocks * 512


def shared_ranges() -> list[range]:
    """Return the addresses at which this process shares a file of arenas."""
    lines = [line.split() for line in Path("/proc/self/maps").read_text().splitlines()]
    spans = (line[0].split("-") for line in lines if "s" in line[1] and "arenas" in str(line))
    return [range(int(first, 16), int(end, 16)) for first, end in spans]


def is_shared(tensor: torch.Tensor) -> bool:
    return any(tensor.data_ptr() + tensor.nbytes // 2 in pages for pages in shared_ranges())


def tensors() -> Tensors:
    flat = torch.arange(20_000.0)
    return {
        "large": torch.arange(LARGE_BYTES / 4),
        "transposed": flat[:10_000].view(50, 200).t(),
        "padded": flat[10_000:19_000],
        "small": torch.arange(3, dtype=torch.bfloat16),
        "counter": torch.tensor(7),
        "empty": torch.empty(0, 4),
    }


def sealed(arena: Arena, state: Tensors) -> Tensors:
    arena.seal(LABEL, StateSnapshot(LABEL.step, parameters=state), WriteWatch(state))
    return state


def in_killed_process(node: NodeArenas, work: Callable[[Arena], object]) -> None:
    """Do some work in a child, which is then killed. An error in the child fails the test."""
    if not (pid := os.fork()):
        try:
            torch.set_num_threads(1)
            _kept = (arena := Arena(node)), work(arena)
            os.kill(os.getpid(), signal.SIGKILL)
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(1)
    assert os.waitpid(pid, 0)[1] == signal.SIGKILL


def assert_equal(got: Tensors, expected: Tensors) -> None:
    torch.testing.assert_close(got, expected, rtol=0, atol=0)


def test_each_successor_trains_in_the_same_memory(node):
    def succeed(arena: Arena) -> None:
        arena.open(LABEL, adopts=True)  # a fault interrupts the first restore
        assert arena.labels() == [LABEL] and not node.orphans()
        assert_equal(sealed(arena, arena.open(LABEL, adopts=True).tensors), tensors())
        assert arena.entered_bytes == 0

    in_killed_process(node, lambda arena: sealed(arena, tensors()))
    for _ in range(2):
        in_killed_process(node, succeed)
    assert LARGE_BYTES < used_bytes(node) < 1.1 * LARGE_BYTES
    read = Arena(node).open(LABEL).tensors
    assert_equal(read, tensors())
    assert not is_own_memory(read["large"])


def test_a_parameter_without_memory_takes_a_block_and_keeps_it(node):
    def restore(arena: Arena) -> None:
        old = sealed(arena, {"large": tensors()["large"]})["large"]
        record: Record = {}
        for _ in range(2):  # the second call puts the fill off
            torch.manual_seed(0)
            (fills := Fills(record, puts_off=True)).begin()
            fills.end([new := torch.empty(old.shape).normal_()], allocates=False)
            take_over(new, old)
            fills.close(is_restored=True)
        del old
        assert_equal(sealed(arena, {"large": new})["large"], tensors()["large"])
        assert is_shared(new) and arena.entered_bytes == LARGE_BYTES

    in_killed_process(node, restore)


def test_the_arena_of_a_living_process_is_neither_offered_nor_freed(node):
    def look(other: Arena) -> None:
        other.sweep(lambda label: False)
        assert other.labels() == []

    def live(arena: Arena) -> None:
        state = sealed(arena, tensors())
        in_killed_process(NodeArenas(node.fd), look)
        assert_equal(state, tensors())

    in_killed_process(node, live)


@pytest.mark.parametrize("damage", ["write", "exchange", "description", "unseal", "distrust"])
def test_a_doubtful_arena_is_refused_and_freed(node, damage):
    def die(arena: Arena) -> Tensors:
        words = (state := sealed(arena, tensors()))["large"].view(torch.int64)[999:-999]
        {
            "write": lambda: words[-1:].bitwise_xor_(1),
            "exchange": lambda: words[:2].copy_(words[:2].flip(0)),
            "description": lambda: os.pwrite(node.fd, b"?", start_of(0) + 20),
            "unseal": arena.unseal,
            "distrust": lambda: arena.distrust(),
        }[damage]()
        return state

    in_killed_process(node, die)
    with pytest.raises(CheckpointMissing):
        Arena(node).open(LABEL)
    Arena(node).sweep(lambda label: True)
    assert not node.records() and used_bytes(node) < 100_000


@pytest.mark.parametrize("is_watched", [False, True])
def test_a_seal_has_the_checksums_of_the_commit_and_reads_only_the_rest(node, is_watched):
    def write_and_seal(arena: Arena) -> Tensors:
        state = tensors()
        watch = WriteWatch(state if is_watched else {"small": state["small"]})
        state["large"][9000] = -1
        arena.seal(LABEL, StateSnapshot(LABEL.step, parameters=state), watch)
        return state

    in_killed_process(node, write_and_seal)
    with pytest.raises(CheckpointMissing) if is_watched else nullcontext():
        assert Arena(node).open(LABEL).tensors["large"][9000] == -1


def test_a_usual_seal_has_no_loop_over_the_tensors_and_follows_a_new_one(node):
    def train(arena: Arena) -> None:
        state = {str(index): torch.zeros(5000 if index % 2 else 3) for index in range(600)}
        sealed(arena, sealed(arena, state))
        assert num_lines_in(sealed, arena, state) < len(state)
        state["1"].data = torch.zeros(5000)
        for _ in range(3):
            torch._foreach_add_(list(state.values()), 1)
            sealed(arena, state)

    in_killed_process(node, train)
    assert torch.cat(list(Arena(node).open(LABEL).tensors.values())).eq(3).all()


def test_a_tensor_in_a_block_takes_marks(node):
    def watch(arena: Arena) -> None:
        large = sealed(arena, tensors())["large"]
        for use, keeps_mark in (torch.Tensor.max, True), (torch.Tensor.neg_, False):
            assert mark_memory(large)
            use(large.data)
            assert bool(*take_marks([large])) == keeps_mark and is_shared(large)

    in_killed_process(node, watch)


def test_replaced_tensors_do_not_leak(node):
    def replace(arena: Arena) -> None:
        for _ in range(10):
            state = sealed(arena, tensors())
        assert arena.entered_bytes < 2 * LARGE_BYTES  # they are copied instead
        for _ in range(10):
            state = sealed(arena, sealed(arena, tensors()))
            assert is_shared(state["large"])
        assert used_bytes(node) < 1.1 * LARGE_BYTES and len(shared_ranges()) == 2

    in_killed_process(node, replace)


VIEWS: dict[str, Callable[[torch.Tensor], torch.Tensor]] = {
    "DLPack": lambda tensor: from_dlpack(to_dlpack(tensor)),
    "address": lambda tensor: torch.frombuffer(
        (ctypes.c_char * tensor.nbytes).from_address(torch._C.TensorBase.data_ptr(tensor)),
        dtype=tensor.dtype,
    ),
    "slice": lambda tensor: torch.empty(0).set_(tensor.untyped_storage()[:]),
    "NumPy": lambda tensor: torch.from_numpy(tensor.numpy()),
    "process": lambda tensor: tensor.share_memory_().view(-1),
}


def test_each_earlier_view_shows_and_writes_the_tensor_in_each_phase(node):
    def use(arena: Arena) -> None:
        state = {name: torch.zeros(50_001) for name in VIEWS}
        views = {name: view_of(state[name]) for name, view_of in VIEWS.items()}

        def check(*shared: str) -> None:
            for name, tensor in state.items():
                expected = tensor + 3
                tensor.add_(1), views[name].add_(2)
                assert torch.equal(tensor, expected) and torch.equal(views[name], expected), name
                assert is_shared(tensor) == (name in shared), name

        for _ in range(2):
            sealed(arena, state)
            check("DLPack", "address", "slice")
            arena.leave()
            check()
            assert not node.records() and used_bytes(node) < 10_000
        for name, old in state.items():  # a restore does not give a new tensor another address
            view = VIEWS["address"](new := torch.zeros_like(old))
            take_over(new, sealed(arena, state)[name])
            assert torch.equal(view, old) and view.data_ptr() == new.data_ptr()

    in_killed_process(node, use)
    assert_equal(Arena(node).open(LABEL).tensors, dict.fromkeys(VIEWS, torch.full([50_001], 12.0)))


@pytest.mark.slow
@pytest.mark.parametrize("holds_gil", [False, True])
def test_no_write_of_another_thread_is_lost(node, holds_gil):
    def race(arena: Arena) -> None:
        large, has_ended, counts = torch.zeros(4 << 20), threading.Event(), []
        raw = (ctypes.c_float * len(large)).from_address(large.data_ptr())

        def write() -> None:
            while not has_ended.is_set():
                if holds_gil:
                    raw[5000] += 1
                else:
                    large.add_(1)
                counts.append(1)

        # An audit hook, such as that of filelock, may give the GIL to the other thread.
        sys.addaudithook(lambda event, _: event == "ctypes.call_function" and time.sleep(0))
        (thread := threading.Thread(target=write)).start()
        wait_until(lambda: counts, "the thread writes")
        for _ in range(5):
            assert arena.take_in({"large": large})
            arena.leave()
        has_ended.set()
        thread.join()
        assert (large[5000] if holds_gil else large).eq(len(counts)).all()

    in_killed_process(node, race)


def test_a_resized_storage_gives_private_pages_back(node):
    def resize(arena: Arena) -> None:
        large = sealed(arena, {"large": torch.ones(9000)})["large"]
        assert is_shared(large) and large.resize_(99_000)[:9000].eq(1).all()
        sealed(arena, {"large": large.fill_(2)})
        assert not shared_ranges()

    in_killed_process(node, resize)
    assert Arena(node).open(LABEL).tensors["large"].eq(2).all()


@pytest.mark.parametrize("reason", ["NumPy", "userfaultfd"])
def test_a_seal_says_why_too_much_stays_outside(node, reason):
    def refuse(arena: Arena) -> None:
        state = tensors()
        if reason == "NumPy":
            state["large"].numpy()
        else:
            host._USERFAULTFD = -1
            host._problem_of_kernel.cache_clear()
        assert not is_shared(sealed(arena, state)["large"]) and arena.keeps_own_part()
        arena_module.MAX_COPIED_BYTES = LARGE_BYTES // 2
        with pytest.raises(CheckpointError, match=f"^large .* {reason}"):
            sealed(arena, state)

    in_killed_process(node, refuse)
    assert not node.orphans()


def test_a_small_part_of_a_storage_enters_if_it_is_too_large_for_a_copy(node):
    def seal(arena: Arena) -> None:
        state = {"share": tensors()["large"].chunk(4)[1]}
        assert not is_shared(sealed(arena, state)["share"])
        arena_module.MAX_COPIED_BYTES = LARGE_BYTES // 8
        assert is_shared(sealed(arena, state)["share"])

    in_killed_process(node, seal)
    assert node.orphans()


def limit_addresses() -> None:
    size = psutil.Process().memory_info().vms + LARGE_BYTES
    resource.setrlimit(resource.RLIMIT_AS, (size, resource.RLIM_INFINITY))


def break_the_hook() -> None:
    host._map_at = None  # type: ignore[assignment]


@pytest.mark.parametrize(
    ("hinder", "fork", "failure"),
    [
        (lambda: None, os.fork, None),
        (limit_addresses, os.fork, None),
        (lambda: setattr(host, "free_memory_bytes", int), os.fork, -signal.SIGSEGV),
        (break_the_hook, os.fork, os.EX_OSERR),
        (lambda: None, ctypes.PyDLL(None).fork, -signal.SIGSEGV),
    ],
    ids=["usual", "no_addresses", "no_memory", "broken_hook", "no_hooks"],
)
def test_a_forked_child_has_the_values_of_its_moment_or_none(node, hinder, fork, failure):
    def use(arena: Arena) -> None:
        large = sealed(arena, {"large": torch.zeros(LARGE_BYTES)})["large"]
        signal.signal(signal.SIGSEGV, signal.SIG_DFL)
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        hinder()
        for value in range(2):
            gate = os.eventfd(0)
            if not (pid := fork()):
                os.eventfd_read(gate)
                found = int(large.max())
                large.fill_(-1)
                os._exit(found)
            large += 1
            os.eventfd_write(gate, 1)
            assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == (failure or value)
            assert large.min() == value + 1 and is_shared(large)

    in_killed_process(node, use)
