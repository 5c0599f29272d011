"""Jobs on several nodes: agents of this host that meet without etcd."""

import json
import signal
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from tests.components.rendezvous.etcd.etcd_server import free_port
from tests.jobs.launcher.harness import Launcher, Run, descendants_of
from tests.support.forms import slow
from tests.support.waiting import wait_until

FAKE = Path(__file__).parents[1] / "fake_worker.py"
PRINT_ROLE = """
import json, os
names = ("ROLE_NAME", "ROLE_RANK", "ROLE_WORLD_SIZE", "WORLD_SIZE")
line = json.dumps({"environment": {name: os.environ[name] for name in names}})
print(line + "\\n", end="")  # one write, so that lines do not interleave
"""


class Nodes:
    """Starts the agents of one job. Each of them is a node."""

    def __init__(self, launch: Launcher, *options: object) -> None:
        self._launch = launch
        endpoint = f"127.0.0.1:{free_port()}"
        self._options = ("--rdzv-backend=c10d", f"--rdzv-endpoint={endpoint}", *options)

    def start(self, script: object, *options: object, **variables: str) -> Run:
        return self._launch(*self._options, *options, script, env=variables)


@pytest.mark.parametrize("script", ["script.py", slow(FAKE)])
def test_ranks_of_a_role(launch: Launcher, script: object) -> None:
    launch.script(PRINT_ROLE)
    (launch.base / "finish").touch()
    nodes = Nodes(launch, "--nnodes=2", "--rdzv-conf='lease=60'")
    runs = [
        nodes.start(script, "--role=master"),
        nodes.start(script, "--role=trainer", "--nproc-per-node=2"),
    ]
    seen = []
    for run in runs:
        assert run.wait() == 0, run.stderr
        assert "quotes" in run.stderr and "--rdzv-conf" in run.stderr
        lines = [json.loads(line) for line in run.stdout.splitlines() if '"environment"' in line]
        seen += [line["environment"] for line in lines]
    found = sorted((one["ROLE_RANK"], one["ROLE_WORLD_SIZE"], one["WORLD_SIZE"]) for one in seen)
    assert found == [("0", "1", "3"), ("0", "2", "3"), ("1", "2", "3")]


def test_a_node_with_another_timeout_is_refused_and_the_job_waits_on(launch: Launcher) -> None:
    launch.script("")
    nodes = Nodes(launch, "--nnodes=2")
    first = nodes.start("script.py")
    wait_until(lambda: "this node leads" in first.stderr, "a leader", lambda: first.stderr)
    other = nodes.start("script.py", "--kill-timeout=20")
    assert other.wait() == 2, other.stderr
    assert "--kill-timeout '20' (theirs: '10')" in other.stderr
    wait = wait_until(lambda: first.ask_status()["wait"], "a wait", lambda: first.stderr)
    assert "1 of at least 2" in wait["text"]
    assert wait["kind"] == "nodes" and wait["left_s"] <= 600
    for run in (nodes.start("script.py"), first):
        assert run.wait() == 0, run.stderr


WAITS_FOR_ANOTHER_NODE = """
import os, time
size = int(os.environ["WORLD_SIZE"])
print("a world of", size, flush=True)
while size == 1:
    time.sleep(0.01)
"""


def test_an_unmodified_script_is_restarted_when_a_node_comes(launch: Launcher) -> None:
    """As under torchrun, and `--max-restarts`, which is 0 here, does not count it."""
    launch.script(WAITS_FOR_ANOTHER_NODE)
    nodes = Nodes(launch, "--nnodes=1:2", "--rdzv-conf=last_call_timeout=0,grow_delay=0")
    first = nodes.start("script.py")
    first.wait_line("a world of 1")
    late = nodes.start("script.py")
    for run in (first, late):
        assert run.wait() == 0, run.stderr
        run.wait_line("a world of 2")
    assert "restarts, because more nodes" in first.stderr
    assert "gets ranks" in late.stderr


LONG_CHECK = """#!/bin/sh
echo begun >> $0.runs
[ $(wc -l < $0.runs) = 1 ] && exit 0
case $0 in *bad) echo 3 errors; exit 2;; esac
trap 'echo a last line; echo stopped >> $0.runs; exit 2' TERM
echo waits >> $0.runs
sleep 1000000 & wait
"""


def test_long_checks_run_only_on_nodes_without_ranks(launch: Launcher) -> None:
    """Each check passes before its node joins. Its second run fails, or never ends."""
    nodes = Nodes(launch, "--nnodes=2", "--long-check-timeout=1000000")

    def start(name: str) -> Run:
        (check := launch.script(LONG_CHECK, name)).chmod(0o755)
        return nodes.start(FAKE, f"--long-check={check}", "--health-interval=0.01")

    def runs_of(name: str) -> list[str]:
        path = launch.base / f"{name}.runs"
        return path.read_text().split() if path.exists() else []

    first = start("first")
    wait_until(lambda: "this node leads" in first.stderr, "a leader", lambda: first.stderr)
    second = start("second")
    wait_until(lambda: first.events("WorkerStepped"), "a step", lambda: first.stderr)
    standby, bad = start("standby"), start("bad")
    assert bad.wait() == 75 and "should not train, and leaves: own.bad: 3 errors" in bad.stderr
    wait_until(lambda: "waits" in runs_of("standby"), "a second run", lambda: standby.stderr)
    second.signal(signal.SIGTERM)
    assert second.wait() == 75, second.stderr
    wait_until(lambda: "stopped" in runs_of("standby"), "its end", lambda: standby.stderr)
    (launch.base / "finish").touch()
    assert first.wait() == standby.wait() == 0, standby.stderr
    assert runs_of("first") == runs_of("second") == ["begun"]
    assert runs_of("standby")[:4] == ["begun", "begun", "waits", "stopped"]
    assert "own.standby" not in standby.stderr


WAITS_IN_A_GROUP = """
import os, time, torch.distributed as dist
dist.init_process_group("gloo")
print("connected")
while not os.path.exists("finish"):
    time.sleep(0.05)
"""


@pytest.mark.security
def test_a_job_on_loopback_lets_in_neither_another_user_nor_another_machine(
    launch: Launcher,
) -> None:
    launch.script(WAITS_IN_A_GROUP)
    (other_home := launch.base / "home").mkdir()
    nodes = Nodes(launch, "--nnodes=2")
    first = nodes.start("script.py")
    wait_until(lambda: "this node leads" in first.stderr, "a leader", lambda: first.stderr)
    others = [
        nodes.start("script.py", HOME=str(other_home)),
        nodes.start("script.py", "--rdzv-conf=secret=none"),
    ]
    for other in others:
        assert other.wait() == 2, other.stderr
        (line,) = other.stderr.splitlines()
        ways = "copy ~/.resilient-secret", "RESILIENT_RDZV_SECRET", "secret_file=", "secret=none"
        assert all(way in line for way in ways), line
    second, ports = nodes.start("script.py"), set()
    for run in (first, second):
        run.wait_line("connected")
        for pid in (run.pid, *descendants_of(run.pid)):
            with suppress(psutil.NoSuchProcess):
                sockets = psutil.Process(pid).net_connections("tcp")
                ports |= {its.laddr for its in sockets if its.status == "LISTEN"}
    # These are the rendezvous, a store, and the liveness port and gloo on each node.
    assert len(ports) >= 6 and {port.ip for port in ports} == {"127.0.0.1"}, ports
    (launch.base / "finish").touch()
    assert (first.wait(), second.wait()) == (0, 0), first.stderr + second.stderr
