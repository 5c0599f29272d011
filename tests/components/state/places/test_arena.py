"""A part outlives a real process, is used only if it is whole, and leaves no memory behind."""

from __future__ import annotations

import io
import os
import signal
import threading
import traceback
import warnings
import weakref
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from resilient.errors import CheckpointError, CheckpointMissing
from resilient.protocol.arenas import NodeArenas, start_of
from resilient.protocol.model import StateCopy
from resilient.state.blocks import old_memory
from resilient.state.blocks.storages import extent_of, is_own_memory, watch_addresses
from resilient.state.committed import NOTHING, PARAMETERS, CommittedState
from resilient.state.objects.fills import take_over
from resilient.state.parts import as_part
from resilient.state.places import arena as arena_module
from resilient.state.places.arena import Arena
from resilient.state.snapshot import StateSnapshot, Tensors
from tests.support.waiting import WAIT_S, wait_until

LABEL = StateCopy(7, "arena", 0, 1, 2, 5)
LARGE_BYTES = 3 << 20


@pytest.fixture
def node() -> NodeArenas:
    node = NodeArenas.create()
    weakref.finalize(node, os.close, node.fd)  # a block needs the file when it is collected
    return node


def used_bytes(node: NodeArenas) -> int:
    return os.fstat(node.fd).st_blocks * 512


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
    arena.seal(LABEL, as_part(StateSnapshot(LABEL.step, parameters=state)))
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
        state = {name: its.zero_() for name, its in tensors().items()}
        arena.open(LABEL, adopts=True)  # a fault interrupts the first restore
        assert arena.labels() == [LABEL] and not node.orphans()
        for name, old in arena.open(LABEL, adopts=True).tensors.items():
            take_over(state[name], old)
        assert_equal(sealed(arena, state), tensors())
        assert arena.moved_bytes == 0

    in_killed_process(node, lambda arena: sealed(arena, tensors()))
    for _ in range(2):
        in_killed_process(node, succeed)
    assert LARGE_BYTES < used_bytes(node) < 1.1 * LARGE_BYTES
    read = Arena(node).open(LABEL).tensors
    assert_equal(read, tensors())
    assert not is_own_memory(read["large"])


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
        words = (state := sealed(arena, tensors()))["large"].view(torch.int64)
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


def test_a_survivor_notices_other_values_but_not_other_memory(node):
    def check(arena: Arena) -> None:
        state = sealed(arena, tensors())
        assert not arena.has_changed(state) and not arena.has_changed(tensors())
        for name in ("small", "large"):
            assert arena.has_changed(state | {name: state[name] + 1})
            state[name].data[1] += 1
            assert arena.has_changed(state)
            sealed(arena, state)

    in_killed_process(node, check)


def test_neither_marks_nor_the_seals_of_a_replica_read_the_memory(node):
    def watch(arena: Arena) -> None:
        watch_addresses()
        state = {"large": tensors()["large"]}
        committed = CommittedState(StateSnapshot(LABEL.step, parameters=state))
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(torch.Tensor, "sum", None)
            arena.seal_for_replica(LABEL, state)
            arena.renew(8)
            for use, written in (torch.Tensor.max, NOTHING), (torch.Tensor.neg_, PARAMETERS):
                committed.mark()
                use(state["large"].data)
                assert committed.extent_of(committed.take_marks()) == written
                assert arena.moved_bytes == LARGE_BYTES
        array = state["large"].numpy()
        committed.mark()
        array[5] = 1  # no mark can show this write
        assert committed.take_marks() == {"large"}

    in_killed_process(node, watch)
    assert node.abandoned() and not node.orphans()


def test_replaced_tensors_do_not_leak(node):
    def replace(arena: Arena) -> None:
        for _ in range(10):
            state = sealed(arena, tensors())
        assert arena.moved_bytes < 2 * LARGE_BYTES  # they are copied instead
        for _ in range(10):
            state = sealed(arena, sealed(arena, tensors()))
            assert extent_of(state["large"].untyped_storage())
        assert used_bytes(node) < 1.1 * LARGE_BYTES

    in_killed_process(node, replace)


