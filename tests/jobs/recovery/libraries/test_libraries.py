"""The loaders of litdata, mosaicml-streaming, torchdata and Grain give the batches of torchrun.

An epoch of the jobs has 24 steps.
"""

import os
import signal
import tempfile
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest
import torch

from tests.jobs.launcher.harness import descendants_of, is_alive
from tests.jobs.recovery.frameworks.runs import NEEDS_FRAMEWORKS
from tests.jobs.recovery.harness import Run, assert_few_steps_repeated, final_state
from tests.jobs.recovery.libraries.libraries_script import NUM_EPOCHS, NUM_SAMPLES
from tests.jobs.recovery.libraries.pipelines import first_prefix
from tests.jobs.recovery.nodes import Nodes
from tests.support.torchrun import torchrun
from tests.support.waiting import wait_until

pytestmark = [*NEEDS_FRAMEWORKS, pytest.mark.slow]

SCRIPT = Path(__file__).with_name("libraries_script.py")
POSITIONS = Path(__file__).with_name("positions_script.py")
SHARED_MEMORY = Path("/dev/shm")


def left_by_mosaic(out: Path, directory: Path) -> list[Path]:
    patterns = [f"{first_prefix(cache) // 1000}???_*" for cache in out.rglob("cache[01]")]
    return [path for pattern in patterns for path in directory.glob(pattern)]


@pytest.fixture(autouse=True)
def removes_files_of_mosaic(tmp_path: Path) -> Iterator[None]:
    """Remove its locks, which it also leaves under torchrun, and the memory of a failed test."""
    yield
    for directory in (Path(tempfile.gettempdir()), SHARED_MEMORY):
        for path in left_by_mosaic(tmp_path, directory):
            path.unlink(missing_ok=True)


@pytest.fixture
def data(references) -> str:
    directory = references(POSITIONS, lambda out: torchrun(POSITIONS, "write", out, num_ranks=1))
    return f"--data={directory}"


@pytest.fixture
def assert_as_torchrun(tmp_path: Path) -> Callable[..., None]:
    def compare(run: Run, *arguments: str) -> None:
        (plain := tmp_path / "plain").mkdir()
        torchrun(SCRIPT, f"--out={plain}", "--plain", *arguments)
        expected = [final_state(plain, rank) for rank in range(2)]
        seen = expected[0]["seen"] + expected[1]["seen"]
        assert sorted(seen) == sorted([*range(NUM_SAMPLES)] * NUM_EPOCHS)
        found = [final_state(run.out, rank) for rank in range(2)]
        torch.testing.assert_close(found, expected, rtol=0, atol=0)
        assert_quiet(run)

    return compare


def assert_quiet(run: Run) -> None:
    for words in ("not repeat", "resilient: ", "Traceback"):
        assert words not in run.stderr, run.text()


@pytest.mark.parametrize("library", ["litdata", "streaming", "torchdata", "grain"])
def test_the_reads_of_a_recovery_do_not_grow_with_the_position(library, tmp_path):
    torchrun(POSITIONS, "positions", tmp_path, library, num_ranks=1)


@pytest.mark.parametrize("case", ["litdata", "mosaic --as-set", "torchdata", "grain_loader"])
def test_kills_and_a_stop_change_no_batch(case, launch, data, assert_as_torchrun, tmp_path):
    arguments = *case.split(), data
    options = f"--checkpoint-dir={tmp_path / 'checkpoints'}", "--max-restarts=9"
    kills = [f"--inject=kill:rank={step % 2},step={step}" for step in (14, 23, 24, 37)]
    keywords = {"script": SCRIPT, "num_ranks": 2}
    first = launch(*options, *kills, arguments=(*arguments, "--stop=45"), **keywords).wait()
    assert (first.code, first.generations) == (75, 1 + len(kills)), first.text()
    assert_quiet(first)
    job = launch(*options, "--spares=0", arguments=arguments, **keywords)
    second = job.wait()
    assert (second.code, second.generations) == (0, 1), second.text()
    assert second.plans()[0].resume_point.step >= 45, second.text()
    job.assert_nothing_left()
    assert not left_by_mosaic(tmp_path, SHARED_MEMORY)
    assert_as_torchrun(second, *arguments)


@pytest.mark.parametrize(
    "case", ["litdata --as-set", "mosaic", "torchdata_stream", "grain_dataset"]
)
def test_a_new_node_takes_the_position_of_a_lost_one(
    case, launcher, etcd, data, assert_as_torchrun, tmp_path
):
    arguments, out = (*case.split(), data, "--own-nodes"), tmp_path / "out"
    options = "--nnodes=2", "--hang-timeout=off", "--spares=0"
    job = Nodes(
        launcher, etcd.endpoint, out, *arguments, "--gate=39", script=SCRIPT, options=options
    )
    job.start(), job.start()
    wait_until(lambda: len([*out.glob("at-gate-*")]) == 2, "both ranks are at the gate", job.seen)
    lost = min(job.agents, key=lambda agent: agent.ask_status()["leads"])
    lose_node(lost.pid)
    (out / "go").touch()
    job.start()
    run = Run.of_agents([agent for agent in job.agents if agent is not lost], out)
    assert run.code == 0, run.text()
    assert_few_steps_repeated(run, 39)
    assert_as_torchrun(run, *arguments)


@pytest.mark.parametrize("num_workers", [0, 2])
def test_a_survivor_leaves_the_barrier_of_mosaic(num_workers, launch, data, assert_as_torchrun):
    arguments = "mosaic_in_torch", data, f"--workers={num_workers}"
    options = "--interrupt-timeout=250", "--kill-timeout=260", "--rendezvous-timeout=270"
    run = launch(*options, script=SCRIPT, arguments=(*arguments, "--die=1"), num_ranks=2).wait()
    assert (run.code, run.generations) == (0, 2), run.text()
    assert_as_torchrun(run, *arguments)


def lose_node(agent: int) -> None:
    """Kill the processes of a node. Its resource trackers free its memory, and then end."""
    pids = [agent, *descendants_of(agent)]
    for pid in pids:
        with suppress(FileNotFoundError, ProcessLookupError):
            if "resource_tracker" not in Path(f"/proc/{pid}/cmdline").read_text():
                os.kill(pid, signal.SIGKILL)
    wait_until(lambda: not any(map(is_alive, pids)), "the node is gone")


def test_a_set_from_before_the_train_function_is_refused(launch, data):
    arguments = "litdata", data, "--as-set", "--early"
    run = launch("--spares=0", script=SCRIPT, arguments=arguments, num_ranks=2).wait()
    assert run.code == 2 and "created without" in run.stderr, run.text()
