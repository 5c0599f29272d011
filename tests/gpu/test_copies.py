"""Copies to host memory: pinned, on a stream of their own, beside what the device computes."""

import statistics
import threading
import time
from collections.abc import Callable, Iterator

import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

from resilient.core.protocol.model import ResumeKind, ResumePoint, StateCopy
from resilient.core.protocol.node_memory.images import NodeMemory
from resilient.core.state.copies import pinning
from resilient.core.state.copies.memory_checkpoint import MemoryCheckpoints
from resilient.core.state.copies.part_files import PartImage, view_of
from resilient.core.state.disk.checkpoint_files import DiskRequest
from resilient.core.state.encoding import encode
from resilient.core.state.protect import Protected
from resilient.core.state.snapshot import ToHost
from resilient.core.state.training.sources import open_checkpoint
from resilient.core.state.watch import WriteWatch
from tests.components.data.loaders import make_loader, steps_of
from tests.components.state.objects.test_attributes import Rank
from tests.components.state.writing import checkpoint_step, part_of, steps_in_memory
from tests.gpu import IS_EMULATED
from tests.gpu.conftest import Figure, only_emulated, only_hardware

pytestmark = pytest.mark.any_device
MIB = 1 << 20
MIN_SHARE = 0.8
"""Of a plain copy's bandwidth, many tensors together."""
MAX_STRETCH = 0.3
"""Of the shorter one's time: by so much compute and copies together may exceed the longer one."""


@pytest.fixture
def kind(device: str) -> Iterator[str]:
    yield device
    if device == "cuda":
        torch.accelerator.empty_cache()


def test_a_write_through_data_to_an_attribute_is_in_the_next_checkpoint(kind):
    old, new = (Rank("module", mask=torch.zeros(1000, device=kind)) for _ in range(2))
    old.holder.mask.data[7] = 1
    new.take_over(old, step=3)
    assert new.holder.mask.sum() == 1


@pytest.mark.gpu
def test_the_training_thread_does_not_pin_the_batches_of_data_workers(monkeypatch):
    def pin(tensor: torch.Tensor) -> torch.Tensor:
        if not tensor.is_pinned():
            threads.add(threading.current_thread())
        return usual(tensor)

    threads, usual = set(), torch.Tensor.pin_memory
    monkeypatch.setattr(torch.Tensor, "pin_memory", pin)
    data = TensorDataset(torch.arange(48.0).view(12, 4), torch.arange(12))
    options = {"num_workers": 2, "pin_memory": True, "multiprocessing_context": "fork"}
    steps = list(steps_of(make_loader(data, 3, **options), num_epochs=2))
    for (ours,), theirs in zip(steps, 2 * list(DataLoader(data, 3)), strict=True):
        assert all(map(torch.equal, ours, theirs)) and all(map(torch.Tensor.is_pinned, ours))
    assert threads and threading.current_thread() not in threads


class Stored:
    """Pinned host memory with the layout of a slot."""

    def __init__(self, tensors: dict[str, torch.Tensor]) -> None:
        image = PartImage(part_of(0, tensors))
        starts = {its.data_ptr(): at for at, its in image.pieces if isinstance(its, torch.Tensor)}
        flat = torch.zeros(image.num_bytes, dtype=torch.uint8, pin_memory=tensors["t0"].is_cuda)
        self.views = {
            name: view_of(flat.numpy(), starts[its.data_ptr()], its.dtype, its.shape)
            for name, its in tensors.items()
        }
        self.copying = ToHost()

    def take(self, tensors: dict[str, torch.Tensor]) -> None:
        self.copying.start(list(zip(self.views.values(), tensors.values(), strict=True)))


def finish(kind: str) -> None:
    if kind == "cuda":
        torch.accelerator.synchronize()


def best_s(call: Callable[[], object], num: int = 5) -> float:
    took_s = []
    for _ in range(num):
        began_s = time.perf_counter()
        call()
        took_s.append(time.perf_counter() - began_s)
    return statistics.median(took_s)


def parts_of_a_state(kind: str) -> dict[str, torch.Tensor]:
    """As parameters and two moments are: large matrices, and small vectors between them."""
    size = 2048 if kind == "cuda" and not IS_EMULATED else 256
    shapes = [(size, size), (size,), (size, 7)] * 64
    return {
        f"t{number}": torch.randn(shape, device=kind, dtype=torch.float32)
        for number, shape in enumerate(shapes)
    }


