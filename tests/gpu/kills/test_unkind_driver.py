"""A job recovers although the driver and NCCL do what users of real GPUs have reported."""

import re

import pytest

from tests.gpu.conftest import needs_gpus, only_emulated
from tests.jobs.recovery.harness import Run
from tests.support.forms import nightly, slow
from tests.support.torchrun import torchrun

pytestmark = [pytest.mark.gpu, needs_gpus(3)]

SCRIPT = """
import os, signal, sys, torch, torch.distributed as dist, resilient
from pathlib import Path
from resilient.core import cuda_driver
from resilient.core.devices import groups
from tests.support.waiting import wait_at_gate

if "impatient" in sys.argv:
    groups._abort_timeout_s = lambda: 0.5
if "amd" in sys.argv:
    torch.version.cuda, torch.version.hip, cuda_driver._library = None, "7.0", os.abort

def train(job):
    rank, device = dist.get_rank(), torch.device("cuda", torch.cuda.current_device())
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Embedding(10, 4, device=device))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    if job:
        job.protect(model=model, optimizer=optimizer)
    for step in range(job.step if job else 0, 14):
        stale = 1 << 40 if rank and "indices" in sys.argv else step % 10
        tokens = torch.full((4,), stale, device=device)
        is_struck = job and job.generation < int(sys.argv[1]) and step == 11
        arrived = [Path(f"{is_struck and job.generation}-{other}") for other in range(3)]
        if is_struck and rank == 0:
            wait_at_gate(lambda: all(map(Path.exists, arrived[1:])))
            os.kill(os.getpid(), signal.SIGKILL)
        dist.broadcast(tokens, 0)
        if is_struck:
            arrived[rank].touch()
        model(tokens).square().sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        if job:
            job.commit()
    print(f"{model.module.weight.double().sum().item().hex()}\\n", end="", flush=True)

if "plain" in sys.argv:
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    train(None)
    dist.destroy_process_group()
else:
    resilient.train(train)()
"""


@pytest.fixture
def struck(launch, launcher, references):
    """Return a function that kills rank 0 at step 11, and checks the bits of plain torch."""
    script = launcher.script(SCRIPT)

    def plain(out) -> None:
        (out / "stdout").write_text(torchrun(script, "0", "plain", num_ranks=3))

    def run(*arguments: str, num_kills: int = 1, **env: str) -> Run:
        keywords = {"arguments": (str(num_kills), *arguments), "num_ranks": 3, "env": env}
        job = launch("--memory-checkpoint-every=4", script=script, **keywords).wait()
        assert job.code == 0 and not job.effects("ExcludeSlot"), job.text()
        expected = (references(SCRIPT, plain) / "stdout").read_text()
        assert job.stdout.split() == expected.split() and len(expected.split()) == 3, job.text()
        return job

    return run


def first_steps(run: Run) -> list[int]:
    return [plan.resume_point.step for plan in run.plans()]


def num_victims(run: Run) -> int:
    return len(re.findall(r"run: step \d+: .*not count against", run.stderr))


def test_stale_indices_cost_the_survivors_and_blame_nobody(struck):
    """Without the victims, the second time would be the same error of the script at one step."""
    run = struck("indices", num_kills=2, PYTORCH_CUDA_ALLOC_CONF="expandable_segments:True")
    assert first_steps(run) == [0, 8, 8] and num_victims(run) == 4, run.text()


@only_emulated
@pytest.mark.parametrize("outcome", [slow("hangs"), "crashes"])
def test_an_abort_that_fails_costs_only_the_steps_since_the_newest_copy(struck, outcome):
    run = struck("impatient", EMULATOR_ABORT_FAILS=str(1 + (outcome == "crashes")))
    assert first_steps(run)[-1] == 8 and num_victims(run) == 2, run.text()


@only_emulated
@pytest.mark.slow
def test_an_abort_that_takes_seconds_costs_no_survivor(struck):
    run = struck(EMULATOR_ABORT_MS="8000")
    assert first_steps(run) == [0, 8] and "killing rank" not in run.stderr, run.text()


@only_emulated
@pytest.mark.parametrize("linger_s", [nightly(30), slow(8)])
def test_a_replacement_waits_for_the_memory_of_the_killed_process(struck, linger_s):
    run = struck(EMULATOR_LINGER_MS=str(1000 * linger_s), EMULATOR_MEMORY_MIB="800")
    assert first_steps(run) == [0, 8] and "waits up to 40 s" in run.stderr, run.text()


@only_emulated
@pytest.mark.slow
def test_a_replacement_waits_for_an_exclusive_gpu(struck):
    run = struck(EMULATOR_LINGER_MS="8000", EMULATOR_EXCLUSIVE="1")
    assert first_steps(run) == [0, 8] and "waits up to 40 s" in run.stderr, run.text()


def test_a_build_for_amd_needs_no_driver_of_nvidia(struck):
    run = struck("amd")
    assert first_steps(run) == [0, 8] and "CUDA" not in run.stderr, run.text()
