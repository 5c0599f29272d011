"""Two ranks share one GPU, and use gloo because NCCL refuses this."""

from __future__ import annotations

import pytest

from tests.components.devices.mesh_results import compare
from tests.gpu.test_recoveries import KILL, on_mesh, unbroken_on_mesh
from tests.jobs.recovery.harness import Launch, assert_same_state, entries_of

pytestmark = pytest.mark.gpu
ONE_GPU = {"CUDA_VISIBLE_DEVICES": "0"}


@pytest.fixture
def launch(launcher):
    return lambda *options, **keywords: Launch(launcher, *options, **keywords, env=ONE_GPU)


def test_replicas_recover_from_each_kind_of_fault(launch, unbroken):
    faults = (KILL, "--inject=lose-device:rank=0,step=8", "--inject=out-of-memory:rank=1,step=12")
    run = launch(*faults, num_ranks=2).wait()
    assert run.code == 0 and run.generations == 4, run.text()
    assert "2 ranks share 1 device(s)" in run.stderr, run.text()
    assert "cuda:gloo" in entries_of(run, 0)[-1]["backend"]
    assert_same_state(run, unbroken(num_ranks=2, env=ONE_GPU))


@pytest.mark.slow
def test_fsdp_recovers(launch, unbroken):
    expected = unbroken_on_mesh(unbroken, "shard_data=True", 2, env=ONE_GPU)
    run = on_mesh(launch, "shard_data=True", 2, KILL)
    assert run.generations == 2, run.text()
    compare(run.out, expected.out, exactly=True, num_untold=1)