@only_hardware
def test_a_part_is_copied_as_fast_as_memory_goes(kind: str, figure: Figure) -> None:
    tensors = parts_of_a_state(kind)
    num_bytes = sum(tensor.nbytes for tensor in tensors.values())
    stored = Stored(tensors)

    def copy() -> None:
        stored.take(tensors)
        stored.copying.wait()

    copy()
    finish(kind)
    ours_s = best_s(copy)
    for name, copied in stored.views.items():
        assert torch.equal(copied, tensors[name].cpu()), name
    flat = torch.randint(0, 255, (num_bytes,), dtype=torch.uint8, device=kind)
    target = torch.empty(num_bytes, dtype=torch.uint8, pin_memory=kind == "cuda")

    def plain() -> None:
        target.copy_(flat, non_blocking=True)
        finish(kind)

    plain()
    plain_s = best_s(plain)
    if kind == "cuda":
        figure("copies of a state", num_bytes / ours_s / 1e9, "GB/s")
        figure("one plain copy", num_bytes / plain_s / 1e9, "GB/s")
        figure("share of a plain copy's bandwidth", plain_s / ours_s, "")
        assert plain_s / ours_s >= MIN_SHARE


def test_what_is_written_after_the_fence_is_not_in_the_copy(kind: str) -> None:
    tensors = parts_of_a_state(kind)
    before = {name: tensor.to("cpu", copy=True) for name, tensor in tensors.items()}
    stored = Stored(tensors)
    for tensor in tensors.values():
        tensor.add_(1)  # still under way when the copies begin
    stored.take(tensors)
    stored.copying.wait_for_copies()
    for tensor in tensors.values():
        tensor.zero_()
    stored.copying.wait()
    for name, copied in stored.views.items():
        assert torch.equal(copied, before[name] + 1), name


def test_a_state_is_copied_to_the_memory_of_the_node(kind, figure: Figure, monkeypatch) -> None:
    tensors, memory = parts_of_a_state(kind), NodeMemory.create()
    tensors["t3"] = tensors["t3"].T
    if IS_EMULATED or kind == "cpu":  # each large tensor of this small state lies on a border
        monkeypatch.setattr(pinning, "PIECE_BYTES", 1 << 16)
    memory.ledger.note_training()
    checkpoints = MemoryCheckpoints(memory, 0, print)
    checkpoints.enter(0, 0, 0, [(0, [0])])
    for state in ({"t0": tensors["t0"]}, tensors, tensors):  # the slot grows, and is pinned again
        began_s = time.perf_counter()
        assert checkpoints.begin(StateCopy(3), part_of(3, state), encode(DiskRequest("")))
        checkpoints.confirm()
        assert checkpoints.has_submitted_slot()
        took_s = time.perf_counter() - began_s
        memory.release(0)
    copy = open_checkpoint(
        checkpoints.memory, next(its for its in checkpoints.memory.labels() if its.step == 3)
    ).snapshot()
    checkpoints._slots._unmap([0])
    memory.close()
    assert copy.parameters.keys() == tensors.keys()
    for name, tensor in copy.parameters.items():
        assert tensor.device.type == "cpu" and torch.equal(tensor, tensors[name].cpu())
    if kind == "cuda":
        num_bytes = sum(tensor.nbytes for tensor in tensors.values())
        figure("a snapshot for the disk", num_bytes / took_s / 1e9, "GB/s")


@pytest.mark.gpu
def test_the_optimizer_waits_for_a_copy_and_the_host_does_not(monkeypatch) -> None:
    may_end, wait = threading.Event(), ToHost.wait
    monkeypatch.setattr(ToHost, "wait", lambda self: may_end.wait() and wait(self))
    tensors, memory = parts_of_a_state("cuda"), NodeMemory.create()
    before = {name: tensor.cpu() for name, tensor in tensors.items()}
    memory.ledger.note_training()
    checkpoints = MemoryCheckpoints(memory, 0, print)
    checkpoints.enter(0, 0, 0, [(0, [0])])
    label, watch = StateCopy(3, "memory"), WriteWatch(tensors)
    assert checkpoints.begin(label, part_of(3, tensors), encode(DiskRequest("")), watch=watch)
    checkpoints.confirm()
    checkpoints.wait_for_copies()
    for tensor in tensors.values():
        tensor.zero_()
    assert not steps_in_memory(checkpoints)
    may_end.set()
    checkpoints.finish()
    finish("cuda")
    (copy,) = checkpoints.copier.to()
    assert copy.waited_s >= 0 and not copy.is_torn
    torch.testing.assert_close(
        open_checkpoint(checkpoints.memory, label).tensors, before, rtol=0, atol=0
    )
    checkpoints.unmap()
    memory.close()


