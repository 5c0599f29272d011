"""Reinforcement learning with engines in other processes has the bits of plain torch."""

import os
import random
import re
import signal
import socket
import subprocess
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from resilient_run.commands.tools import main
from tests.ext.services.jobs.engine import COMMAND
from tests.jobs.launcher.harness import descendants_of, is_alive
from tests.jobs.recovery.commands.checking import check_fixture  # noqa: F401
from tests.jobs.recovery.harness import Run
from tests.support.seeds import SEED
from tests.support.torchrun import torchrun
from tests.support.waiting import wait_until
from tests.support.warm import ROOT

SCRIPT = Path(__file__).with_name("rl_script.py")
EXAMPLE, PLAIN_EXAMPLE = ROOT / "examples" / "async_rl.py", ROOT / "bench/comparisons/rl_plain.py"
LLAMA = ROOT / ".venv-llama" / "bin" / "llama-server"
IN_FLIGHT = 3
"""The orders that a rank has given and not trained on."""


def checksum_in(output: str) -> str:
    [checksum] = set(re.findall(r"checksum of the weights: (\S+)", output))
    return checksum


def assert_plain_weights(run: Run, *arguments: str) -> None:
    assert run.code == 0 and not run.missed, run.text()
    assert checksum_in(run.stdout) == checksum_in(torchrun(SCRIPT, "--plain", *arguments))
    assert "\nresilient: " not in f"\n{run.stderr}", run.text()


def engines(tmp_path: Path, count: int = 2) -> list[str]:
    return [f"--service=gen={COMMAND} {tmp_path}/answers.txt"] * count


def answers_in(tmp_path: Path) -> list[str]:
    return (tmp_path / "answers.txt").read_text().splitlines()


@pytest.mark.any_device
@pytest.mark.parametrize("arguments", [(), pytest.param(("--sharded",), marks=pytest.mark.slow)])
def test_faults_in_both_roles_repeat_only_orders_in_flight(launch, tmp_path, arguments):
    faults = "kill:service=gen,step=2", "kill:rank=1,step=6", "kill:service=gen,step=8,times=2"
    options = *engines(tmp_path), *(f"--inject={fault}" for fault in faults)
    run = launch(*options, script=SCRIPT, arguments=arguments, num_ranks=2).wait()
    assert_plain_weights(run, *arguments)
    cut_loads = run.stderr.count("part of a version")  # the rank may die in a load
    assert run.generations == 2 and cut_loads <= 2, run.text()
    assert f" 0 errors, {3 + cut_loads} restarts" in run.stderr, run.text()
    distinct = set(answers := answers_in(tmp_path))
    assert 24 <= len(distinct) <= 24 + 2 * (IN_FLIGHT - 1)  # the last ones are not needed
    assert len(answers) - len(distinct) <= IN_FLIGHT + 3 * 2  # an engine has one step at a time


@pytest.mark.slow
@pytest.mark.any_device
@pytest.mark.parametrize("arguments", [(), ("--sharded",)])
def test_no_nan_is_published_and_a_roll_back_gets_new_names(launch, tmp_path, arguments):
    arguments = (*arguments, "--steps=22", "--roll-back-at=14")
    faults = "--inject=nan-gradient:rank=1,step=6", "--inject=stop:service=gen,step=17"
    options = *engines(tmp_path), *faults, "--service-timeout=3", "--checkpoint-every=4"
    options += (f"--checkpoint-dir={tmp_path}/saved", "--checkpoint-keep=9")
    directory = f"--directory={tmp_path}/versions"
    run = launch(*options, script=SCRIPT, arguments=(*arguments, directory), num_ranks=2).wait()
    assert run.code == 0 and not run.missed and "is not finite" in run.stderr, run.text()
    assert checksum_in(run.stdout) == checksum_in(torchrun(SCRIPT, "--plain", *arguments))
    assert "no probe in 3 s" in run.stderr and run.generations == 3, run.text()
    # The engines have seen the first weights, and those of 14 steps before and 7 after the skip.
    assert len({line.split()[0] for line in answers_in(tmp_path)}) <= 1 + 14 + 7
    assert len(list(tmp_path.glob("versions/*/[0-9a-f]*"))) == 3


