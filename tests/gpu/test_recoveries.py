"""Recoveries of a small job: the same processes, the same context, no byte more, the same bits."""

from __future__ import annotations

import statistics
from pathlib import Path

import pytest

from resilient import wire
from resilient.core.model import Harm
from tests.gpu.conftest import Figure
from tests.gpu.world import Job, Place, Unbroken, assert_same_bits
from tests.warm import WarmServer
from tests.worker.harness import Agent

pytestmark = pytest.mark.recovers
NUM_RECOVERIES = 20
MIB = 1 << 20


def test_20_recoveries_in_the_same_processes(
    tmp_path: Path, warm: WarmServer, place: Place, unbroken: Unbroken, figure: Figure
) -> None:
    """Memory after the 20th is that after the second: the first ones still fill caches."""
    environment = {"STEPS": "40", "WIDTH": "64" if place.kind == "cpu" else "2048"}
    (tmp_path / "pace").touch()
    with Agent(tmp_path, warm) as agent:
        job = Job(agent, tmp_path, place, **environment)
        job.enter()
        job.wait_stepped()
        took_s = [job.again() for _ in range(NUM_RECOVERIES)]
        (tmp_path / "pace").unlink()
        job.finish()
    for rank in range(2):
        entries = job.of_rank(rank)
        assert [entry["generation"] for entry in entries] == list(range(NUM_RECOVERIES + 1))
        assert len({entry["pid"] for entry in entries}) == 1
        assert all(len(entry["device_taken_ms"]) == 1 for entry in entries), "taken again"
        allocated = [entry["allocated"] for entry in entries]
        assert allocated[NUM_RECOVERIES] == allocated[2], allocated
        reserved = [entry["reserved"] for entry in entries]
        assert reserved[NUM_RECOVERIES] <= reserved[2] + 64 * MIB, reserved  # in what pieces
        if place.name == "own":  # what communicators took is given back, too
            used = [entry["used"] for entry in entries]
            assert used[NUM_RECOVERIES] <= used[2] + 8 * MIB, used
    entry = job.of_rank(0)[-1]
    assert entry["device"].startswith(place.kind)
    backends = {"cpu": "gloo", "shared": "cuda:gloo", "own": "cuda:nccl"}
    assert backends[place.name] in entry["backend"], entry["backend"]
    assert_same_bits(tmp_path, unbroken(place, **environment), range(2))
    figure("abort to the next committed step, median of 20", 1000 * statistics.median(took_s), "ms")
    figure("the same, slowest", 1000 * max(took_s), "ms")
    figure("taking the device, once a process", entry["device_taken_ms"][0], "ms")
    figure("allocated after 20 recoveries", entry["allocated"] / MIB, "MiB")


@pytest.mark.parametrize("words", ["", "amp", "exact"], ids=["plain", "amp", "exact"])
def test_a_rank_is_killed_in_the_middle_of_a_kernel(
    tmp_path: Path, warm: WarmServer, place: Place, words: str, unbroken: Unbroken, figure: Figure
) -> None:
    with Agent(tmp_path, warm) as agent:
        job = Job(agent, tmp_path, place, TOY=f"kernel {words}")
        (spare,) = job.launch()
        job.enter()
        agent.wait(lambda: (tmp_path / "in-kernel").exists(), "a kernel", 100)
        killed = job.ranks[1]
        agent.kill(killed)
        alive, told_s = job.leave()
        ranks = [alive[0], spare]
        job.enter(ranks, job.resume_point_of(alive, ranks), {1: killed.page})
        took_s = job.wait_stepped() - told_s
        job.finish()
    assert_same_bits(tmp_path, unbroken(place, TOY=words), range(2))
    figure("killed in a kernel to the next committed step", 1000 * took_s, "ms")
    (fresh,) = job.of_rank(1)[-1:]
    figure("of that, taking the device in the spare", fresh["device_taken_ms"][0], "ms")


