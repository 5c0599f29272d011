"""Two jobs get the same checkpoint location. One ends with the cause, and the other is unharmed."""

import os
import signal
from contextlib import suppress

import pytest

from resilient.core.places import place_of
from resilient.core.state.disk.checkpoint_catalog import steps_in
from tests.components.rendezvous.etcd.etcd_server import free_port
from tests.ext.storage.components.places import content_of
from tests.jobs.launcher.harness import descendants_of
from tests.jobs.recovery.harness import SCRIPT, Run, assert_same_state, at_gate, open_gate
from tests.support.forms import slow
from tests.support.waiting import wait_until


@pytest.mark.parametrize("kind", ["copy", slow("s3")])
def test_a_second_job_is_refused_before_it_takes_a_checkpoint(
    request, launch, unbroken, tmp_path, kind
):
    s3 = request.getfixturevalue("s3") if kind == "s3" else None
    shared, env = (s3.url, s3.environment) if s3 else (tmp_path / "shared", None)

    def options(own: str) -> list[str]:
        copied = [f"--checkpoint-dir={tmp_path / own}", f"--checkpoint-copy-to={shared}"]
        return [*([f"--checkpoint-dir={shared}"] if s3 else copied), "--checkpoint-every=8"]

    first = launch(*options("a"), arguments=("--gate=10",), num_ranks=1, env=env)
    first.wait_until(lambda: steps_in(shared) == [8], "a checkpoint")
    second = launch(*options("b"), num_ranks=1, env=env).wait()
    assert second.code == 2 and f"another job uses {shared}" in second.stderr, second.text()
    assert not second.plans() and steps_in(shared) == [8] and steps_in(tmp_path / "b") == []
    run = open_gate(first)
    assert run.code == 0, run.text()
    assert_same_state(run, unbroken(num_ranks=1))
    assert steps_in(shared)[0] == 20 and ".claims" not in place_of(shared).names()


@pytest.mark.slow
def test_two_jobs_on_several_nodes_are_told_apart_although_they_have_one_id(
    launcher, unbroken, tmp_path
):
    shared = tmp_path / "shared"

    def start(name: str, *arguments: str) -> list:
        (tmp_path / name).mkdir()
        job = "--nnodes=2", f"--master-port={free_port()}", "--spares=0", "--checkpoint-every=8"
        rest = f"--checkpoint-dir={shared}", SCRIPT, f"--out={tmp_path / name}", *arguments
        return [launcher(*job, f"--node-rank={node}", *rest) for node in range(2)]

    first = start("a", "--gate=10")
    wait_until(lambda: steps_in(shared) == [8], "a checkpoint", lambda: first[0].stderr)
    second = Run.of_agents(agents := start("b"), tmp_path / "b")
    assert [agent.status for agent in agents] == [2, 2], second.text()
    assert f"another job uses {shared}" in second.stderr and "Traceback" not in second.stderr
    assert steps_in(shared) == [8] and not list(tmp_path.glob("b/samples-*"))
    (tmp_path / "a" / "go").touch()
    run = Run.of_agents(first, tmp_path / "a")
    assert run.code == 0, run.text()
    assert_same_state(run, unbroken(num_ranks=2))
    assert ".claims" not in os.listdir(shared)


@pytest.mark.slow
def test_a_job_that_was_frozen_leaves_the_checkpoints_to_its_successor(launch, unbroken, tmp_path):
    shared = f"local://{tmp_path}/shared"  # such a place has no locks
    options = f"--checkpoint-dir={shared}", "--checkpoint-every=4", "--shutdown-timeout=2"
    first = at_gate(launch, *options, num_ranks=1)
    first.wait_until(lambda: steps_in(shared), "a checkpoint")

    def send(signum: int) -> None:
        for pid in (first.process.pid, *descendants_of(first.process.pid)):
            with suppress(ProcessLookupError):
                os.kill(pid, signum)

    send(signal.SIGSTOP)
    try:
        second = launch(*options, num_ranks=1).wait()
        assert second.code == 0, second.text()
        before = content_of(place_of(shared))
    finally:
        (first.out / "go").touch()
        send(signal.SIGCONT)
    assert_same_state(second, unbroken(num_ranks=1))
    run = first.wait()
    assert run.code == 2 and "taken over" in run.stderr, run.text()
    assert content_of(place_of(shared)) == before