@pytest.mark.gpu
@only_emulated
def test_a_scan_for_nan_lets_the_training_go_on(python) -> None:
    python(
        """
        from resilient.ext.nan.finite import Scan
        from tests.gpu import emulator

        def used():
            ((_, usage),) = emulator.usages(os.environ["EMULATOR_DIR"])
            return usage.num_syncs, usage.to_host_bytes

        tensors = {name: torch.ones(1000, device="cuda") for name in "abc"}
        tensors["b"].div_(0)
        num_syncs, num_bytes = used()
        scan = Scan(tensors)
        assert used()[0] == num_syncs
        tensors["a"].fill_(torch.nan)  # the next step
        assert list(scan.grades()) == ["b"]
        assert used() == (num_syncs + 1, num_bytes + 8 * len(tensors))
        """
    )


@pytest.mark.gpu
@only_hardware
def test_copies_go_on_while_the_device_computes(figure: Figure) -> None:
    tensors = parts_of_a_state("cuda")
    stored = Stored(tensors)
    stored.take(tensors)
    stored.copying.wait()
    left = torch.randn(4096, 4096, device="cuda", dtype=torch.bfloat16)

    def compute(num: int) -> None:
        for _ in range(num):
            left @ left

    def copy() -> None:
        stored.take(tensors)
        stored.copying.wait()

    def computed(num: int) -> None:
        compute(num)
        finish("cuda")

    computed(50)
    copies_s = best_s(copy)
    one_s = best_s(lambda: computed(100)) / 100
    num = max(1, round(2 * copies_s / one_s))
    compute_s = best_s(lambda: computed(num))

    def both() -> None:
        stored.take(tensors)
        compute(num)
        stored.copying.wait()
        finish("cuda")

    both_s = best_s(both)
    shorter_s, longer_s = sorted((copies_s, compute_s))
    figure("copies alone", 1000 * copies_s, "ms")
    figure("compute alone", 1000 * compute_s, "ms")
    figure("both together", 1000 * both_s, "ms")
    assert both_s <= longer_s + MAX_STRETCH * shorter_s


@pytest.mark.gpu
def test_a_buffer_from_after_protect_returns_from_the_host_to_its_device() -> None:
    """Its module has no parameter that could show the device."""
    old, model = Protected(), torch.nn.Identity()
    alone = {"rank": 0, "world_size": 1}
    old.protect({"model": model}, resume_point=ResumePoint(ResumeKind.INITIAL, 0), **alone)
    for device in ("cpu", "cuda"):
        model.register_buffer(f"on_{device}", torch.ones(2, device=device))
    checkpoint_step(old, 1)
    (part,) = old.sources.parts()
    part.tensors.update({name: its.cpu() for name, its in part.tensors.items()})
    new, model = Protected(), torch.nn.Identity()
    new.sources.borrowed = [part]
    new.protect({"model": model}, resume_point=ResumePoint.in_memory(1, (0,)), **alone)
    found = {name: (its.device.type, its.tolist()) for name, its in model.named_buffers()}
    assert found == {"on_cpu": ("cpu", [1, 1]), "on_cuda": ("cuda", [1, 1])}


@pytest.mark.gpu
def test_one_launch_gives_the_sums_of_the_host(python):
    python("""
        from resilient.core.state import sums, watch
        from tests.components.state.test_watch import FORMS, WIDTH, num_lines_in
        gpu, row = torch.device("cuda", 0), 8 * WIDTH
        assert sums.kernel_of(gpu) and sums.compiled_for(8, 0) != sums.compiled_for(10, 0)
        sizes = [rows * row + more for rows in (1, 2, 32, 33) for more in (-8, -1, 0, 1, 8)]
        sizes += [1, 7, 8, (2 * WIDTH + 3) * row + 21]
        with gpu:
            state = {str(size): torch.randint(256, [size], dtype=torch.uint8) for size in sizes}
            state |= {name: make() for name, make in FORMS.items()}
        first = watch.WriteWatch(state)
        assert not first.written({name: tensor.cpu() for name, tensor in state.items()})
        state["7"][6] += 1
        assert first.written(state) == {"7"}
        state["7"][6] -= 1

        many = {str(index): state[str(2 * row)] for index in range(1000)}
        watch.WriteWatch(many)
        assert num_lines_in(watch.WriteWatch, many) < len(many)

        sums.kernel_of.cache_clear(), watch._plans.clear()
        sums.SumTasks.launch = lambda *arguments: None  # a kernel that fails its test
        assert watch.WriteWatch(state).checksums() == first.checksums()
    """)
