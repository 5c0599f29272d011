"""Objects of rank 0 survive its node, and large values stay with their ranks.

The table in tests/jobs/equivalence has the kills and the stops on one node.
"""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from resilient_run.commands.export import export
from tests.jobs.launcher.harness import descendants_of
from tests.jobs.recovery.cluster.owners_script import NUM_STEPS
from tests.jobs.recovery.harness import final_state
from tests.jobs.recovery.nodes import Nodes
from tests.support.waiting import wait_until

SCRIPT = Path(__file__).with_name("owners_script.py")
pytestmark = pytest.mark.slow


def test_the_node_of_rank_0_is_lost_for_good(launcher, etcd, tmp_path: Path) -> None:
    job = Nodes(launcher, etcd.endpoint, tmp_path / "out", "hold", max_nodes=2, script=SCRIPT)
    agents = job.start(), job.start()
    wait_until(lambda: len(list(job.out.glob("held-*"))) == 2, "the ranks stop", job.seen)
    (pid,) = (int(path.name.split("-")[2]) for path in job.out.glob("held-0-*"))
    job.kill(next(agent for agent in agents if pid in descendants_of(agent.pid)))
    assert job.finish() == [0], job.seen()
    assert final_state(job.out)["steps"] == [*range(NUM_STEPS)]
    assert "continues from step 7" in job.seen() and "shard" not in job.seen()


def test_a_large_value_that_differs_returns_to_its_rank(launch) -> None:
    faults = "--inject=kill:rank=1,step=0,at=optimizer", "--inject=kill:rank=1,step=6"
    run = launch(*faults, script=SCRIPT, arguments=("large",), num_ranks=2).wait()
    assert run.code == 0 and run.generations == 3, run.text()
    assert "large differs between the ranks, so the state of each rank is a shard" in run.stderr
    assert [final_state(run.out, rank)["large"] for rank in (0, 1)] == [NUM_STEPS, 100 + NUM_STEPS]


def test_a_module_of_rank_0_on_a_mesh_with_replicas(launch, tmp_path: Path) -> None:
    options = "--replace=no", "--inject=kill:rank=0,step=6", f"--checkpoint-dir={tmp_path}/saved"
    run = launch(*options, script=SCRIPT, arguments=("mesh", "module"), num_ranks=3).wait()
    assert run.code == 0 and run.world_size == 2, run.text()
    state = final_state(run.out)
    assert (state["steps"], state["module"]) == ([*range(NUM_STEPS)], NUM_STEPS)
    export(f"{tmp_path}/saved", f"{tmp_path}/module.pt", "module")
    assert torch.load(tmp_path / "module.pt")["0"] == NUM_STEPS
