"""All ranks of real jobs run one version of the code, whatever happens to its files."""

import re

import pytest

from tests.components.rendezvous.etcd.etcd_server import free_port
from tests.support.waiting import wait_until

SCRIPT = """
import os, sys, torch, resilient
from pathlib import Path
import recipe

@resilient.train
def main(job):
    factor = int(Path("factor.txt").read_text()) if "edit" in sys.argv else 1
    if "numpy" in sys.argv:
        sys.modules["numpy"].__version__ = f"2.{job.generation and job.rank}.0"
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1, bias=False))
    torch.nn.init.zeros_(model.module.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    loader = job.loader(torch.ones(12, 1), 1)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(1):
        for x in loader:
            if (job.generation, job.rank, job.step) == (0, 0, 1) and "edit" in sys.argv:
                Path(recipe.__file__).write_text("RATE = 7")
                Path("run.yaml").write_text("new")
                Path("factor.txt").write_text("3")
                os.unlink(__file__)
            optimizer.param_groups[0]["lr"] = recipe.RATE * factor
            model(x).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
    print(f"weight {model.module.weight.item():g}\\n", end="")

main()
"""
RIGHT = "weight -6\n"  # six steps with a gradient of 1 and a rate of 1
KILL = "--standalone", "--nproc-per-node=2", "--spares=0", "--inject=kill:rank=1,step=3"
pytestmark = pytest.mark.cpu_only


@pytest.mark.parametrize(
    "command", ["script.py", pytest.param("--new-processes -m script", marks=pytest.mark.slow)]
)
def test_an_edit_reaches_no_later_process(launcher, command):
    for name, text in {"script.py": SCRIPT, "recipe.py": "RATE = 1", "run.yaml": "old"}.items():
        launcher.script(text, name)
    launcher.script("1", "factor.txt")
    run = launcher(*KILL, *command.split(), "edit")
    assert (run.wait(), run.stdout) == (0, 2 * RIGHT), run.stderr
    assert run.stderr.count("different on disk") == 1


@pytest.mark.slow
def test_ranks_with_different_libraries_save_their_state_and_do_not_train(launcher, tmp_path):
    launcher.script("RATE = 1", "recipe.py")
    run = launcher(*KILL, "--checkpoint-dir=state", launcher.script(SCRIPT), "numpy")
    assert run.wait() == 2, run.stderr
    assert re.search("numpy .*2.0.0 on rank 0 .*2.1.0 on rank 1", run.stderr)
    assert list(tmp_path.glob("state/step-*3")), run.stderr


@pytest.mark.slow
@pytest.mark.parametrize("has_secret", [True, False])
def test_a_node_with_another_file_gets_that_of_the_job_or_leaves(launcher, tmp_path, has_secret):
    """The zygote of each node has imported the file, so the odd node cannot fork its rank."""
    endpoint = f"--rdzv-endpoint=127.0.0.1:{free_port()}"
    options = "--nnodes=2", "--rdzv-backend=c10d", endpoint, "--spares=0", "--preload=recipe"
    script = launcher.script(SCRIPT)

    def start(rate):
        launcher.script(f"RATE = {rate}", "recipe.py")
        return launcher(*options, *["--rdzv-conf=secret=none"] * (not has_secret), script)

    first = start("1")
    wait_until(lambda: "for more nodes" in first.stderr, "it waits", lambda: first.stderr)
    other = start("7.0")
    if not has_secret:
        assert other.wait() == 68, other.stderr
        assert "version of recipe.py" in other.stderr
        other = start("1")
    assert (first.wait(), other.wait()) == (0, 0), first.stderr + other.stderr
    assert first.stdout == other.stdout == RIGHT
    assert "excluded" not in first.stderr