@pytest.mark.slow
def test_a_scheduler_may_restart_a_listed_engine_unseen(launch, tmp_path, capsys):
    def start(port: int) -> subprocess.Popen:
        process = subprocess.Popen(COMMAND.format(port=port).split())
        stack.callback(process.wait)
        stack.callback(process.kill)
        return process

    with socket.create_server(("127.0.0.1", 0)) as trial:
        port = trial.getsockname()[1]
    arguments = "--listed", f"--directory={tmp_path}/versions"
    options = f"--service=gen=http://127.0.0.1:{port}", f"--checkpoint-dir={tmp_path}/saved"
    with ExitStack() as stack:
        process = start(port)
        job = launch(*options, script=SCRIPT, arguments=(*arguments, "--steps=99999"), num_ranks=2)
        for _ in range(4):
            wait_for_steps([job.process], 3, job.output)
            process.kill()
            process.wait()
            process = start(port)
        wait_for_steps([job.process], 3, job.output)
        assert main(["status", str(job.process.logs)]) == 0
        assert f"  service gen at http://127.0.0.1:{port}: " in capsys.readouterr().out
        job.signal(signal.SIGTERM)
        run = job.wait()
        assert run.code == 75 and run.generations == 1, run.text()
        steps = f"--steps={step_on_disk(run.stderr) + 4}"
        run = launch(*options, script=SCRIPT, arguments=(*arguments, steps), num_ranks=2).wait()
    assert checksum_in(run.stdout) == checksum_in(torchrun(SCRIPT, "--plain", steps)), run.text()


@pytest.mark.slow
def test_an_engine_that_never_starts_ends_the_job_with_its_last_line(launch):
    service = "--service=gen=sh -c 'echo no model at {port}; exit 3'"
    run = launch(service, script=SCRIPT, num_ranks=2).wait()
    assert run.code == 2 and re.search("exit code 3 .*first starts", run.stderr), run.text()
    assert ": no model at" in run.stderr


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_the_check_kills_a_service(check):
    options = "--nproc-per-node=2", "--steps=10", f"--service=gen={COMMAND}", SCRIPT
    code, rows, text = check(*options)
    assert code == 0 and rows["service gen"] == rows["stopped, and"] == "bitwise identical", text
    code, rows, text = check(*options, "--careless", only=["service gen"])
    assert code == 1 and rows["service gen"].startswith("DIFFERS") and "order()" in text, text


# ---------------------------------------------------------------- faults at random moments


def status_of(agent) -> dict:
    return agent.ask_status() if agent.status is None else {}


def wait_for_steps(agents, count: int, seen) -> None:
    """Wait until the job has made so many further steps."""

    def step() -> int:
        assert all(agent.status is None for agent in agents), seen()
        with suppress(ConnectionRefusedError):  # the socket exists before its agent listens
            return min(min(status_of(agent)["steps"].values(), default=-1) for agent in agents)
        return -1

    wait_until(
        lambda: all(list(agent.directory.glob("logs/*/status.sock")) for agent in agents),
        "a start",
        seen,
    )
    wait_until(lambda: step() > 0, "the first step", seen)
    goal = step() + count
    wait_until(lambda: step() >= goal, f"step {goal}", seen)


def step_on_disk(output: str) -> int:
    return int(re.findall(r"step (\d+) is on disk", output)[-1])


