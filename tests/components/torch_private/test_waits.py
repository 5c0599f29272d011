"""A rank that waits for a slow one reports this wait, in every layout."""

import mmap
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

from resilient.core.devices import step_clock
from resilient.core.devices.step_clock import StepClock
from resilient.core.protocol.page import Page, StepTimes
from resilient.core.torch_private import waits
from tests.components.ranks import run_ranks
from tests.support.waiting import wait_at_gate

CPU, WIDTH = torch.device("cpu"), 4


class WaitFlag:
    """Shows in shared memory whether a rank is in a wait that it has reported."""

    def __init__(self) -> None:
        self._memory = mmap.mmap(-1, 2)

    def begin_wait(self, stream: Any = None) -> bool:
        was_waiting, self._memory[0] = self._memory[0], 1
        return not was_waiting

    def end_wait(self) -> None:
        self._memory[0] = 0

    def answer(self) -> None:
        """Answer the other rank in a thread. It needs the GIL, like the thread that aborts."""
        while True:
            wait_at_gate(lambda: self._memory[1])
            self._memory[1] = 0

    def wait_until_blocked(self) -> None:
        """Wait until the rank stays in such a wait. If it waits elsewhere, or holds the GIL, this
        takes for ever."""
        seen: list[int] = []

        def stays() -> bool:
            self._memory[1] = 1
            wait_at_gate(lambda: not self._memory[1])
            seen.append(self._memory[0])
            return seen[-5:] == [1] * 5

        wait_at_gate(stays)


def make_layouts(rank: int, compiler: Any) -> list[Callable[[Tensor], object]]:
    """Return a forward pass in each layout, in which rank 1 needs something from rank 0."""
    mesh = init_device_mesh("cpu", (2,))
    sharded, split, staged = (
        nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)) for _ in range(3)
    )
    fully_shard(sharded, mesh=mesh, reshard_after_forward=True)
    parallelize_module(split, mesh, {"0": ColwiseParallel(), "1": RowwiseParallel()})

    def tensor_parallel(x: Tensor) -> Tensor:
        return split(x) + 1

    @torch.compile(backend=compiler)
    def with_graph_break(x: Tensor) -> None:
        dist.all_reduce(x + 1, async_op=True).wait()

    compiled = torch.compile(tensor_parallel, backend=compiler, fullgraph=True)
    schedule = ScheduleGPipe(PipelineStage(staged, rank, 2, CPU), 1)

    def pipeline(x: Tensor) -> None:
        schedule.step(*[x][rank:])

    return [sharded, tensor_parallel, compiled, with_graph_break, pipeline, dist.all_reduce]


def run_layouts(rank: int, flag: WaitFlag, compiler: Any) -> None:
    layouts = make_layouts(rank, compiler)
    for forward in layouts:
        forward(torch.ones(2, WIDTH))
    num_compiled = compiler.frame_count
    if rank == 1:
        waits.observe(flag, CPU)
        threading.Thread(target=flag.answer, daemon=True).start()
    for forward in layouts:
        if rank == 0:
            flag.wait_until_blocked()
        forward(torch.ones(2, WIDTH))
        dist.group.WORLD.barrier().get_future().wait()  # this wait is not reported
    assert compiler.frame_count == num_compiled > 0


@pytest.mark.slow
def test_the_waits_of_all_layouts_are_reported_and_nothing_is_compiled_again(
    tmp_path: Path,
) -> None:
    import torch._inductor.pattern_matcher  # noqa: F401  # or each rank would import it
    from torch._dynamo.testing import CompileCounterWithBackend

    compiler = CompileCounterWithBackend("aot_eager")
    assert run_ranks(tmp_path, 2, run_layouts, WaitFlag(), compiler) == [None, None]


def test_a_process_group_has_all_methods_that_are_watched_on_a_gpu() -> None:
    assert [name for name in waits.COLLECTIVES if not hasattr(dist.ProcessGroup, name)] == []


def measure(rank: int) -> Any:
    ticks = iter([0, 10, 13, 20, 24, 25, 25])
    step_clock.time = Mock(perf_counter_ns=lambda: next(ticks), monotonic=lambda: 0.0)
    page = Page.create()
    clock = StepClock(page, CPU, world_size=2)
    clock.commit(1)
    with clock.waiting():  # from 10 to 13
        dist.barrier()
    other = threading.Thread(target=dist.barrier)
    other.start()
    other.join()
    dist.barrier()  # from 20 to 24
    clock.commit(2)
    page.commit(2)
    return page.step_times(0)


def test_the_work_is_the_time_outside_of_the_waits_of_the_training_thread(tmp_path: Path) -> None:
    assert run_ranks(tmp_path, 1, measure) == [[StepTimes(2, 0, 18, 7, 0)]]
