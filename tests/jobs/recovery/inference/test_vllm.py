"""TRL with vLLM's server keeps its bits through faults of the ranks and of the server.

server_script.py says which parts of the server are stand-ins, and how it causes the faults.
"""

import json
import os
import re
import signal
import socket
import sys
from pathlib import Path

import pytest
import torch

from tests.jobs.launcher.harness import Launcher
from tests.jobs.recovery.harness import Launch, Run, final_state
from tests.jobs.recovery.large.runs import LIMIT_S, MARKS
from tests.support.torchrun import torchrun
from tests.support.waiting import wait_until
from tests.support.warm import ROOT

pytestmark = MARKS
SCRIPT, SERVER = (Path(__file__).with_name(f"{name}_script.py") for name in ("grpo", "server"))
ENV = {"HF_HUB_OFFLINE": "1", "USE_HUB_KERNELS": "NO"}
ENV["PYTHONPATH"] = f"{ROOT}:{os.environ.get('PYTHONPATH', '')}"
ENV |= {"NCCL_RUNTIME_CONNECT": "0", "NCCL_NVLS_ENABLE": "0"}


@pytest.fixture(autouse=True)
def needs_three_gpus() -> None:
    if torch.cuda.device_count() < 3:
        pytest.skip("two ranks and the server need a GPU each")


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


class Scheduler:
    """Runs the server outside of the job, and starts it again after its death."""

    def __init__(self, launcher: Launcher, out: Path, port: int) -> None:
        self._start = lambda: launcher.execute(
            [sys.executable, *map(str, (SERVER, out, port))], ENV
        )
        self._server = self._start()

    def look(self) -> None:
        if self._server.status is not None:
            assert self._server.status == -signal.SIGKILL, self._server.stderr
            self._server = self._start()

    def end(self) -> None:
        self._server.signal(signal.SIGKILL)
        self._server.wait()


def train_plainly(launcher: Launcher, *arguments: str) -> Path:
    out, port = launcher.base / "plain", free_port()
    out.mkdir()
    (out / "faults.json").write_text("{}")
    scheduler = Scheduler(launcher, out, port)
    arguments = ("--plain", f"--out={out}", f"--port={port}", *arguments)
    torchrun(SCRIPT, *arguments, env=ENV, timeout_s=LIMIT_S)
    scheduler.end()
    return out


def start(
    launcher: Launcher, port: int, faults: dict[str, str], options: list[str], *arguments: str
) -> Launch:
    arguments = (f"--port={port}", *arguments)
    job = Launch(launcher, *options, script=SCRIPT, arguments=arguments, num_ranks=2, env=ENV)
    (job.out / "faults.json").write_text(json.dumps(faults))
    return job


def notes_of(out: Path, kind: str) -> list[str]:
    return re.findall(rf"^{kind} (.*)$", (out / "server.txt").read_text(), re.MULTILINE)


def assert_as_plain(run: Run, plain: Path, faults: dict[str, str]) -> None:
    assert run.code == 0 and not run.missed, run.text()
    assert all((run.out / f"happened-{place}").exists() for place in faults), run.text()
    expected, digests = final_state(plain), notes_of(plain, "generated")
    assert len(set(digests)) >= len(expected["reward"]) > 1, "each step must change the weights"
    for rank in range(2):
        torch.testing.assert_close(final_state(run.out, rank), expected, rtol=0, atol=0)
    assert set(notes_of(run.out, "received")) == {"finite"}


def test_grpo_survives_faults_of_the_ranks_and_of_the_server(launcher):
    of_server = {"update@1": "kill", "generation@2": "kill", "generation@4": "freeze"}
    of_server |= {"update@5": "freeze", "link@7": "kill", "warm-up@8": "kill"}
    of_ranks = {"generation@6": "kill rank 1", "update@7": "kill rank 0", "update@8": "kill rank 1"}
    of_server["generation@10"] = "hang"
    faults, port, arguments = of_server | of_ranks, free_port(), ("GRPO", "--steps=13")
    plain, out = train_plainly(launcher, *arguments), launcher.base / "run1"
    options = [
        f"--service=vllm={sys.executable} {SERVER} {out} {{port}}",
        f"--service-port=vllm={port}",
        "--service-gpus=vllm=1",
        "--service-timeout=5",
        "--outage-timeout=40",
        "--memory-checkpoint-every=2",
        "--inject=kill:rank=0,step=9",
        "--inject=nan-gradient:rank=1,step=11",
    ]
    run = start(launcher, port, faults, options, *arguments, "--swap=3").wait(LIMIT_S)
    assert_as_plain(run, plain, faults)
    assert "weights 'default'" in run.stderr, "the new server has answered step 3"
    steps = [plan.resume_point.step for plan in run.plans()]
    assert steps[:-1] == [0, 6, 7, 8, 9, 10], f"only the hang may cause a recovery\n{run.text()}"
    assert "not finite" in run.stderr, run.text()


def test_an_update_of_shards_and_of_an_adapter_can_be_repeated(launcher):
    """The last two faults come in evaluations."""
    faults = {"update@1": "kill", "generation@2": "kill", "generation@4": "kill rank 1"}
    port, arguments = free_port(), ("RLOO", "--fsdp", "--lora", "--evaluate", "--steps=5")
    plain = train_plainly(launcher, *arguments)
    job = start(launcher, port, faults, ["--memory-checkpoint-every=1"], *arguments)
    scheduler = Scheduler(launcher, job.out, port)
    wait_until(lambda: scheduler.look() or job.ended(), "the job ends", job.output, LIMIT_S)
    scheduler.end()
    assert_as_plain(run := job.wait(), plain, faults)
    assert run.generations == 2, run.text()
