"""A job needs no more GPU memory than the same loop in plain torch, and a replica stays on GPUs."""

import json
from pathlib import Path

import pytest

from resilient.core.devices.nccl import COMMUNICATOR_BYTES
from tests.gpu import IS_EMULATED
from tests.gpu.conftest import IS_NEW, needs_gpus
from tests.jobs.recovery.harness import Run
from tests.support.forms import slow

pytestmark = [pytest.mark.gpu, needs_gpus(2)]
SCRIPT = Path(__file__).parent / "scripts" / "memory_script.py"
KILL = "--inject=kill:rank=1,step=5"


def used(run: Run) -> dict[str, float]:
    """Return the largest values of the two ranks, over the whole life of their processes."""
    assert run.code == 0, run.text()
    first, second = map(json.loads, run.stdout.splitlines())
    return {name: max(first[name], second[name]) for name in first}


def test_a_replica_is_replaced_without_a_second_copy_and_without_the_host(launch, unbroken, figure):
    run = launch(KILL, "--memory-checkpoint-every=0", script=SCRIPT, num_ranks=2).wait()
    assert run.generations == 2, run.text()
    ours, plain = used(run), used(unbroken("plain", script=SCRIPT, num_ranks=2))
    assert ours["loss"] == plain["loss"] and ours["peak"] <= 1.05 * plain["peak"]
    count = 4 if IS_NEW else 2  # the new back end also connects the groups that nobody uses
    for name, its in ("torchrun", plain), ("resilient-run", ours):
        what = f"context, libraries and {count} communicators, {name}"
        figure(what, its["outside"] / 2**20, "MiB")
    if IS_EMULATED:
        assert ours["outside"] == plain["outside"] == count * COMMUNICATOR_BYTES
        # A restart loads at least the first weights, and a recovery small tensors only.
        assert ours["states_through_host"] < 0.01 < 1 / 3 < plain["states_through_host"]


@pytest.mark.parametrize(
    ("options", "most"),
    [slow((), 1.05), ((KILL,), 1.25), slow(("--inject=raise:rank=1,step=5",), 1.25)],
)
def test_a_shard_has_no_second_copy(launch, unbroken, options, most):
    run = launch(*options, script=SCRIPT, arguments=("fsdp",), num_ranks=2).wait()
    assert run.generations == 1 + len(options), run.text()
    ours, plain = used(run), used(unbroken("fsdp", "plain", script=SCRIPT, num_ranks=2))
    assert ours["loss"] == plain["loss"] and ours["peak"] <= most * plain["peak"]