class Chaos:
    """A job of two nodes with one rank each, which meets each kind of fault, and is stopped."""

    FAULTS = ("kill rank", "freeze rank", "kill engine", "freeze engine", "kill node")

    def __init__(self, launcher, etcd, directory: Path, command: list[object], env=None) -> None:
        self._launcher, self._etcd, self._directory = launcher, etcd, directory
        self._command, self._draw = command, random.Random(SEED)
        self.agents, self._env = [], env

    def _start(self, run_id: str, steps: int):
        agent = self._launcher(
            "--nnodes=2:2", "--nproc-per-node=1", "--rdzv-backend=etcd3", f"--rdzv-id={run_id}",
            f"--rdzv-endpoint={self._etcd.endpoint}", f"--checkpoint-dir={self._directory}/saved",
            "--service-timeout=4", "--hang-timeout=8", "--memory-checkpoint-every=4",
            *self._command, f"--steps={steps}", env=self._env,
        )  # fmt: skip
        self.agents.append(agent)
        return agent

    def output(self) -> str:
        return "\n".join(agent.stdout + agent.stderr for agent in self.agents)

    def run(self) -> int:
        """Return the number of steps with which the training has ended."""
        nodes = [self._start("first", 99999) for _ in range(2)]
        for fault in self._draw.sample(self.FAULTS, len(self.FAULTS)):
            wait_for_steps(nodes, 7, self.output)
            time.sleep(self._draw.uniform(0, 0.2))
            self._cause(fault, nodes)
        wait_for_steps(nodes, 7, self.output)
        self._draw.choice(nodes).signal(signal.SIGTERM)
        for node in nodes:
            with suppress(ProcessLookupError):
                node.signal(signal.SIGTERM)
        assert [node.wait() for node in nodes] == [75, 75], self.output()
        steps = step_on_disk(self.output()) + 5
        nodes = [self._start("second", steps) for _ in range(2)]
        assert [node.wait() for node in nodes] == [0, 0], self.output()
        return steps

    def _cause(self, fault: str, nodes: list) -> None:
        how, _, role = fault.partition(" ")
        node = self._draw.choice(nodes)
        before = status_of(node)
        if role == "node":  # its engines must end by themselves
            below = descendants_of(node.pid)
            node.signal(signal.SIGKILL)
            wait_until(lambda: not any(map(is_alive, below)), "the node is gone", self.output)
            nodes[nodes.index(node)] = self._start("first", 99999)
            return
        pids = before["pids"].values() if role == "rank" else [before["instances"][0]["pid"]]
        [pid] = pids
        os.kill(pid, signal.SIGKILL if how == "kill" else signal.SIGSTOP)
        wait_until(lambda: not is_alive(pid), f"the end of the {role}", self.output)
        if role == "engine":
            wait_for_steps(nodes, 3, self.output)
            assert status_of(node)["generation"] == before["generation"], self.output()
        else:
            assert status_of(node)["instances"][0]["pid"], self.output()

    def max_orders(self, steps: int) -> int:
        """Return the most orders that may have run, if only those in flight are given again."""
        repeated = sum(map(int, re.findall(r"(\d+) steps? repeated", self.output())))
        return 2 * (steps + repeated) + 2 * IN_FLIGHT * (len(self.FAULTS) + 2)


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize("arguments", [(), ("--sharded",)])
def test_random_faults_of_ranks_engines_and_a_node(launcher, etcd, tmp_path, arguments):
    arguments = (*arguments, "--prompts=4000")
    chaos = Chaos(launcher, etcd, tmp_path, [*engines(tmp_path, 1), SCRIPT, *arguments])
    steps = chaos.run()
    expected = torchrun(SCRIPT, "--plain", f"--steps={steps}", *arguments)
    assert checksum_in(chaos.output()) == checksum_in(expected), chaos.output()
    assert 2 * steps <= len(answers_in(tmp_path)) <= chaos.max_orders(steps), chaos.output()


@pytest.mark.frameworks
@pytest.mark.skipif(not LLAMA.exists(), reason="needs llama.cpp: run `make llama-venv`")
@pytest.mark.timeout(600)
@pytest.mark.parametrize("arguments", [(), ("--fsdp",)])
def test_the_example_learns_with_llama_cpp(launcher, etcd, tmp_path, arguments):
    (models := tmp_path / "models").mkdir()
    options = f"--port {{port}} --models-dir {models} --models-max 1 -np 1 -t 1 --no-warmup"
    command = [f"--service=gen={LLAMA} {options}", EXAMPLE, *arguments]
    chaos = Chaos(launcher, etcd, tmp_path, command, env := {"LLAMA_ARG_MODELS_DIR": str(models)})
    steps = chaos.run()
    plain = f"--program={LLAMA}", f"--steps={steps}", *arguments
    assert checksum_in(chaos.output()) == checksum_in(torchrun(PLAIN_EXAMPLE, *plain, env=env))
    rewards = dict(re.findall(r"step (\d+): reward (\S+)", chaos.output()))
    assert float(rewards["0"]) < 0.2 and float(rewards["40"]) > 0.7, rewards
    logs = [path.read_text(errors="replace") for path in tmp_path.rglob("service-gen-*.log")]
    num_orders = sum(log.count("processing task") for log in logs) / 32  # it has 32 requests
    assert steps < num_orders <= chaos.max_orders(steps), chaos.output()
