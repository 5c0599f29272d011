"""`--on-incident` tells each incident once in the whole job, and never holds the job up."""

import http.server
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from resilient_run.builtin import incident_runner
from resilient_run.commands import tools
from tests.jobs.launcher.harness import descendants_of, is_alive
from tests.jobs.recovery.cluster.test_served import two_nodes
from tests.jobs.recovery.harness import assert_same_state, at_gate, open_gate
from tests.jobs.recovery.nodes import Nodes
from tests.support import commands
from tests.support.forms import slow
from tests.support.waiting import wait_until

MANUAL = Path(__file__).parents[4] / "docs/operate/monitoring.md"


class Webhook(http.server.ThreadingHTTPServer):
    """A server on loopback, and the option of the manual that posts to it."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.notices: list[dict] = []
        (pasted,) = re.findall(r'--on-incident "curl .*\$WEBHOOK_URL.*?"', MANUAL.read_text())
        url = f"http://127.0.0.1:{self.server_port}/hook?a=1&b=2"
        words = commands.run(
            ["sh", "-c", f"printf '%s=%s' {pasted}"],
            env={"WEBHOOK_URL": url}, capture_output=True, text=True,
        )  # fmt: skip
        self.option = words.stdout

    def of(self, event: str) -> list[dict]:
        return [notice for notice in self.notices if notice["event"] == event]


class _Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        assert (self.path, self.headers["Content-Type"]) == ("/hook?a=1&b=2", "application/json")
        self.server.notices.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
        self.send_response(204)
        self.end_headers()

    def log_message(self, *arguments: object) -> None:
        pass


@pytest.fixture
def webhook() -> Iterator[Webhook]:
    if shutil.which("curl") is None:
        pytest.skip("needs curl")
    with Webhook() as server:
        threading.Thread(target=server.serve_forever).start()
        yield server
        server.shutdown()


def wait_for_commands(launcher) -> None:
    """Wait for the commands that a busy machine has let outlive their job."""
    wait_until(lambda: not launcher.left(), "the commands end", launcher.left)


@pytest.mark.security
def test_the_webhook_gets_the_entries_of_the_report(launch, launcher, unbroken, webhook, capsys):
    faults = "--inject=kill:rank=1,step=4", "--inject=raise:rank=0,step=15"
    job = at_gate(launch, webhook.option, *faults, num_ranks=2)
    job.wait_until(lambda: webhook.notices, "the notice comes while the job runs")
    run = open_gate(job)
    assert run.code == 0 and not run.missed and "--on-incident" not in run.stderr, run.text()
    wait_for_commands(launcher)
    assert tools.main(["report", str(job.process.logs), "--json"]) == 0
    entries = json.loads(capsys.readouterr().out)["incidents"]
    told = sorted(webhook.of("incident"), key=lambda notice: notice["number"])
    assert len(told) == len(entries) >= 2 and "rank 1" in told[0]["text"]
    for notice, entry in zip(told, entries, strict=True):
        assert notice.keys() > entry.keys()
        assert all(notice[key] == entry[key] for key in ("number", "step", "cause", "remedy"))
    (end,) = webhook.of("end")
    assert (end["outcome"], end["exit_code"], end["num_steps"]) == ("done", 0, 20)
    secrets = job.process.logs.name, "/hook"
    assert not any(text in json.dumps([webhook.notices, run.journal]) for text in secrets)
    assert_same_state(run, unbroken(num_ranks=2))


@pytest.mark.parametrize("shares_logs", [slow(True), slow(False)])
def test_a_new_leader_repeats_no_notice(launcher, etcd, tmp_path, webhook, shares_logs):
    options = "--nnodes=2:2", webhook.option, *[f"--log-dir={tmp_path / 'logs'}"] * shares_logs
    job = Nodes(
        launcher, etcd.endpoint, tmp_path / "out", "--steps=0", options=options, is_gated=True
    )
    leader, other = job.start(), job.start()
    job.wait_world(2)
    if "leads" not in leader.stderr:
        leader, other = other, leader
    job.wait_steps(3)
    assert job.signal_worker(other, signal.SIGKILL)
    job.train_until(lambda: bool(webhook.of("incident")), "the first notice")
    job.kill(leader)
    job.train_until(lambda: bool(webhook.of("waiting")), "the job waits")
    job.start()
    job.train_until(lambda: len(webhook.of("incident")) > 1, "the second notice")
    assert set(job.finish()) == {0}, job.seen()
    wait_for_commands(launcher)
    events = [notice["event"] for notice in webhook.notices]
    assert events == ["incident", "waiting", "incident", "end"], webhook.notices
    first, second = webhook.of("incident")
    assert first["node"] != second["node"] and second["number"] == 1 + shares_logs
    assert second["standstills"][0]["causes"][0]["node"] == first["node"]


@pytest.mark.slow
def test_the_loss_of_the_rendezvous_is_told_without_a_leader(launcher, tmp_path, webhook):
    conf = "lease=4,join_timeout=8,"
    server, other = two_nodes(launcher, tmp_path, webhook.option, conf=conf)
    for pid in (server.pid, *descendants_of(server.pid)):
        with suppress(ProcessLookupError):  # it has died with its parent
            os.kill(pid, signal.SIGKILL)
    assert other.wait() == 68, other.stderr
    wait_for_commands(launcher)
    assert [(its["event"], its["exit_code"]) for its in webhook.notices] == [("node failed", 68)]


@pytest.mark.slow
def test_an_unmodified_script_that_keeps_failing(launcher, webhook):
    agent = launcher("--max-restarts=1", webhook.option, launcher.script("raise SystemExit(3)"))
    assert agent.wait() == 3, agent.stderr
    wait_for_commands(launcher)
    assert len(webhook.of("incident")) == 1, webhook.notices
    (end,) = webhook.of("end")
    assert end["exit_code"] == 3 and "failed" in end["text"]


@pytest.mark.slow
def test_an_unmodified_script_that_loses_its_leader(launcher, etcd, tmp_path, webhook):
    # Like a rank in a collective of NCCL, the survivor does not notice the loss.
    script = launcher.script(
        "import os, signal; print('runs', os.environ['TORCHELASTIC_RESTART_COUNT'], flush=True); "
        "signal.pause()"
    )
    options = "--nnodes=2:2", "--max-restarts=1", webhook.option
    job = Nodes(launcher, etcd.endpoint, tmp_path / "out", script=script, options=options)
    agents = job.start(), job.start()
    for agent in agents:
        agent.wait_line("runs 0")
    other, leader = sorted(agents, key=lambda agent: "leads" in agent.stderr)
    job.kill(leader)
    wait_until(lambda: webhook.of("waiting"), "the job waits", job.seen)
    agents = other, job.start()
    for agent in agents:
        agent.wait_line("runs 1")
    for agent in agents:
        agent.signal(signal.SIGTERM)
    for agent in agents:
        agent.wait()
    wait_for_commands(launcher)
    assert [len(webhook.of(event)) for event in ("incident", "waiting", "end")] == [1, 1, 1]
    assert webhook.of("incident")[0]["standstills"][0]["causes"][0]["kind"] == "node lost"


@pytest.mark.slow
def test_a_slow_command_outlives_the_job_and_still_gets_the_last_notice(launcher, tmp_path):
    os.mkfifo(gate := tmp_path / "the gate")
    notice = tmp_path / "it's told"
    command = shlex.join(["sh", "-c", 'cat "$0" && cat > "$1"', str(gate), str(notice)])
    agent = launcher("--on-incident", command, launcher.script(""))
    assert agent.wait() == 0 and not notice.exists()
    gate.write_text("")
    wait_for_commands(launcher)
    assert json.loads(notice.read_text())["event"] == "end"


@pytest.mark.slow
def test_a_failing_command_gets_one_line_without_its_arguments(launcher):
    command = "sh -c 'echo no route >&2; exit 7' secret"
    agent = launcher("--on-incident", command, launcher.script(""))
    assert agent.wait() == 0 and "secret" not in agent.stderr
    assert re.search("--on-incident: sh .*exit code 7: no route\n", agent.stderr), agent.stderr


def run_once(timeout_s: float, *command: str) -> str:
    runner = [sys.executable, "-I", "-S", incident_runner.__file__, str(timeout_s), *command]
    return commands.run(runner, stdin=subprocess.DEVNULL, capture_output=True, text=True).stdout


def test_a_command_that_hangs_is_killed_with_its_children(tmp_path):
    hangs = f"sleep inf & echo $! > {shlex.quote(str(tmp_path))}/pid; yes >&2"
    assert "killed" in run_once(0.5, "sh", "-c", hangs)
    pids = [int(pid) for path in tmp_path.glob("pid") for pid in path.read_text().split()]
    wait_until(lambda: not any(map(is_alive, pids)), "its child ends")


def test_a_delivery_in_the_background_goes_on(tmp_path):
    os.mkfifo(gate := tmp_path / "gate")
    command = "sh", "-c", '(cat "$0" && touch "$0.sent") &', str(gate)
    assert run_once(1e6, *command) == ""
    gate.write_text("")
    wait_until((tmp_path / "gate.sent").exists, "the delivery")


def test_a_command_that_has_gone_is_named(tmp_path):
    assert "cannot be started" in run_once(1e6, str(tmp_path / "gone"))