def test_a_world_that_shrinks_has_the_same_bits_with_exact(
    tmp_path: Path, warm: WarmServer, place: Place, unbroken: Unbroken
) -> None:
    with Agent(tmp_path, warm) as agent:
        job = Job(agent, tmp_path, place, TOY="exact kernel")
        job.enter()
        agent.wait(lambda: (tmp_path / "in-kernel").exists(), "a kernel", 100)
        agent.kill(job.ranks[1])
        alive, _ = job.leave()
        job.enter(alive, job.resume_point_of(alive, alive))
        job.finish()
    assert_same_bits(tmp_path, unbroken(place, TOY="exact"), range(1))


def test_a_device_that_is_lost_and_memory_that_runs_out(
    tmp_path: Path, warm: WarmServer, place: Place, unbroken: Unbroken, figure: Figure
) -> None:
    """A device-side assert leads to a fresh process, out of memory does not."""
    injections = ["lose-device:rank=1,step=3", "out-of-memory:rank=0,step=6"]
    with Agent(tmp_path, warm) as agent:
        job = Job(agent, tmp_path, place)
        (spare,) = job.launch()
        job.enter(injections=injections)
        lost = job.ranks[1]
        agent.wait(lambda: lost.of(wire.Failed, 0), "an error", 100)
        (failed,) = lost.of(wire.Failed, 0)
        assert failed.error.harm is Harm.CONTEXT, failed.error
        assert failed.error.type_name == "torch.AcceleratorError", failed.error
        assert failed.state_copies == ()
        agent.wait(lambda: lost.status is not None, "the end of its process")
        lost.status = 0  # seen
        job.ranks = [job.ranks[0]]
        alive, told_s = job.leave()
        ranks = [alive[0], spare]
        job.enter(
            ranks, job.resume_point_of(alive, ranks), {1: lost.page}, injections=["", injections[1]]
        )
        took_s = job.wait_stepped() - told_s
        agent.wait(lambda: ranks[0].of(wire.Failed, 1), "memory to run out")
        (failed,) = ranks[0].of(wire.Failed, 1)
        assert failed.error.harm is Harm.MEMORY and not failed.in_collective
        alive, _ = job.leave()
        assert alive == ranks
        job.enter(ranks, job.resume_point_of(alive, ranks))
        job.finish()
    assert_same_bits(tmp_path, unbroken(place), range(2))
    figure("a lost device to the next committed step", 1000 * took_s, "ms")


def test_a_compiled_module_is_compiled_once(
    tmp_path: Path, warm: WarmServer, place: Place, unbroken: Unbroken, figure: Figure
) -> None:
    num_entries = 4
    environment = {"TOY": "compile", "STEPS": "30", "COMPILER": compiler(place)}
    (tmp_path / "pace").touch()
    with Agent(tmp_path, warm) as agent:
        job = Job(agent, tmp_path, place, **environment)
        job.enter()
        job.wait_stepped()
        took_s = [job.again() for _ in range(num_entries - 1)]
        (tmp_path / "pace").unlink()
        job.finish()
    compiled = [entry["compiled"] for entry in job.of_rank(0)]
    assert len(compiled) == num_entries and compiled[0] >= 1
    assert compiled == compiled[:1] * num_entries, f"compiled again at an entry: {compiled}"
    assert_same_bits(tmp_path, unbroken(place, **environment), range(2))
    figure("abort to the next committed step, compiled", 1000 * max(took_s), "ms")


def compiler(place: Place) -> str:
    import importlib.util
    import shutil

    has_all = importlib.util.find_spec("triton") and (shutil.which("cc") or shutil.which("gcc"))
    return "inductor" if place.kind == "cuda" and has_all else "eager"


@pytest.mark.gpu
def test_cuda_graphs_are_captured_anew(
    tmp_path: Path, warm: WarmServer, place: Place, unbroken: Unbroken
) -> None:
    environment = {"TOY": "graph", "STEPS": "30"}
    (tmp_path / "pace").touch()
    with Agent(tmp_path, warm) as agent:
        job = Job(agent, tmp_path, place, **environment)
        job.enter()
        job.wait_stepped()
        for _ in range(5):
            job.again()
        (tmp_path / "pace").unlink()
        job.finish()
    allocated = [entry["allocated"] for entry in job.of_rank(0)]
    assert allocated[5] == allocated[2], allocated
    assert_same_bits(tmp_path, unbroken(place, **environment), range(2))
