"""Communicators: aborted while a rank is blocked, destroyed, made again, twenty times over.

Rank 0 waits for a peer that does not come.
"""

import itertools
import statistics
import time
from pathlib import Path
from typing import Any

import pytest
import torch

from resilient.core.devices.nccl import COMMUNICATOR_BYTES
from resilient.core.protocol import events as ev
from resilient.core.protocol import wire
from resilient.core.protocol.storage import Persisted
from tests.components.harness import Agent
from tests.gpu import IS_EMULATED, emulator
from tests.gpu.conftest import IS_NEW, IS_PREVIEW, Figure, only_emulated
from tests.support.waiting import wait_until
from tests.support.warm import WarmServer

pytestmark = pytest.mark.gpu
NUM_GENERATIONS = 20
FIRST_WAIT_S = 100.0
SPARE_BYTES = 8 << 20

SCRIPT = """
import contextlib
import itertools
import os
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist

from resilient.core.protocol import events as ev
from resilient.core.protocol import wire
from resilient.core.devices import groups
from resilient.core.devices import nccl, nccl_hooks
from resilient.core.process.agent_client import AgentClient
from resilient.core.protocol.storage import Persisted
from tests.support.waiting import ENDLESS_S

OUT = Path(os.environ["OUT"])
link = AgentClient.from_environment()
link.open()
nccl.set_up()
link.send(ev.WorkerReady(wire.SELF))
while True:
    order = link.next_order()
    if not isinstance(order, wire.Start):
        break
    generation, world_size = order.generation, order.world_size
    link.enter(generation, (order.store_host, order.store_port), world_size)
    store = groups.connect(order.store_host, order.store_port, lambda: None)
    device = groups.pick_device(order.local_rank)
    if generation == 0:
        os.environ["LOCAL_RANK"] = str(order.local_rank)
        nccl_hooks.take_over_groups(device, link.is_aborting)
    groups.join(store, order.rank, world_size, device)
    ones = torch.ones(1 << 20, device=device)
    dist.all_reduce(ones)
    assert ones[0].item() == world_size
    link.send(ev.WorkerJoined(wire.SELF, generation))
    small = torch.ones(1, device=device)
    if order.rank == 0:
        dist.broadcast(ones, src=1)
        (OUT / f"blocked-{generation}").touch()
        if generation % 2:  # this waits for the device, too, and holds the lock of the allocator
            torch.empty(1 << 23, device=device)
            torch.cuda.empty_cache()
        elif os.environ["FILLS_QUEUE"]:
            # The queue of the device fills up, so a launch blocks. The small kernels shift the
            # place, so that it is a launch of NCCL in some generations.
            for _ in range(generation // 2):
                small.add_(1)
            with contextlib.suppress(RuntimeError):
                for number in itertools.count():
                    (OUT / f"blocked-{generation}").write_text(str(number))
                    dist.all_reduce(small)
        torch.accelerator.synchronize()
    assert link.wait_abort(generation, ENDLESS_S)
    link.send(ev.WorkerInterrupted(wire.SELF, generation, 0, ()))
    del ones
    groups.leave()
    link.leave()
    torch.accelerator.empty_cache()
    free, total = torch.cuda.mem_get_info(device)
    link.send(Persisted(wire.SELF, total - free, str(threading.active_count())))
"""


@pytest.mark.timeout(120 if IS_EMULATED else 600)  # real creations and aborts can take seconds
def test_abort_destroy_and_make_again(
    tmp_path: Path, warm: WarmServer, figure: Figure, emulated_gpus: str | None
) -> None:
    script = tmp_path / "script.py"
    script.write_text(SCRIPT)
    made_s, left_s = [], []
    with Agent(tmp_path, warm) as agent:
        ranks = agent.launch(script, 2, OUT=str(tmp_path), FILLS_QUEUE="1" * (not IS_PREVIEW))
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
            _wait_until_unchanged(blocked)
            if generation == NUM_GENERATIONS - 1 and not IS_PREVIEW:
                # The new back end looks for finished collectives only once a second.
                wait_until(lambda: _unfinished(agent, ranks[1]) == "", "no record")
                wait_until(lambda: _unfinished(agent, ranks[0]) == "broadcast", "the record")
            made_s.append(ranks[0].time_of(ev.WorkerJoined, generation))
            told_s = agent.abort(generation)
            agent.wait_all(ev.WorkerInterrupted, generation, ranks)
            left_s.append(ranks[0].time_of(ev.WorkerInterrupted, generation) - told_s)
            agent.wait(
                lambda generation=generation: all(
                    len(worker.of(Persisted)) == generation + 1 for worker in ranks
                ),
                "the communicator's end",
            )
        agent.close()
        assert [worker.status for worker in ranks] == [0, 0]
        assert [worker.pid for worker in ranks] == pids
    for worker in ranks:
        used = [said.step for said in worker.of(Persisted)]
        threads = [int(said.note) for said in worker.of(Persisted)]
        # On a shared GPU, the other rank may still have its communicator.
        spare_bytes = SPARE_BYTES + COMMUNICATOR_BYTES * (torch.cuda.device_count() < 2)
        assert used[-1] <= used[1] + spare_bytes, f"memory of the device: {used}"
        assert threads[-1] <= threads[1], threads
    if emulated_gpus and IS_NEW:
        assert not any(usage.num_uses_after_free for _, usage in emulator.usages(emulated_gpus))
    figure("abort to out of the blocked collective, median of 20", _ms(left_s), "ms")
    between = [later - earlier for earlier, later in itertools.pairwise(made_s)]
    figure("one communicator to the next, median of 19", _ms(between), "ms")


