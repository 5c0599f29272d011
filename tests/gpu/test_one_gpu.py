"""Two ranks share one GPU, and use gloo because NCCL refuses this."""

from __future__ import annotations

import pytest

from tests.components.worker.mesh_results import compare
from tests.gpu.test_recoveries import KILL, on_mesh
from tests.jobs.recovery.harness import Launch, assert_same_state, entries_of

pytestmark = pytest.mark.gpu


@pytest.fixture
def launch(launcher):
    one_gpu = {"CUDA_VISIBLE_DEVICES": "0"}
    return lambda *options, **keywords: Launch(launcher, *options, **keywords, env=one_gpu)


def test_replicas_recover_from_each_kind_of_fault(launch):
    faults = (KILL, "--inject=lose-device:rank=0,step=8", "--inject=out-of-memory:rank=1,step=12")
    run = launch(*faults, num_ranks=2).wait()
    assert run.code == 0 and run.generations == 4, run.text()
    assert "2 ranks share 1 device(s)" in run.stderr, run.text()
    assert "cuda:gloo" in entries_of(run, 0)[-1]["backend"]
    assert_same_state(run, launch(num_ranks=2).wait())


@pytest.mark.slow
def test_fsdp_recovers(launch):
    expected = on_mesh(launch, "shard_data=True", 2)
    run = on_mesh(launch, "shard_data=True", 2, KILL)
    compare(run.out, expected.out, exactly=True, num_untold=1)
