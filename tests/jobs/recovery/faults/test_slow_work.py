"""Work is not ended sooner than torch would end it, unless it is certainly stuck."""

import re
from pathlib import Path

import pytest

from tests.jobs.recovery.harness import Run
from tests.jobs.recovery.nodes import Nodes
from tests.support.waiting import wait_until

SCRIPT = Path(__file__).with_name("waiting_script.py")


@pytest.mark.any_device
def test_the_watcher_tells_one_long_wait_from_many_short_ones(launch):
    arguments = ("--timeout-s=7200", "show_waits", "evaluate_together")
    run = launch(script=SCRIPT, arguments=arguments, num_ranks=2).wait()
    assert run.code == 0 and run.generations == 1, run.text()
    assert len(re.findall(r"\(waiting_script.py:\d+\), 7200 s", run.stdout)) == 6, run.text()
    assert run.stdout.count("moves: True") == 2, run.text()


@pytest.mark.cpu_only
def test_a_debugger_outlasts_the_timeouts_of_the_user(launch):
    options, arguments = ("--hang-timeout=4", "--start-timeout=4"), ("--debug-preamble", "debug")
    run = launch(*options, script=SCRIPT, arguments=arguments, num_ranks=2).wait()
    assert run.code == 0 and run.generations == 1 and run.events("WorkersStill"), run.text()
    assert "killing" not in run.stderr, run.text()


QUITS = """
import io, pdb, resilient
@resilient.train
def main(job):
    if job.rank == 1:
        pdb.Pdb(stdin=io.StringIO("q\\n"), stdout=io.StringIO(), nosigint=True).set_trace()
    job.commit()
main()
"""


@pytest.mark.slow
@pytest.mark.cpu_only
def test_to_quit_the_debugger_ends_the_job(launch, launcher):
    run = launch(script=launcher.script(QUITS), num_ranks=2).wait()
    assert run.code != 0 and run.generations == 1, run.text()


@pytest.mark.slow
@pytest.mark.cpu_only
def test_a_stopped_data_worker_is_found_after_the_learned_time(launch):
    run = launch(script=SCRIPT, arguments=("stop_data_worker",), num_ranks=2).wait()
    assert run.code == 0 and run.generations == 2, run.text()
    assert re.search("rank 0 .*data worker .*stopped", run.stderr), run.text()


@pytest.mark.slow
@pytest.mark.cpu_only
@pytest.mark.timeout(240)
def test_another_node_waits_for_a_validation_but_not_for_a_deadlock(launcher, etcd, tmp_path):
    """Both take the shortest learned time of 30 s, because this network does not retry. The model
    uses FSDP2, so the other rank waits in an all-gather."""
    nodes = Nodes(
        launcher, etcd.endpoint, tmp_path / "out", "--sharded", "validate", "deadlock",
        script=SCRIPT, max_nodes=2, options=("--nnodes=2:2",),
        environment={"NCCL_IB_TIMEOUT": "1"},
    )  # fmt: skip
    agents = [nodes.start(), nodes.start()]
    wait_until(lambda: all(its.status is not None for its in agents), "the end", nodes.seen, 200)
    run = Run.of_agents(agents, nodes.out)
    assert run.code == 0 and (run.out / "validated").exists(), run.text()
    assert max(plan.generation for plan in run.plans()) == 1, run.text()
    assert re.search(r"rank 0 has worked .*\d+ s .* validate", run.stderr)
    assert re.search("ranks 0 and 1 [^;]* recv", run.stderr) and "killing" not in run.stderr


@pytest.mark.slow
@pytest.mark.cpu_only
def test_code_that_blocks_is_ended_after_the_timeout_of_the_script(launch):
    run = launch(script=SCRIPT, arguments=("--timeout-s=36", "block"), num_ranks=2).wait()
    assert run.code == 0 and run.generations == 2, run.text()
    assert "up to 36 s" in run.stderr, run.text()
    assert "(limit 36 s)" in run.events("WorkersHung")[0]["note"]
    assert re.search("rank 0 [^;]* in block", run.stderr), run.text()
