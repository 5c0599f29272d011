"""The kernel survives faults in a copy of the product from which all extensions are deleted.

The extension that CONTRIBUTING.md shows works in such a copy, too.
"""

import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil
import pytest
import torch

from tests.components.rendezvous.etcd.etcd_server import free_port
from tests.support import commands
from tests.support.waiting import wait_until

ROOT = Path(__file__).resolve().parents[3]
SCRIPT = Path(__file__).with_name("plain_script.py")


def copy_without_extensions(target: Path) -> None:
    for package in ROOT / "resilient", ROOT / "launcher" / "resilient_run":
        copy = shutil.copytree(package, target / package.name)
        folders = [path for path in (copy / "ext").iterdir() if path.is_dir()]
        assert len(folders) > 5
        for folder in folders:
            shutil.rmtree(folder)


def kill_node(agent: subprocess.Popen) -> None:
    with suppress(psutil.NoSuchProcess):
        for process in [agent, *psutil.Process(agent.pid).children(recursive=True)]:
            with suppress(ProcessLookupError):
                os.kill(process.pid, signal.SIGKILL)
    agent.wait()


def is_open(port: int) -> bool:
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


@pytest.mark.parametrize("kind", ["ddp", "fsdp"])
def test_a_job_survives_a_kill_and_shrinks_after_a_lost_node(tmp_path, kind):
    from tests.jobs.kernel import plain_script

    copy_without_extensions(tmp_path / "product")
    secret, log, port = tmp_path / "secret", tmp_path / "log", free_port()
    secret.touch(0o600)
    secret.write_text("0123456789abcdef")
    environment = os.environ | {"PYTHONPATH": str(tmp_path / "product"), "TMPDIR": str(tmp_path)}

    def start(num_ranks: int, **variables: str) -> subprocess.Popen:
        command = [
            sys.executable, "-m", "resilient_run", "--nnodes=1:2", f"--nproc-per-node={num_ranks}",
            "--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{port}", "--rdzv-id=alone",
            f"--rdzv-conf=secret_file={secret},last_call_timeout=600", "--spares=0",
            "--memory-checkpoint-every=1", SCRIPT, kind, tmp_path,
        ]  # fmt: skip
        agent = subprocess.Popen(
            command, cwd=tmp_path, env=environment | variables, stdout=output, stderr=output
        )
        agents.callback(lambda: agent.poll() is None and kill_node(agent))
        return agent

    with log.open("a") as output, ExitStack() as agents:
        survivor = start(2)
        wait_until(lambda: is_open(port), "the rendezvous", log.read_text)
        doomed = start(1, IS_DOOMED="1")
        wait_until(
            lambda: (tmp_path / "doomed").exists() or survivor.poll() is not None,
            "the step of the loss",
            log.read_text,
            timeout_s=60,
        )
        kill_node(doomed)
        commands.communicate(survivor)
    assert survivor.returncode == 0, log.read_text()

    paths = sorted(tmp_path.glob("generation-*"))
    sizes, steps = zip(*(map(int, path.read_text().split()) for path in paths), strict=True)
    assert (sizes[0], sizes[1], sizes[-1]) == (3, 3, 2), log.read_text()
    assert 0 == steps[0] < steps[1] <= plain_script.KILL_STEP < steps[-1], log.read_text()
    trained = torch.load(tmp_path / "model.pt", weights_only=True)
    torch.testing.assert_close(trained, plain_script.reference(), rtol=0, atol=1e-6)


KILLED_ONCE = """
import os, signal, torch, resilient

@resilient.train
def main(job):
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = job.loader(torch.ones(24, 2), 1)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(1):
        for x in loader:
            if (job.rank, job.step) == (1, 7) and not os.path.exists("killed"):
                open("killed", "w").close()
                os.kill(os.getpid(), signal.SIGKILL)
            optimizer.zero_grad()
            model(x).sum().backward()
            optimizer.step()

main()
"""


def test_the_extension_of_the_contributing_page_runs_in_a_job(tmp_path):
    copy_without_extensions(product := tmp_path / "product")
    page = (ROOT / "CONTRIBUTING.md").read_text()
    files = re.findall(r"(?s)```python\n# (resilient/ext/milestones/\S+)\n(.*?)```", page)
    assert len(files) == 2
    (product / "resilient/ext/milestones").mkdir()
    for path, source in files:
        (product / path).write_text(source)
    order = product / "resilient/ext/__init__.py"
    order.write_text(order.read_text().replace("ORDER = (", 'ORDER = ("milestones",'))
    (tmp_path / "train.py").write_text(KILLED_ONCE)

    options = "--standalone", "--nproc-per-node=2", "--spares=0", "--commits=all"
    done = commands.run(
        [sys.executable, "-m", "resilient_run", *options, "train.py"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(product), "TMPDIR": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout_s=100,
    )
    assert done.returncode == 0, done.stderr
    assert re.findall(r"milestone: (.*)", done.stderr) == [
        "the job trains from step 0",
        "step 5 is committed",
        "the job trains from step 7",
        "step 10 is committed",
    ], done.stderr
