"""Parameters and optimizer state that differ between the ranks survive faults.

The right values come from one process with plain torch; see rank_shards_script.py.
"""

from pathlib import Path

import pytest
import torch

from resilient_run.commands.export import export
from tests.jobs.recovery.harness import Run, final_state
from tests.jobs.recovery.nodes import Nodes
from tests.jobs.recovery.sharding.rank_shards_script import expected
from tests.support.forms import slow
from tests.support.waiting import wait_until

SCRIPT = Path(__file__).with_name("rank_shards_script.py")
ROUNDING = 1e-12  # the order of a sum depends on the number of ranks


def run_job(launch, arguments: str, *options: str, num_ranks: int = 2) -> Run:
    job = launch(*options, script=SCRIPT, arguments=arguments.split(), num_ranks=num_ranks)
    run = job.wait()
    assert run.code == 0, run.text()
    return run


def kills(*places: str) -> list[str]:
    return [f"--inject=kill:{place}" for place in places]


def assert_models(run: Run, models: list[dict], tolerance: float = 0.0) -> None:
    for rank, model in enumerate(models):
        got = final_state(run.out, rank)["model"]
        torch.testing.assert_close(got, model, rtol=0, atol=tolerance)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["zero", "owner", "sliced"])
def test_each_rank_is_killed(launch, kind: str) -> None:
    """The first kill comes directly after the ranks have found that they differ."""
    run = run_job(launch, kind, *kills("rank=1,step=1", "rank=0,step=9,at=after-step"))
    assert run.generations == 3, run.text()
    assert_models(run, expected(kind))


@pytest.mark.slow
def test_kills_before_the_comparison_and_in_a_recovery(launch) -> None:
    faults = "rank=1,step=0,at=after-step", "rank=0,step=6", "rank=1,generation=2,at=restoring"
    run = run_job(launch, "owner", *kills(*faults))
    assert run.generations == 4, run.text()
    assert_models(run, expected("owner"))


@pytest.mark.slow
def test_a_later_comparison_finds_a_difference(launch) -> None:
    """The ranks begin to differ in step 2, and compare after step 4."""
    run = run_job(launch, "late", "--memory-checkpoint-every=1", *kills("rank=1,step=4"))
    assert run.generations == 2, run.text()
    assert_models(run, expected("late"))


@pytest.mark.slow
def test_a_job_without_copies_does_not_give_a_rank_the_values_of_another(launch) -> None:
    run = run_job(launch, "late", "--memory-checkpoint-every=0", *kills("rank=1,step=3"))
    assert "the training begins again" in run.stderr, run.text()
    assert_models(run, expected("late"))


@pytest.mark.parametrize("kind", [slow("owner"), slow("stateless")])
def test_a_kill_between_the_collectives_of_the_optimizer(launch, kind: str) -> None:
    """Without optimizer state, the ranks are replicas. Shards always have memory checkpoints."""
    every = f"--memory-checkpoint-every={2 * (kind == 'stateless')}"
    run = run_job(launch, f"{kind} --strike", every)
    assert run.generations == 2, run.text()
    assert ("is a shard" in run.stderr) == (kind == "owner"), run.text()
    assert_models(run, expected(kind))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["zero", "owner"])
def test_fewer_ranks_twice(launch, kind: str) -> None:
    """The second time, no rank may use the state that it has got in vain the first time."""
    faults = kills("rank=1,step=3,generation=0", "rank=0,step=11,generation=1")
    options = "--replace=no", "--memory-checkpoint-every=2", *faults
    run = run_job(launch, kind, *options, num_ranks=4)
    assert run.generations == 3 and "keeps its own" not in run.stderr, run.text()
    assert_models(run, expected(kind), ROUNDING)
    assert sum(final_state(run.out, rank)["num_states"] for rank in range(2)) == 4


@pytest.mark.parametrize(
    ("kind", "sizes"), [slow("zero", (2, 2)), slow("zero", (1, 3, 2)), slow("owner", (1, 2, 1, 2))]
)
def test_restarts_from_disk(launch, tmp_path: Path, kind: str, sizes: tuple[int, ...]) -> None:
    for number, num_ranks in enumerate(sizes, 1):
        arguments = kind if number == len(sizes) else f"{kind} --steps={3 * number}"
        run = run_job(launch, arguments, f"--checkpoint-dir={tmp_path}/saved", num_ranks=num_ranks)
    resume_point = run.effects("PublishPlan")[0]["plan"]["resume_point"]
    assert resume_point["step"] == 3 * (len(sizes) - 1)
    assert_models(run, expected(kind), 0.0 if set(sizes) == {2} else ROUNDING)
    export(f"{tmp_path}/saved", f"{tmp_path}/model.pt")
    assert_models(run, [torch.load(tmp_path / "model.pt")])


@pytest.mark.slow
def test_state_that_only_the_optimizer_can_divide(launch) -> None:
    run = run_job(launch, "sliced", "--replace=no", *kills("rank=1,step=5"), num_ranks=3)
    assert run.world_size == 3, run.text()
    warning, error, *_ = (line for line in run.stderr.splitlines() if "can divide" in line)
    assert "is a shard" in warning and "To avoid" not in warning, run.text()
    assert "repeat the steps" in warning and "from 3 to 2" in error, run.text()


@pytest.mark.parametrize("local_from", [0, slow(4)])
def test_local_sgd(launch, local_from: int) -> None:
    """With a warm-up, the ranks are replicas at first."""
    faults = kills("rank=1,step=7", "rank=0,step=12")
    run = run_job(launch, f"adam --local-from={local_from}", *faults)
    assert run.generations == 3, run.text()
    assert_models(run, expected("adam", local_from))


@pytest.mark.slow
def test_local_sgd_on_fewer_ranks(launch) -> None:
    options = "--replace=no", *kills("rank=1,step=7")
    run = run_job(launch, "adam --local-from=0 --steps=11", *options, num_ranks=3)
    assert "from 3 to 2" in run.stderr and "keeps its own" in run.stderr, run.text()
    assert_models(run, [final_state(run.out, 1)["model"]])  # the last step has an average


@pytest.mark.slow
def test_a_node_is_lost_between_two_averages(launcher, etcd, tmp_path: Path) -> None:
    job = Nodes(
        launcher, etcd.endpoint, tmp_path / "out", "adam", "--local-from=0", "--hold",
        script=SCRIPT, options=("--nnodes=2:2", "--memory-checkpoint-every=100"),
    )  # fmt: skip
    first, _ = job.start(), job.start()

    def have_both_shards() -> bool:
        return all("peer" in agent.ask_status("copies")["copies"] for agent in job.agents)

    wait_until(lambda: len(list(job.out.glob("held-*"))) == 2, "the ranks stop", job.seen)
    wait_until(have_both_shards, "the copies arrive", job.seen)
    job.kill(first)
    job.start()
    assert job.finish() == [0, 0], job.seen()
    assert "is lost" in job.seen() and "raised" not in job.seen(), job.seen()
    for rank, model in enumerate(expected("adam", 0)):
        torch.testing.assert_close(final_state(job.out, rank)["model"], model, rtol=0, atol=0)
