"""A job waits for a real server, which fails and freezes, and keeps the bits of plain torch."""

import os
import re
import signal
import socketserver
import threading
import zlib
from collections import Counter
from pathlib import Path

import pytest

from resilient_run.report.as_json import summary_to_json
from resilient_run.report.journal import find_journal, read_journal
from resilient_run.report.summarizer import summarize
from tests.jobs.recovery.harness import Run
from tests.jobs.recovery.nodes import Nodes
from tests.support.torchrun import torchrun
from tests.support.waiting import wait_until

SCRIPT = Path(__file__).with_name("asking_script.py")


class Server(socketserver.ThreadingTCPServer):
    """Answers each question with a number.

    Attributes:
        failing, frozen: how often a question gets a bad answer, or none before `thaw` is set.
    """

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.asked, self.failing, self.frozen = Counter(), Counter(), Counter()
        self.thaw, self._lock = threading.Event(), threading.Lock()
        self.argument = f"--port={self.server_address[1]}"

    def finish_request(self, request, client_address) -> None:
        with request.makefile() as file:
            question = file.readline().strip()
        with self._lock:
            self.asked[question] += 1
            number = self.asked[question]
        if number <= self.frozen[question]:
            self.thaw.wait()
        if number > self.failing[question]:
            request.sendall(f"{zlib.crc32(question.encode()) / 2**32}\n".encode())


@pytest.fixture
def server():
    with Server() as server:
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        yield server
        server.thaw.set()
        server.shutdown()


def assert_plain_weights(stdout: str, server: Server, *arguments: str) -> None:
    expected = torchrun(SCRIPT, server.argument, "--plain", *arguments)
    found = [
        [line for line in text.split("\n") if "weights" in line] for text in (stdout, expected)
    ]
    assert found[0] == found[1] != []


def assert_nobody_blamed(run: Run) -> None:
    for effect in ("DumpStacks", "ExcludeSlot", "JudgeNode", "RunNodeTest"):
        assert not run.effects(effect), run.text()


@pytest.mark.parametrize("pool", [(), pytest.param(("--global-pool",), marks=pytest.mark.slow)])
def test_a_fault_ends_a_wait_and_errors_count_against_the_name(launch, server, pool):
    server.failing.update({"set-up": 1, "step 4 rank 1": 2, "section rank 0": 1})
    server.frozen["step 2 rank 0"] = 1
    job = launch(script=SCRIPT, arguments=(server.argument, *pool), num_ranks=2)
    job.wait_until(lambda: server.asked["step 2 rank 0"], "the frozen request")
    job.wait_until(lambda: job.process.ask_status()["awaited"] == {"0": "reward"}, "the status")
    os.kill(job.process.pids()[1], signal.SIGKILL)
    job.wait_until(lambda: server.asked["step 7 rank 0"], "the last step")
    server.thaw.set()
    run = job.wait()
    assert run.code == 0, run.text()
    assert_nobody_blamed(run)
    uses = summary_to_json(summarize(read_journal(find_journal(str(run.out / "logs")))))["services"]
    assert {name: use["num_errors"] for name, use in uses.items()} == {"judge": 1, "reward": 3}
    assert uses["reward"]["num_waits"] > 16 and uses["reward"]["waited_s"] > 0
    assert " waits, 3 errors" in run.stderr, run.text()
    assert_plain_weights(run.stdout, server)


@pytest.mark.slow
def test_a_stop_and_the_limit_both_save_the_step_before_the_wait(launch, server, tmp_path):
    def start(*options):
        options = (f"--checkpoint-dir={tmp_path}/saved", "--spares=0", *options)
        return launch(
            *options, script=SCRIPT, arguments=(server.argument, "--sharded"), num_ranks=2
        )

    server.frozen.update({"step 3 rank 0": 1, "step 5 rank 1": 100})
    job = start("--shutdown-timeout=12")
    job.wait_until(lambda: server.asked["step 3 rank 0"], "the frozen request")
    job.signal(signal.SIGTERM)
    run = job.wait()
    assert run.code == 75 and "step 3 is on disk" in run.stderr, run.text()
    run = start("--outage-timeout=2", "--shutdown-timeout=12").wait()
    assert run.code == 74 and "step 5 is on disk" in run.stderr, run.text()
    assert re.search("rank 1 has waited .*reward", run.stderr), run.text()
    assert re.search("reward .*not answered in 2 s", run.stderr), run.text()
    assert_nobody_blamed(run)
    server.thaw.set()
    assert_plain_weights(start().wait().stdout, server, "--sharded")


@pytest.mark.slow
def test_another_node_outlasts_its_hang_timeout(launcher, etcd, server, tmp_path):
    server.frozen["step 3 rank 1"] = 1
    options = ("--nnodes=2:2", "--hang-timeout=5", "--spares=0")
    nodes = Nodes(
        launcher, etcd.endpoint, tmp_path / "out", server.argument, script=SCRIPT, options=options
    )
    agents = [nodes.start(), nodes.start()]

    def waited_s():
        return max(agent.ask_status()["services"]["reward"]["waited_s"] for agent in agents)

    wait_until(lambda: server.asked["step 3 rank 1"], "the frozen request", nodes.seen)
    wait_until(lambda: waited_s() > 11, "two hang timeouts", nodes.seen)
    server.thaw.set()
    run = Run.of_agents(agents, nodes.out)
    assert run.code == 0 and server.asked["step 3 rank 1"] == 1, run.text()
    assert "in 18 waits, 0 errors" in run.stderr, run.text()


@pytest.mark.slow
def test_the_timeout_of_a_group_of_the_script_counts_against_the_service(launch, server):
    server.frozen["step 3 rank 0"] = 2
    job = launch(script=SCRIPT, arguments=(server.argument, "--group-timeout-s=4"), num_ranks=2)
    job.wait_until(lambda: re.search("old request .*reward", job.output()), "the return")
    server.thaw.set()
    run = job.wait()
    causes = [line["cause"]["error"].get("service") for line in run.journal if "cause" in line]
    assert run.code == 0 and causes.count("reward") == 2, run.text()
    assert " waits, 2 errors" in run.stderr, run.text()
    assert_plain_weights(run.stdout, server)
