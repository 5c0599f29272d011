"""Real signals hit every kind of process at random moments, and the job computes what torch does.

signals.py causes the faults. `RESILIENT_SEED=N` repeats their order, and a failure lists them.
"""

import os
import random
from pathlib import Path

import pytest
import torch

from resilient.core.state.disk import checkpoint_reader
from resilient_run.core.zygote import scratch
from tests.jobs.recovery.harness import final_state, flatten
from tests.jobs.recovery.stopping.signals import (
    NUM_RANKS,
    NUM_STEPS,
    SCRIPT,
    SIGNALS,
    SignalledJob,
    draw_rounds,
)
from tests.support.forms import nightly
from tests.support.seeds import SEED
from tests.support.torchrun import torchrun

VARIANTS = "ddp", "fsdp"
JOBS = [(variant, nodes) for nodes in ("one-node", "etcd") for variant in VARIANTS]
NUM_NIGHTLY_JOBS = 8


@pytest.fixture(scope="session")
def plain_torch(references) -> Path:
    """Return the results under torchrun, in one directory for each variant."""
    arguments = ("--torchrun", f"--steps={NUM_STEPS}", *VARIANTS)
    return references((SCRIPT, arguments), lambda out: torchrun(SCRIPT, f"--out={out}", *arguments))


def assert_same_steps(job: SignalledJob, expected: Path) -> None:
    """Check the samples and the loss of each rank in each step, also in repeated steps."""
    right = set((expected / "steps").read_text().splitlines())
    assert len(right) == NUM_RANKS * NUM_STEPS
    different = sorted(right ^ set(job.lines), key=lambda line: int(line.split()[0]))
    assert not different, f"{different[:4]}{job.seen()}"


def assert_same_end(job: SignalledJob, expected: Path) -> None:
    """Check the final state of each rank, and the tensors of the last checkpoint."""
    for rank in range(NUM_RANKS):
        right = flatten(final_state(expected, rank))
        got = flatten(final_state(job.out, rank))
        assert got.keys() == right.keys()
        for name, value in right.items():
            is_equal = torch.equal if isinstance(value, torch.Tensor) else lambda a, b: a == b
            assert is_equal(got[name], value), f"rank {rank}: {name}{job.seen()}"
        shard = rank if job.variant == "fsdp" else 0
        saved = checkpoint_reader.load(job.checkpoints, NUM_STEPS, shard).snapshot()
        assert checkpoint_reader.load_record(job.checkpoints, NUM_STEPS, rank), job.seen()
        tensors = {name.replace("model.", ".net."): its for name, its in saved.parameters.items()}
        for name, tensor in saved.states.items():  # torch numbers the parameters
            parameter = saved.entries[name].parameter
            number = saved.metadata.optimizers["optimizer"].parameters.index(parameter)
            tensors["." + name.replace(parameter, str(number))] = tensor
        names = [name for name in right if name.endswith(("weight", "bias")) or ".state." in name]
        torch.testing.assert_close(tensors, {name: right[name] for name in names}, rtol=0, atol=0)


def assert_no_files_left(job: SignalledJob) -> None:
    for agent in job.launcher.runs:
        for path in Path(os.environ["TMPDIR"]).glob(f"resilient-{agent.pid}-*"):
            scratch.remove(str(path))  # as the next job would, if all of a node was killed
            assert agent.status == -9, f"{agent.directory.name} has left {path}{job.seen()}"
    assert not [path for pid in job.pids for path in Path("/dev/shm").glob(f"torch_{pid}_*")]


@pytest.mark.slow
@pytest.mark.parametrize("number", [0, *map(nightly, range(1, NUM_NIGHTLY_JOBS + 1))])
@pytest.mark.parametrize(("variant", "nodes"), JOBS)
def test_signals_at_random_moments(request, launcher, plain_torch, variant, nodes, number):
    etcd = request.getfixturevalue("etcd") if nodes == "etcd" else None
    draw = random.Random(f"{SEED} {variant} {number}")
    rounds = draw_rounds(draw, with_etcd=etcd is not None)
    job = SignalledJob(launcher, variant, etcd, draw)
    job.run(rounds)
    moments, faults = map(set, zip(*job.hits, strict=True))
    assert moments == {"start", "step", "second", "checkpoint", "last step"}
    every = {(target, name) for target, names in SIGNALS.items() for name in names}
    assert faults == {fault for fault in every if etcd is not None or fault[0] != "etcd"}
    assert_same_steps(job, plain_torch / variant)
    assert_same_end(job, plain_torch / variant)
    assert launcher.left() == {}
    assert_no_files_left(job)
