"""Expert and context parallelism on the meshes of `mesh=` compute what they do under torchrun."""

import os
from pathlib import Path

import pytest
import torch

from resilient.core.places import place_of
from resilient.core.state.disk import checkpoint_reader
from resilient.core.state.disk.checkpoint_files import read_index
from resilient_run.commands.export import export
from tests.components.state.writing import step_dir
from tests.jobs.recovery.harness import Run, final_state
from tests.jobs.recovery.nodes import Nodes
from tests.jobs.recovery.sharding.own_mesh_script import NUM_STEPS
from tests.support.forms import slow
from tests.support.torchrun import torchrun
from tests.support.waiting import wait_until

pytestmark = pytest.mark.any_device

SCRIPT = Path(__file__).with_name("own_mesh_script.py")
ROUNDING = 2e-6


@pytest.fixture
def plain(references):
    """Return a function that returns the weights of a run on four ranks of torchrun."""

    def get(*arguments: str) -> dict[str, torch.Tensor]:
        def make(out: Path) -> None:
            torchrun(SCRIPT, "--out", out, *arguments, "plain", num_ranks=4)

        return final_state(references((SCRIPT, arguments), make))

    return get


def assert_weights(run: Run, expected: dict[str, torch.Tensor], tolerance: float = 0.0) -> None:
    assert run.code == 0 and not run.missed, run.text()
    found = {}
    for rank in range(run.world_size):
        found |= final_state(run.out, rank)
    torch.testing.assert_close(found, expected, rtol=0, atol=tolerance)


@pytest.mark.parametrize("kind", [slow("experts"), slow("context")])
def test_kills_change_no_bit(launch, plain, kind: str) -> None:
    faults = "--inject=kill:rank=1,step=4", "--inject=kill:rank=2,step=7,at=optimizer"
    run = launch(*faults, "--memory-checkpoint-every=2", script=SCRIPT, arguments=(kind,)).wait()
    assert_weights(run, plain(kind))


@pytest.mark.parametrize("kind", ["experts", slow("context"), slow("dense")])
def test_fewer_ranks_get_unequal_shares_of_the_same_batch(launch, plain, kind: str) -> None:
    """Three replicas get 6, 5 and 5 samples, and each expert gets tokens from all of them."""
    faults = "--inject=kill:rank=1,step=3", "--inject=kill:rank=0,step=7"
    options = "--replace=no", "--memory-checkpoint-every=2"
    run = launch(*options, *faults, script=SCRIPT, arguments=(kind,)).wait()
    assert [plan.world_size for plan in run.plans()] == [4, 3, 2], run.text()
    assert_weights(run, plain(kind), ROUNDING)


@pytest.mark.slow
def test_the_stages_of_a_pipeline_weight_their_losses(launch, plain) -> None:
    options = "--replace=no", "--inject=kill:rank=1,step=3", "--memory-checkpoint-every=2"
    run = launch(*options, script=SCRIPT, arguments=("pipeline",), num_ranks=8).wait()
    assert "pp 2 x dp 1 x ep 3, 1 device idle" in run.stderr, run.text()
    assert_weights(run, plain("experts"), ROUNDING)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["experts", "dense", "context"])
def test_from_four_to_two_to_four_ranks(launcher, etcd, plain, tmp_path: Path, kind: str) -> None:
    options = ("--memory-checkpoint-every=1",)
    keywords = {"max_nodes": 2, "num_slots": 2, "script": SCRIPT, "options": options}
    job = Nodes(launcher, etcd.endpoint, tmp_path / "out", kind, "hold", **keywords)
    first, second = job.start(), job.start()
    wait_until(lambda: len(list(job.out.glob("held-3-*"))) == 4, "four ranks wait", job.seen)
    job.kill(second)
    wait_until(lambda: len(list(job.out.glob("held-7-*"))) == 2, "two ranks wait", job.seen)
    third = job.start()
    assert job.finish() == [0, 0], job.seen()
    run = Run.of_agents([first, third], job.out)
    assert run.world_size == 4 and "from disk" not in run.stderr, run.text()
    assert run.plans()[-1].resume_point.step == 8, "the scale-up has given up the step in progress"
    assert_weights(run, plain(kind), ROUNDING)


