"""Runs anomaly_script.py, and compares its result with that of plain torch."""

from pathlib import Path

import torch

from resilient.core.places import place_of
from resilient.core.state.disk import checkpoint_reader
from resilient.core.state.disk.checkpoint_catalog import steps_in
from resilient.core.state.disk.checkpoint_files import read_index
from tests.components.state.writing import step_dir
from tests.jobs.launcher.harness import Launcher
from tests.jobs.recovery.harness import Launch, Run, final_state
from tests.jobs.recovery.nodes import Nodes
from tests.support.references import References
from tests.support.torchrun import torchrun

SCRIPT = Path(__file__).with_name("anomaly_script.py")


def run_job(launcher: Launcher, options: str, arguments: str = "", num_ranks: int = 2) -> Run:
    """Run a job on one node."""
    keywords = {"script": SCRIPT, "arguments": tuple(arguments.split()), "num_ranks": num_ranks}
    return Launch(launcher, *options.split(), **keywords).wait()


def run_on_nodes(
    launcher: Launcher, etcd, options: str, arguments: str, num_nodes: int, size: int = 2
) -> Run:
    """Run a job of `size` nodes with one rank each. Further nodes stand by."""
    out, words = launcher.base / "out", (f"--nnodes={size}", *options.split())
    nodes = Nodes(launcher, etcd.endpoint, out, *arguments.split(), script=SCRIPT, options=words)
    for _ in range(num_nodes):
        nodes.start()
    return Run.of_agents(nodes.agents, out)


def assert_as_plain_torch(run: Run, references: References, arguments: str = "") -> None:
    """Check that a job has succeeded, and has the bits of torchrun with these arguments."""
    assert run.code == 0 and not run.missed and "Traceback" not in run.stderr, run.text()

    def make(out: Path) -> None:
        torchrun(SCRIPT, "--plain", "--out", out, *arguments.split(), num_ranks=run.world_size)

    expected = references((SCRIPT, arguments, run.world_size), make)
    for rank in range(run.world_size):
        got = final_state(run.out, rank)
        torch.testing.assert_close(got, final_state(expected, rank), rtol=0, atol=0)


def steps_without_nan(directory: Path) -> list[int]:
    """Return the steps of the checkpoints, ascending. Fail if one of them has a NaN."""
    steps = sorted(steps_in(directory))
    for step in steps:
        for shard in range(read_index(place_of(step_dir(directory, step))).num_shards):
            tensors = checkpoint_reader.load(directory, step, shard).tensors
            assert [name for name, its in tensors.items() if its.isnan().any()] == [], step
    return steps