def _unfinished(agent: Agent, worker: Any) -> str:
    """Return the collective that has not ended, according to the flight recorder of the worker."""
    num_answers = len(worker.of(wire.CollectiveFound))
    agent.tell(wire.FindCollective(), worker)
    agent.wait(lambda: len(worker.of(wire.CollectiveFound)) > num_answers, "an answer")
    return worker.of(wire.CollectiveFound)[-1].name


def _wait_until_unchanged(path: Path) -> None:
    """Wait until the rank seems to start no more collectives. An earlier abort must work, too."""
    text = None
    while text != (text := path.read_text()):
        time.sleep(0.05)


def _ms(values_s: list[float]) -> float:
    return 1000 * statistics.median(values_s)


def test_an_abort_with_nobody_blocked_and_a_second_one(python: Any) -> None:
    """Leaving is harmless when done twice, with work still on the device, and at a normal end."""
    python(
        """
        import os, torch, torch.distributed as dist
        from resilient.core.devices import groups
        from resilient.core.devices import nccl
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
        from resilient.core.devices import groups, nccl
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


def test_the_votes_notice_each_kind_of_operation(python: Any) -> None:
    """A rank that seems to have started none goes on without waiting for a vote."""
    python(
        """
        import torch.distributed as dist
        import torch.distributed._functional_collectives as functional
        from resilient.core.devices import groups, nccl, nccl_hooks
        device = groups.pick_device(0)
        nccl_hooks.take_over_groups(device, lambda: False)
        groups.join_alone(device)
        x, y, world = torch.ones(2, device=device), torch.ones(2, device=device), dist.group.WORLD
        for call in (
            "dist.all_reduce(x)", "dist.broadcast(x, 0)", "dist.reduce(x, 0)",
            "dist.all_gather([y], x)", "dist.all_gather_single(y, x)",
            "dist.reduce_scatter(y, [x])", "dist.reduce_scatter_single(y, x)",
            "dist.all_to_all([y], [x])", "dist.all_to_all_single(y, x)",
            "dist.gather(x, [y])", "dist.scatter(y, [x])",
            "functional.all_reduce(x, 'sum', world).wait()",
            "functional.all_reduce_coalesced([x], 'sum', world)[0].wait()",
            "functional.all_gather_single(x, 0, world).wait()",
            "functional.reduce_scatter_single(x, 'sum', 0, world).wait()",
            "dist.batch_isend_irecv([dist.P2POp(dist.isend, x, 0), dist.P2POp(dist.irecv, y, 0)])",
        ):
            nccl.coverage.extend(None)
            assert nccl.coverage.has_all()
            eval(call)
            assert not nccl.coverage.has_all(), call
        groups.leave()
        """
    )


@pytest.mark.gpu_core
@pytest.mark.parametrize("abort", ["nccl.aborts.begin()", "dist.group.WORLD.abort()"])
def test_an_abort_spoils_a_vote_that_is_queued_behind_another_stream(python: Any, abort: str):
    python(
        f"""
        import ctypes, threading, torch.distributed as dist
        from resilient.core import cuda_driver
        from resilient.core.devices import groups, nccl, nccl_hooks
        from resilient.core.devices.words import DeviceWords, word_of
        from tests.support.waiting import wait_until
        device = groups.pick_device(0)
        nccl_hooks.take_over_groups(device, lambda: False)
        groups.join_alone(device)
        words, word = DeviceWords(device), word_of("", 0, 1)
        total = torch.zeros((), dtype=torch.int64).pin_memory()
        assert not words.add_up(word_of("", 0, 2), total).wait()
        assert words.add_up(word, total).wait() and words.may_give_token()
        libc, semaphore, side = ctypes.CDLL(None), (ctypes.c_int64 * 8)(), torch.cuda.Stream()
        libc.sem_init(semaphore, 0, 0)
        name = "{"cudaLaunchHostFunc" if IS_EMULATED else "cuLaunchHostFunc"}"
        cuda_driver.call(name, ctypes.c_void_p(side.cuda_stream), libc.sem_wait, semaphore)
        verdict = words.add_up(word, total)
        assert verdict.poll() is None
        threading.Thread(target=lambda: {abort}).start()
        wait_until(lambda: not nccl.aborts.alive, "the abort")
        libc.sem_post(semaphore)
        assert not verdict.wait() and not words.may_give_token()
        os._exit(0)
        """
    )


def test_a_script_can_abort_only_confirmed_operations_without_harm(python: Any) -> None:
    python(
        """
        import datetime, torch.distributed as dist
        from unittest import mock
        from resilient.core.devices import groups, nccl, nccl_hooks
        from resilient.core.devices.words import DeviceWords, word_of
        nccl_hooks.take_over_groups(device := groups.pick_device(0), lambda: False)
        groups.join_alone(device)
        x = torch.ones(1, device=device)
        for is_covered, is_good in (False, True), (True, False), (True, True):
            nccl.coverage.reset()
            work = dist.all_reduce(x, group=(group := dist.new_group()), async_op=True)
            if is_covered:
                nccl.coverage.extend(verdict := mock.Mock(poll=lambda: None))
                assert work.wait() and not verdict.wait.called
                assert work.wait(datetime.timedelta(seconds=60)) and verdict.wait.called
                verdict.poll = lambda: is_good
            dist.all_reduce(x)
            group.abort()
            total = torch.zeros((), dtype=torch.int64).pin_memory()
            first = DeviceWords(device).add_up(word_of("", 0, 1), total)
            assert first.wait() == (is_covered and is_good)
        os._exit(0)
        """
    )


def test_a_communicator_that_a_cuda_graph_uses_is_not_revoked(python: Any) -> None:
    python(
        f"""
        import torch.distributed as dist
        from resilient.core.devices import groups, libnccl, nccl_hooks
        device, revoked = groups.pick_device(0), []
        nccl_hooks.take_over_groups(device, lambda: False)
        libnccl.revoke = revoked.append
        x, y = torch.ones(2, device=device), torch.ones(2, device=device)
        for call in (torch.add, dist.reduce_scatter_single, torch.add):
            groups.join_alone(device)
            call(y, x)
            with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
                call(y, x)
            graph.replay()
            del graph
            groups.leave()
            assert len(revoked) == {IS_NEW and not IS_PREVIEW}
        """
    )


@pytest.mark.skipif(not IS_NEW, reason="the old back end checks the rank before it calls NCCL")
def test_a_message_that_nccl_refuses_holds_back_no_later_operation(python: Any) -> None:
    """An abort can make NCCL refuse a message in the middle of a batch, as a wrong rank does."""
    python(
        """
        import torch.distributed as dist
        from resilient.core.devices import groups
        device = groups.pick_device(0)
        groups.join_alone(device)
        sent, received = torch.ones(3, device=device), torch.zeros(3, device=device)
        with pytest.raises(RuntimeError, match="NCCL Send failed"):
            with dist._coalescing_manager(device=device):
                dist.group.WORLD.send([sent], 1, 0)
        groups.leave()
        groups.join_alone(device)
        dist.all_gather_single(received, sent)
        assert received.tolist() == [1, 1, 1]
        groups.leave()
        """
    )


@pytest.mark.parametrize("failure", ["TIMEOUT", pytest.param("COMM_ERROR", marks=only_emulated)])
def test_the_watchdog_of_torch_neither_aborts_nor_ends_the_process(
    python: Any, tmp_path: Path, failure: str
) -> None:
    """The votes would not know of its abort, and would confirm the wrong values."""
    python(
        f"""
        import datetime, torch.distributed as dist
        from resilient.core.devices import groups, nccl, nccl_hooks
        from resilient.core.process.failure import is_in_collective
        from tests.support.waiting import wait_until
        peer = os.fork()
        rank = int(peer == 0)
        os.environ.update(LOCAL_RANK=str(rank), EMULATOR_NETWORK="1")
        try:
            device = groups.pick_device(rank)
            nccl.set_up()
            nccl_hooks.take_over_groups(device, lambda: False)
            os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = "1"  # as many scripts do
            groups.join(dist.FileStore("{tmp_path}/store"), rank, 2, device)
            dist.all_reduce(ones := torch.ones(3, device=device))
            assert ones[0].item() == 2
            if rank == 1:
                signal.pause()
            if "{failure}" == "TIMEOUT":
                dist.group.WORLD.set_timeout(datetime.timedelta(milliseconds=10))
            else:
                os.kill(peer, signal.SIGKILL)
            dist.all_reduce(ones)
            (backend,) = nccl.communicators()
            wait_until(lambda: backend.get_error().name == "{failure}", "the watchdog")
            try:
                backend.allreduce([ones])  # only the new back end refuses this
            except RuntimeError as error:
                assert is_in_collective(error, has_lost_connection=False), error
            assert not torch.cuda.current_stream().query(), "the collective was aborted"
            groups.leave()
            torch.accelerator.synchronize()
        finally:
            os.kill(peer or os.getpid(), signal.SIGKILL)
            os.waitpid(peer, 0)
        """
    )
