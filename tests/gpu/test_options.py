"""A script gets what it asks of NCCL."""

import json
import re

import pytest

pytestmark = pytest.mark.gpu
KILL = "--inject=kill:rank=1,step=3"

SCRIPT = """
import contextlib, json, os, sys, torch, torch.distributed as dist, resilient
import torch.distributed._symmetric_memory as symmetric

def init():
    options = dist.ProcessGroupNCCL.Options(is_high_priority_stream=True)
    options.config.max_ctas = 3
    dist.init_process_group("nccl", pg_options=options)
    options.config.max_ctas = 4  # as for a further group

if "preamble" in sys.argv:
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]) % torch.cuda.device_count())
    init()

@resilient.train
def main(job):
    print(f"process {os.getpid()}\\n", end="", file=sys.stderr)
    if "function" in sys.argv:
        init()
    if "symmetric" in sys.argv:
        with contextlib.suppress(RuntimeError):  # the emulator has none
            symmetric.empty(8, device=job.device)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1).to(job.device))
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    torch.nn.init.zeros_(model.module.bias)
    job.protect(model=model, optimizer=optimizer)
    for step in range(job.step, 6):
        (model(torch.ones(8, device=job.device)) * (job.rank + 1)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        job.commit()
    groups = model.process_group, job.mesh.get_group()
    options = [group._get_backend(job.device).options for group in groups]
    found = {
        "options": [[its.is_high_priority_stream, its.config.max_ctas] for its in options],
        "num_groups": len(resilient.core.devices.nccl.communicators()),
        "bias": model.module.bias.item(),
    }
    print(json.dumps(found) + "\\n", end="")

main()
"""


def trained(launch, launcher, argument: str, *faults: str):
    """Return what the ranks have found, and the number of their processes."""
    run = launch(*faults, script=launcher.script(SCRIPT), arguments=(argument,), num_ranks=2).wait()
    assert run.code == 0 and run.generations == 1 + len(faults), run.text()
    assert "killing rank" not in run.stderr and "UserWarning" not in run.stderr, run.text()
    found = list(map(json.loads, run.stdout.splitlines()))
    assert [its["bias"] for its in found] == [-6 * 1.5] * 2
    return found, len(set(re.findall(r"process \d+", run.stderr)))


@pytest.mark.parametrize("place", ["function", "preamble"])
def test_the_default_group_has_the_options_of_the_script(launch, launcher, place):
    found, num_processes = trained(launch, launcher, place, KILL)
    assert [its["options"] for its in found] == [[[True, 3]] * 2] * 2
    assert [its["num_groups"] for its in found] == [1 + (place == "function")] * 2
    assert num_processes == 3


def test_no_process_with_symmetric_memory_enters_a_second_generation(launch, launcher):
    """The rank that raises has not been aborted, but has the workspaces of the old group."""
    _, num_processes = trained(launch, launcher, "symmetric", KILL, "--inject=raise:rank=0,step=5")
    assert num_processes == 6
