"""A compiled job keeps its survivors, although its launches keep the GIL while they block."""

import os
import random
import re
import signal
import time
from pathlib import Path

import pytest

from bench.workloads.notes import read_notes
from tests.gpu import IS_EMULATED, emulator
from tests.gpu.conftest import only_hardware
from tests.support.forms import slow
from tests.support.seeds import SEED
from tests.support.torchrun import torchrun
from tests.support.waiting import wait_until

pytestmark = pytest.mark.gpu
FULL_QUEUE = Path(__file__).parent / "scripts" / "full_queue_script.py"
LLAMA = FULL_QUEUE.with_name("llama_script.py")


def struck(launch, tmp_path, *cases: str):
    """Return a run that has the weights of torchrun, and the number of its processes."""
    arguments = str(tmp_path), *cases
    run = launch(script=FULL_QUEUE, arguments=arguments, num_ranks=3).wait(150)
    assert run.code == 0 and run.generations == 1 + len(cases), run.text()
    assert "killing rank" not in run.stderr, run.text()
    right = re.findall("weights .*", torchrun(FULL_QUEUE, "torchrun", *cases, num_ranks=3))
    assert len(right) == 3 and re.findall("weights .*", run.stdout) == right
    return run, len(set(re.findall(r"process \d+", run.stdout)))


@pytest.mark.gpu_core
@pytest.mark.timeout(240)
def test_survivors_leave_a_full_launch_queue(launch, tmp_path, emulated_gpus):
    cases = "inductor", "extension", "graph", "subgroup"
    run, num_processes = struck(launch, tmp_path, *cases)
    assert num_processes == 3 + len(cases), run.text()
    if emulated_gpus:
        assert not any(usage.num_uses_after_free for _, usage in emulator.usages(emulated_gpus))


@pytest.mark.slow
def test_a_process_that_cannot_revoke_ends_without_waiting_for_a_timeout(launch, tmp_path):
    """A revocation would free what the graph uses."""
    run, num_processes = struck(launch, tmp_path, "collective in a graph")
    assert num_processes == 6 and not run.effects("ExcludeSlot"), run.text()


@pytest.mark.slow
@pytest.mark.timeout(240)
def test_a_deadlock_of_collectives_is_noticed_without_the_gil(launch, tmp_path):
    run, _ = struck(launch, tmp_path, "deadlock")
    assert run.events("WorkersStill"), run.text()


SMALL = ("llama-tiny", "--length=8") if IS_EMULATED else ("llama-deep", "--length=128")
FAULTS = ["kill"] * 6 + ["slow death"] * 4 + ["freeze"] * 2
"""A process that dies slowly first stands still, as one does that has much memory on its GPU."""
STEPS_PER_FAULT = 3


@pytest.mark.frameworks
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("layout", ["--fused", "--fsdp"])
@pytest.mark.parametrize(
    "model",
    [slow(SMALL), pytest.param(("llama-1b",), marks=[pytest.mark.nightly, only_hardware])],
    ids=["small", "1B"],
)
def test_a_compiled_llama_trains_through_twelve_faults(launch, tmp_path, figure, model, layout):
    def arguments(name: str) -> tuple[str, ...]:
        (tmp_path / name).mkdir()
        return (
            *(*model, layout, f"--compile={'aot_eager' if IS_EMULATED else 'inductor'}"),
            *(f"--steps={STEPS_PER_FAULT * (len(FAULTS) + 3)}", f"--log-every={STEPS_PER_FAULT}"),
            *("--deterministic", f"--out={tmp_path / name}"),
        )

    def noted(point: str, name: str = "ours") -> list:
        return [note for note in read_notes(tmp_path / name) if note.point == point]

    torchrun(LLAMA, *arguments("torchrun"), "--torchrun", num_ranks=3, timeout_s=1800)
    job = launch(script=LLAMA, arguments=arguments("ours"), num_ranks=3)
    draw, victims = random.Random(SEED), set()
    for number, fault in enumerate(draw.sample(FAULTS, len(FAULTS)), 1):

        def steps(number: int = number) -> list:
            assert not job.ended(), job.output()
            restored = noted("restored")
            since_s = restored[-1].time_s if len(restored) >= 3 * number else float("inf")
            new = [note for note in noted("step") if note.time_s > since_s]
            return new if new and new[-1].step >= STEPS_PER_FAULT * number else []

        wait_until(steps, f"the step of fault {number}", job.output, 600)
        time.sleep(draw.uniform(0, 0.05))
        victims.add(pid := draw.choice(noted("restored")[-3:]).pid)
        if fault != "kill":
            os.kill(pid, signal.SIGSTOP)
        if fault != "freeze":
            time.sleep(2 * (fault == "slow death"))
            os.kill(pid, signal.SIGKILL)
    run = job.wait(600)
    assert run.code == 0, run.text()
    ended, right = noted("ended"), noted("ended", "torchrun")
    assert len(right) == 3 and [its.digest for its in ended] == [its.digest for its in right]
    processes = {note.pid for note in noted("joined")}
    assert len(victims) == len(FAULTS) and processes == victims | {its.pid for its in ended}
    figure("generations", run.generations, "")
