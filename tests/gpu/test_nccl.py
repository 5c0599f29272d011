"""Communicators: aborted while a rank is blocked, destroyed, made again, twenty times over.

Rank 0 waits for a peer that does not come.
"""

from __future__ import annotations

import itertools
import statistics
from pathlib import Path
from typing import Any

import pytest

from resilient.control import events as ev
from resilient.ipc import wire
from tests.components.worker.harness import Agent
from tests.gpu.conftest import Figure, needs_gpus
from tests.support.waiting import wait_until
from tests.support.warm import WarmServer

pytestmark = pytest.mark.gpu
NUM_GENERATIONS = 20
FIRST_WAIT_S = 100.0
SPARE_BYTES = 8 << 20

SCRIPT = """
import os
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist

from resilient.control import events as ev
from resilient.ipc import wire
from resilient.devices import groups
from resilient.devices import nccl
from resilient.worker.agent_client import AgentClient
from tests.support.waiting import ENDLESS_S

OUT = Path(os.environ["OUT"])
link = AgentClient.from_environment()
link.open()
nccl.set_up()
link.send(ev.WorkerReady(wire.SELF))
while True:
    order, _ = link.next_order()
    if not isinstance(order, wire.Start):
        break
    generation, world_size = order.generation, order.world_size
    link.enter(generation, (order.store_host, order.store_port), world_size)
    store = groups.connect(order.store_host, order.store_port, lambda: None)
    device = groups.pick_device(order.local_rank)
    groups.join(store, order.rank, world_size, device)
    ones = torch.ones(1 << 20, device=device)
    dist.all_reduce(ones)
    assert ones[0].item() == world_size
    link.send(ev.WorkerJoined(wire.SELF, generation))
    if order.rank == 0:
        dist.all_reduce(ones)
        (OUT / f"blocked-{generation}").touch()
        torch.accelerator.synchronize()
    assert link.wait_abort(generation, ENDLESS_S)
    link.send(ev.WorkerInterrupted(wire.SELF, generation, 0, ()))
    del ones
    groups.leave()
    link.leave()
    torch.accelerator.empty_cache()
    free, total = torch.cuda.mem_get_info(device)
    link.send(ev.Persisted(wire.SELF, total - free, str(threading.active_count())))
"""


@needs_gpus(2)
def test_abort_destroy_and_make_again(tmp_path: Path, warm: WarmServer, figure: Figure) -> None:
    script = tmp_path / "script.py"
    script.write_text(SCRIPT)
    made_s, left_s = [], []
    with Agent(tmp_path, warm) as agent:
        ranks = agent.launch(script, 2, OUT=str(tmp_path))
        pids = [worker.pid for worker in ranks]
        for generation in range(NUM_GENERATIONS):
            agent.start(generation, ranks)

            def joined(generation: int = generation) -> bool:
                ended = [worker for worker in ranks if worker.status is not None]
                assert not ended, ended[0].log.read_text()
                return all(worker.of(ev.WorkerJoined, generation) for worker in ranks)

            blocked = tmp_path / f"blocked-{generation}"
            agent.wait(joined, "a communicator", FIRST_WAIT_S)
            agent.wait(blocked.exists, "a rank that is blocked")
            if generation == NUM_GENERATIONS - 1:
                wait_until(lambda: _unfinished(agent, ranks[0]) == "all_reduce", "the record")
                assert _unfinished(agent, ranks[1]) == ""
            made_s.append(ranks[0].time_of(ev.WorkerJoined, generation))
            told_s = agent.abort(generation)
            agent.wait_all(ev.WorkerInterrupted, generation, ranks)
            left_s.append(ranks[0].time_of(ev.WorkerInterrupted, generation) - told_s)
            agent.wait(
                lambda generation=generation: all(
                    len(worker.of(ev.Persisted)) == generation + 1 for worker in ranks
                ),
                "the communicator's end",
            )
        agent.close()
        assert [worker.status for worker in ranks] == [0, 0]
        assert [worker.pid for worker in ranks] == pids
    for worker in ranks:
        used = [said.step for said in worker.of(ev.Persisted)]
        threads = [int(said.note) for said in worker.of(ev.Persisted)]
        assert used[-1] <= used[1] + SPARE_BYTES, f"memory of the device: {used}"
        assert threads[-1] <= threads[1], threads
    figure("abort to out of the blocked collective, median of 20", _ms(left_s), "ms")
    between = [later - earlier for earlier, later in itertools.pairwise(made_s)]
    figure("one communicator to the next, median of 19", _ms(between), "ms")


def _unfinished(agent: Agent, worker: Any) -> str:
    """Return the collective that has not ended, according to the flight recorder of the worker."""
    num_answers = len(worker.of(wire.CollectiveFound))
    agent.tell(wire.FindCollective(), worker)
    agent.wait(lambda: len(worker.of(wire.CollectiveFound)) > num_answers, "an answer")
    return worker.of(wire.CollectiveFound)[-1].name


def _ms(values_s: list[float]) -> float:
    return 1000 * statistics.median(values_s)


def test_an_abort_with_nobody_blocked_and_a_second_one(python: Any) -> None:
    """Leaving is harmless when done twice, with work still on the device, and at a normal end."""
    python(
        """
        import os, torch, torch.distributed as dist
        from resilient.devices import groups
        from resilient.devices import nccl
        device = groups.pick_device(0)
        for kind in ("abort", "abort", "orderly"):
            groups.join_alone(device)
            assert os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] == "0"
            ones = torch.ones(1 << 20, device=device)
            dist.all_reduce(ones)
            assert len(nccl.communicators()) == 1
            nccl.aborts.begin() if kind == "abort" else None
            groups.leave(orderly=kind == "orderly")
            groups.leave()
            assert not nccl.communicators() and not dist.is_initialized()
            torch.accelerator.synchronize()
        """
    )


def test_messages_arrive_after_an_abort_has_interrupted_a_batch_of_them(python: Any) -> None:
    """Pipeline schedules send their messages in such batches."""
    python(
        """
        import torch.distributed as dist
        from resilient.devices import groups, nccl
        from tests.support.waiting import ENDLESS_S
        device = groups.pick_device(0)

        def send_to_itself():
            sent, received = torch.ones(3, device=device), torch.zeros(3, device=device)
            messages = [dist.P2POp(dist.isend, sent, 0), dist.P2POp(dist.irecv, received, 0)]
            for work in dist.batch_isend_irecv(messages):
                work.wait()
            return received.tolist()

        for _ in range(2):
            groups.join_alone(device)
            assert send_to_itself() == [1, 1, 1]
            nccl.aborts.begin()
            assert nccl.aborts.wait(ENDLESS_S)
            with pytest.raises(RuntimeError, match="aborted"):
                send_to_itself()
            groups.leave()
        """
    )