def manifests_in(directory: Path) -> list:
    index = read_index(path := place_of(step_dir(directory, NUM_STEPS)))
    return [checkpoint_reader.read_manifest(path, index, s) for s in range(index.num_shards)]


@pytest.mark.parametrize("habits", [(), slow(("owner",))])
def test_the_dense_weights_beside_the_experts_are_stored_once(
    launch, plain, tmp_path: Path, habits: tuple[str, ...]
) -> None:
    """They return to the shards of the ranks if the optimizer turns out to differ there."""
    faults = "--inject=kill:rank=0,step=4", "--inject=kill:rank=2,step=7,at=optimizer"
    options = "--memory-checkpoint-every=2", f"--checkpoint-dir={tmp_path}/saved"
    run = launch(*faults, *options, script=SCRIPT, arguments=("dense", *habits)).wait()
    assert_weights(run, expected := plain("dense", *habits))
    manifests = manifests_in(tmp_path / "saved")
    having = [one for one in manifests if "model.embedding.weight" in one.entries]
    assert (len(manifests), len(having)) == ((4, 4) if habits else (5, 1))
    export(f"{tmp_path}/saved", f"{tmp_path}/model.pt", "model")
    torch.testing.assert_close(torch.load(tmp_path / "model.pt"), expected, rtol=0, atol=0)


@pytest.mark.slow
def test_a_stopped_job_continues_from_its_components_on_any_mesh(launch, plain, tmp_path) -> None:
    saved = f"--checkpoint-dir={tmp_path}/saved"
    for num_ranks, step in (4, 3), (4, 5), (3, 7):
        arguments = "dense", f"stop={step}"
        run = launch(saved, script=SCRIPT, arguments=arguments, num_ranks=num_ranks).wait()
        assert run.code == 75, run.text()
    run = launch(saved, script=SCRIPT, arguments=("dense",), num_ranks=1).wait()
    assert_weights(run, plain("dense"), ROUNDING)


@pytest.mark.slow
def test_replicas_that_drift_apart_are_refused(launch) -> None:
    run = launch(script=SCRIPT, arguments=("dense", "forgetful"), num_ranks=2).wait()
    assert run.code == 2 and "between the replicas" in run.stderr, run.text()
    assert "average their gradients" in run.stderr and "Traceback" not in run.stderr
    late = launch(script=SCRIPT, arguments=("dense", "late"), num_ranks=2).wait()
    assert late.code == 2 and "between the replicas" in late.stderr, late.text()


@pytest.mark.slow
@pytest.mark.parametrize(("habit", "words"), [("by-hand", "wrong weight"), ("cached", "twice")])
def test_gradients_that_cannot_get_their_weight_keep_the_size(launch, habit, words) -> None:
    options = "--replace=no", "--inject=kill:rank=1,step=3", "--commits=all"
    run = launch(*options, script=SCRIPT, arguments=("dense", habit)).wait()
    before, _, after = run.stderr.partition("3 ranks continue")
    assert run.code == 0 and words in after and words not in before, run.text()
    assert [(plan.world_size, plan.resume_point.step) for plan in run.plans()[1:]] == [
        (3, 3),
        (4, 3),
    ]


@pytest.mark.slow
def test_no_checkpoint_takes_holders_for_equal_that_differ_after_a_resize(launch, tmp_path) -> None:
    """No regular comparison comes between the steps 8 and 16."""
    saved, arguments = f"--checkpoint-dir={tmp_path}/saved", ("dense", "owner")
    assert launch(saved, script=SCRIPT, arguments=(*arguments, "stop=8")).wait().code == 75
    before = os.listdir(tmp_path / "saved")
    run = launch(saved, script=SCRIPT, arguments=arguments, num_ranks=2).wait()
    assert run.code == 2 and "momentum differs" in run.stderr, run.text()
    assert os.listdir(tmp_path / "saved") == before


@pytest.mark.slow
def test_a_job_without_a_smaller_mesh_says_so_and_replaces_its_rank(launch) -> None:
    options = "--replace=no", "--inject=kill:rank=1,step=3"
    run = launch(*options, script=SCRIPT, arguments=("pipeline",), num_ranks=2).wait()
    assert (run.code, run.generations, run.world_size) == (0, 2, 2), run.text()
    assert "fewer than 2 ranks" in run.stderr.partition("died")[0], run.text()
