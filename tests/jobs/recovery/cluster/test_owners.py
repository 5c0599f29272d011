"""Objects of rank 0 survive its node, and large values stay with their ranks.

The table in tests/jobs/equivalence has the kills and the stops on one node.
"""

import json
from pathlib import Path

import pytest
import torch

from resilient.core.state.owners import object_of
from resilient_run.commands.export import export
from tests.jobs.launcher.harness import descendants_of
from tests.jobs.recovery.cluster.owners_script import NUM_STEPS
from tests.jobs.recovery.harness import final_state
from tests.jobs.recovery.nodes import Nodes
from tests.support.waiting import wait_until

SCRIPT = Path(__file__).with_name("owners_script.py")
pytestmark = pytest.mark.slow


def test_the_node_of_rank_0_is_lost_for_good(launcher, etcd, tmp_path: Path) -> None:
    keywords = {"max_nodes": 2, "script": SCRIPT, "options": ("--commits=all",)}
    job = Nodes(launcher, etcd.endpoint, tmp_path / "out", "hold", **keywords)
    agents = job.start(), job.start()
    wait_until(lambda: len(list(job.out.glob("held-*"))) == 2, "the ranks stop", job.seen)
    (pid,) = (int(path.name.split("-")[2]) for path in job.out.glob("held-0-*"))
    job.kill(next(agent for agent in agents if pid in descendants_of(agent.pid)))
    assert job.finish() == [0], job.seen()
    assert final_state(job.out)["steps"] == [*range(NUM_STEPS)]
    assert "continues from step 7" in job.seen() and "shard" not in job.seen()


@pytest.mark.parametrize("habits", [(), ("mesh",)])
def test_a_module_of_rank_0_needs_no_further_copy(launch, tmp_path, habits) -> None:
    faults = "--inject=kill:rank=2,step=4", "--inject=kill:rank=0,step=8"
    options = "--memory-checkpoint-every=1", f"--checkpoint-dir={tmp_path}/saved"
    arguments = ("module", *habits)
    run = launch(*faults, *options, script=SCRIPT, arguments=arguments, num_ranks=3).wait()
    assert run.code == 0 and "is a shard" not in run.stderr, run.text()
    assert run.generations == 3 and run.plans()[-1].resume_point.step >= 7, run.text()
    assert final_state(run.out)["module"] == NUM_STEPS
    files = sorted((tmp_path / "saved").glob("step-*/shard-*.json"))
    names = [{*map(object_of, json.loads(path.read_text())["entries"])} for path in files]
    assert names == [{"model"}, {"module"}]


def test_the_replicas_beside_objects_of_rank_0_are_verified(launch) -> None:
    faults = "--inject=flip-bit:rank=2,step=5", "--inject=kill:rank=0,step=10"
    options = "--verify-every=4", "--min-world-size=2", *faults
    run = launch(*options, script=SCRIPT, arguments=("module", "best"), num_ranks=3).wait()
    assert run.code == 0 and "is a shard" not in run.stderr, run.text()
    assert "rank 2 had wrong" in run.stderr, run.text()
    state = final_state(run.out)
    assert state["steps"] == [*range(NUM_STEPS)], run.text()
    assert (state["module"], state["best"]) == (NUM_STEPS, NUM_STEPS - 2), run.text()


def test_a_large_value_of_rank_0_returns_with_the_node_after_it(launcher, etcd, tmp_path) -> None:
    arguments, options = ("hold", "module", "best"), ("--memory-checkpoint-every=1",)
    out = tmp_path / "out"
    job = Nodes(
        launcher, etcd.endpoint, out, *arguments, max_nodes=3, script=SCRIPT, options=options
    )
    agents = job.start(), job.start(), job.start()
    wait_until(lambda: len(list(out.glob("held-*"))) == 3, "the ranks stop", job.seen)
    (pid,) = (int(path.name.split("-")[2]) for path in out.glob("held-0-*"))
    job.kill(next(agent for agent in agents if pid in descendants_of(agent.pid)))
    assert job.finish() == [0, 0] and "is a shard" not in job.seen(), job.seen()
    state = final_state(out)
    assert (state["module"], state["best"]) == (NUM_STEPS, NUM_STEPS - 2), job.seen()


def test_a_value_of_rank_0_that_becomes_large_gets_a_shard(launch, tmp_path: Path) -> None:
    faults = "--inject=kill:rank=1,step=4", "--inject=kill:rank=0,step=8"
    options = *faults, f"--checkpoint-dir={tmp_path}/saved"
    run = launch(*options, script=SCRIPT, arguments=("best",), num_ranks=3).wait()
    assert run.code == 0 and final_state(run.out)["best"] == NUM_STEPS - 2, run.text()
    assert run.stderr.count("only some ranks have best") == 1, run.text()
    assert run.plans()[-1].resume_point.step >= 4 and "another rank" not in run.stderr, run.text()
    export(f"{tmp_path}/saved", f"{tmp_path}/best.pt", "best")
    assert torch.load(tmp_path / "best.pt")["weights"][0] == NUM_STEPS - 2


def test_one_rank_takes_the_large_objects_of_two_old_ones(launch) -> None:
    options = "--replace=no", "--inject=kill:rank=1,step=6"
    run = launch(*options, script=SCRIPT, arguments=("best", "last"), num_ranks=2).wait()
    assert (run.code, run.world_size) == (0, 1), run.text()
    state = final_state(run.out)
    assert (state["module"], state["best"]) == (NUM_STEPS, NUM_STEPS - 2), run.text()


def test_a_large_value_that_differs_returns_to_its_rank(launch) -> None:
    faults = "--inject=kill:rank=1,step=0,at=optimizer", "--inject=kill:rank=1,step=6"
    run = launch(*faults, script=SCRIPT, arguments=("large",), num_ranks=2).wait()
    assert run.code == 0 and run.generations == 3, run.text()
    assert "large differs" in run.stderr and "is a shard" in run.stderr
    assert [final_state(run.out, rank)["large"] for rank in (0, 1)] == [NUM_STEPS, 100 + NUM_STEPS]


def test_a_module_of_rank_0_on_a_mesh_with_replicas(launch, tmp_path: Path) -> None:
    options = "--replace=no", "--inject=kill:rank=0,step=6", f"--checkpoint-dir={tmp_path}/saved"
    run = launch(*options, script=SCRIPT, arguments=("mesh", "module"), num_ranks=3).wait()
    assert run.code == 0 and run.world_size == 2, run.text()
    state = final_state(run.out)
    assert (state["steps"], state["module"]) == ([*range(NUM_STEPS)], NUM_STEPS)
    export(f"{tmp_path}/saved", f"{tmp_path}/module.pt", "module")
    assert torch.load(tmp_path / "module.pt")["0"] == NUM_STEPS