def test_a_script_may_keep_an_array_or_resize_a_storage(node):
    def use(arena: Arena) -> None:
        array = (state := tensors())["large"].numpy()
        sealed(arena, state)["large"][0] = 5
        assert array[0] == 5
        state["padded"].untyped_storage().resize_(100_000)
        assert torch.equal(state["padded"], tensors()["padded"])
        grown = sealed(arena, {"grown": torch.ones(9000)})["grown"]
        assert extent_of(grown.untyped_storage()) and grown.resize_(99_000)[:9000].eq(1).all()
        assert not extent_of(grown.untyped_storage())
        arena_module.MAX_COPIED_BYTES = LARGE_BYTES // 2
        with pytest.raises(CheckpointError, match=r"^large .* NumPy"):
            sealed(arena, state)

    in_killed_process(node, use)
    assert not node.orphans()


def test_memory_that_others_use_does_not_move(node):
    def share(arena: Arena) -> None:
        watch_addresses()
        state = {"shared": torch.ones(9000).share_memory_(), "exported": torch.ones(9000)}
        state["beside"], gradients = torch.ones(2, 9000)
        imported = torch.from_dlpack(state["exported"])
        address = state.setdefault("pointed to", torch.ones(9000)).data_ptr()
        part = state.setdefault("sliced", torch.ones(9000)).untyped_storage()[:8]
        start = state.setdefault("storage", torch.ones(9000)).untyped_storage().data_ptr()
        sealed(arena, state)
        gradients.zero_()
        assert (state["sliced"].data_ptr(), state["storage"].data_ptr()) == (part.data_ptr(), start)
        assert state["pointed to"].data_ptr() == address
        assert state["shared"].is_shared() and imported.data_ptr() == state["exported"].data_ptr()
        assert not arena.has_changed(state)

    in_killed_process(node, share)


def test_a_thread_can_save_a_tensor_while_it_moves(node):
    state, arena = {"large": torch.ones(10 << 20)}, Arena(node)  # `free` unmaps so much memory
    has_address, has_moved = threading.Event(), threading.Event()

    class SlowFile(io.BytesIO):
        def write(self, data):
            if len(data) == state["large"].nbytes:
                has_address.set()
                has_moved.wait(WAIT_S)
            return super().write(data)

    with ThreadPoolExecutor() as pool:
        saving = pool.submit(torch.save, state, file := SlowFile())
        assert has_address.wait(WAIT_S) and arena.move_in(state)
        has_moved.set()
        saving.result()
    assert torch.load(io.BytesIO(file.getvalue()))["large"].eq(1).all()


def test_the_old_memory_is_freed_when_no_thread_is_busy(node):
    def move(arena: Arena) -> None:
        state, lock = {"large": torch.ones(10 << 20)}, threading.Lock()
        with lock:
            (thread := threading.Thread(target=lambda: lock.acquire())).start()
            wait_until(old_memory._is_any_thread_busy, "the thread is in its call")
            arena.move_in(state)
        thread.join()
        (old,) = map(weakref.ref, arena._old_memory._kept)
        arena.unseal()
        assert old() is None

    in_killed_process(node, move)  # which has none of the threads of pytest


def test_the_compiler_does_not_see_the_watch(node):
    def compile_exports(arena: Arena) -> None:
        watch_addresses()
        warnings.filterwarnings("error", "Dynamo does not know")
        broken = torch.compile(lambda x: x + x.data_ptr() % 2, backend="eager")
        assert broken(torch.ones(1)) == 1

    in_killed_process(node, compile_exports)


def test_a_forked_child_has_the_values_of_its_moment(node):
    def fork(arena: Arena) -> None:
        large = sealed(arena, tensors())["large"]
        for value in range(2):
            gate = os.eventfd(0)
            if not (pid := os.fork()):
                os.eventfd_read(gate)
                large[1] = -1
                os._exit(int(large[0]))
            large[0] += 1
            os.eventfd_write(gate, 1)
            assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == value and large[1] == 1

    in_killed_process(node, fork)
