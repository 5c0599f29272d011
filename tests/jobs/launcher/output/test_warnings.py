"""A job gives each kind of warning once, through `logging`, and keeps it for the report."""

import json

import pytest

from resilient_run.commands.tools import main
from tests.components.rendezvous.etcd.etcd_server import free_port
from tests.jobs.launcher.harness import Launcher

SCRIPT = """
import logging, os, sys
import torch
import resilient
from resilient.notices import warn

logging.basicConfig(handlers=[logging.StreamHandler(), logging.FileHandler(sys.argv[1])])

@resilient.train
def main(job):
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    job.protect(model=model, optimizer=optimizer)
    for step in range(job.step, 6):
        warn("everywhere", f"every rank sees this in step {step}")
        model(torch.ones(2)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        job.commit()
    if job.rank == 1:
        warn("late", "only rank 1 sees this")

main()
"""
TEXTS = {"everywhere": "every rank sees this in step 0", "late": "only rank 1 sees this"}


def test_a_warning_is_given_once_and_kept(launch: Launcher, capsys) -> None:
    log = launch.base / "own.log"
    fault = "--inject=kill:rank=1,step=3"
    run = launch("--standalone", "--nproc-per-node=2", fault, launch.script(SCRIPT), log)
    assert run.wait() == 0 and "recovered in" in run.stderr, run.stderr
    assert run.stderr.count("sees this") == 2 and "2 warnings" in run.stderr, run.stderr
    assert log.read_text().splitlines() == [f"WARNING:resilient:{its}" for its in TEXTS.values()]
    for command in "report", "status":
        assert main([command, str(run.logs)]) == 0
        printed = capsys.readouterr().out
        for text in TEXTS.values():
            assert f"warning: {text}\n" in printed and f"resilient: warning: {text}\n" in run.stderr
    assert main(["report", "--json", str(run.logs)]) == 0
    warnings = json.loads(capsys.readouterr().out)["warnings"]
    assert {its["kind"]: its["text"] for its in warnings} == TEXTS


@pytest.mark.slow
def test_two_nodes_give_a_warning_once(launch: Launcher) -> None:
    options = "--nnodes=2", "--nproc-per-node=1", "--rdzv-backend=c10d", "--rdzv-id=warnings"
    endpoint, script = f"--rdzv-endpoint=127.0.0.1:{free_port()}", launch.script(SCRIPT)
    nodes = [launch(*options, endpoint, script, launch.base / "own.log") for _ in range(2)]
    assert [node.wait() for node in nodes] == [0, 0], [node.stderr for node in nodes]
    printed = "".join(node.stderr for node in nodes)
    assert [printed.count(f"warning: {text}\n") for text in TEXTS.values()] == [1, 1], printed
    kinds = [record["event"]["kind"] for node in nodes for record in node.events("Warned")]
    assert sorted(kinds) == sorted(TEXTS)
