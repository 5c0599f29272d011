"""Several nodes without etcd, where the agent that serves the others is gone."""

import os
import signal
import socket
from contextlib import suppress

import pytest

from resilient_run.commands.tools import main
from tests.components.rendezvous.etcd.etcd_server import free_port
from tests.jobs.launcher.harness import descendants_of
from tests.jobs.recovery.harness import EXACT
from tests.jobs.recovery.nodes import microbatches_of
from tests.support.waiting import wait_until


def serves(port: int) -> bool:
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


def two_nodes(launcher, tmp_path, *options, conf=""):
    """Return the agent that serves the rendezvous and another one, when both of them train."""
    out = tmp_path / "out"
    out.mkdir()
    secret = tmp_path / "secret"
    secret.touch(0o600)
    secret.write_text("0123456789abcdef")
    port = free_port()
    options = (
        "--nnodes=1:2", "--nproc-per-node=1", "--rdzv-backend=c10d", "--rdzv-id=served",
        f"--rdzv-endpoint=127.0.0.1:{port}",
        f"--rdzv-conf={conf}secret_file={secret}", f"--checkpoint-dir={tmp_path / 'checkpoints'}",
        *options, EXACT, "--out", out, "--steps=0",
    )  # fmt: skip
    server = launcher(*options)
    wait_until(lambda: serves(port), "it serves", lambda: server.stderr)
    other = launcher(*options)
    wait_until(
        lambda: len(list(out.glob("parts-*"))) == 2 and 2 in microbatches_of(out),
        "both train, and the job has reached step 2",
        lambda: server.stderr + other.stderr,
    )
    return server, other


@pytest.mark.slow
def test_the_whole_job_stops_with_the_node_that_serves_the_rendezvous(launcher, tmp_path):
    """The other node would be enough, but it could neither recover nor write a checkpoint."""
    server, other = two_nodes(launcher, tmp_path)
    server.signal(signal.SIGTERM)
    assert (server.wait(), other.wait()) == (75, 75), server.stderr + other.stderr
    assert list(tmp_path.glob("checkpoints/step-*"))


@pytest.mark.slow
def test_the_report_of_a_job_that_was_stopped_before_its_start(launcher, tmp_path, capsys):
    endpoint = f"--rdzv-endpoint=127.0.0.1:{free_port()}"
    agent = launcher("--nnodes=2", "--rdzv-backend=c10d", endpoint, EXACT)
    wait_until(lambda: "for more nodes" in agent.stderr, "it waits", lambda: agent.stderr)
    agent.signal(signal.SIGTERM)
    assert agent.wait() == 143, agent.stderr
    assert main(["status", str(next(tmp_path.rglob("journal.jsonl")))]) == 0
    assert capsys.readouterr().out.startswith("ended by a signal")


@pytest.mark.slow
@pytest.mark.parametrize("is_asked_to_stop", [True, False])
def test_a_node_whose_rendezvous_is_gone_waits_and_obeys(launcher, tmp_path, is_asked_to_stop):
    """Without etcd, the first agent serves the others. If it is killed, they can agree on nothing.
    Each of them says how long it waits. It ends then, or earlier if it is asked to stop."""
    conf = "lease=4,join_timeout=8,"
    server, other = two_nodes(launcher, tmp_path, "--shutdown-timeout=4", conf=conf)
    for pid in (server.pid, *descendants_of(server.pid)):
        with suppress(ProcessLookupError):  # it has died with its parent
            os.kill(pid, signal.SIGKILL)
    wait_until(lambda: "rendezvous, for 8 s" in other.stderr, "it says so",
               lambda: other.stderr)  # fmt: skip
    if is_asked_to_stop:
        other.signal(signal.SIGTERM)
    assert other.wait() == (74 if is_asked_to_stop else 68), other.stderr
    assert "cannot be reached" in other.stderr, other.stderr
    assert ("is not written to disk" in other.stderr) is is_asked_to_stop, other.stderr
    assert not list(tmp_path.glob("checkpoints/step-*"))
