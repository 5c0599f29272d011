"""`job.loader` trains the same model on every layout as one process of plain torch does."""

from pathlib import Path

import pytest
import torch

from tests.jobs.launcher.harness import Launcher
from tests.jobs.recovery.sharding import layouts_script
from tests.support.forms import slow

pytestmark = pytest.mark.any_device

LAYOUTS = {
    "fsdp": (3, "shard_data=True"),
    "fsdp, accumulated": (3, "shard_data=True", "--accumulate=2"),
    "hsdp": (4, "shard_data=2"),
    "ddp": (3, "", "--ddp"),
    "tensor": (4, "tensor=(2, 1), max_replicas=2"),
    "pipeline": (4, "pipeline=(2, 3), max_replicas=2", "--schedule=1F1B"),
    "pipeline, accumulated": (4, "pipeline=(2,)", "--schedule=GPipe", "--accumulate=2"),
    "pipeline, fsdp": (4, "pipeline=(2,), shard_data=True", "--schedule=1F1B"),
    "pipeline, tensor": (4, "pipeline=(2, 1), tensor=(2,), max_replicas=1", "--schedule=GPipe"),
    "one stage, fsdp": (4, "shard_data=True, max_replicas=4", "--schedule=GPipe"),
    "interleaved": (4, "pipeline=(2,), pipeline_microbatches=3", "--schedule=Interleaved1F1B"),
    "zero bubble": (4, "pipeline=(2,)", "--schedule=InterleavedZeroBubble"),
}


def check_results(out: Path, *, is_streamed: bool = False) -> None:
    path = out / "division.txt"  # only a script with `parallel=` writes it
    division = map(int, path.read_text().split()) if path.exists() else (3, 1)
    expected, names = layouts_script.train_plainly(*division, is_streamed=is_streamed), set()
    for path in out.glob("final-*.pt"):
        for name, tensor in torch.load(path).items():
            torch.testing.assert_close(tensor, expected[name], rtol=0, atol=2e-6, msg=name)
            names.add(name)
    assert names == expected.keys()


@pytest.mark.parametrize("name", [name if name == "pipeline" else slow(name) for name in LAYOUTS])
def test_a_layout_loses_a_rank_for_good(name: str, launcher: Launcher, tmp_path: Path) -> None:
    num_ranks, *arguments = LAYOUTS[name]
    job = launcher(
        "--standalone", f"--nproc-per-node={num_ranks}", "--replace=no",
        "--memory-checkpoint-every=2", "--inject=kill:rank=1,step=6",
        layouts_script.__file__, tmp_path, *arguments,
    )  # fmt: skip
    assert job.wait() == 0, job.stderr
    assert len(job.effects("PublishPlan")) == 2, job.stderr
    check_results(tmp_path)


FAULTS = {
    "replacements": (
        "--inject=kill:rank=1,step=0",
        "--inject=raise:rank=1,step=2",
        "--inject=kill:rank=0,step=6",
        *(f"--inject=kill:rank={rank},step=10" for rank in range(3)),
    ),
    "fewer ranks": ("--replace=no", "--inject=kill:rank=1,step=6"),
    "one rank": ("--replace=no", "--inject=kill:rank=0,step=3", "--inject=kill:rank=1,step=9"),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", FAULTS)
def test_fsdp_needs_no_parallel(name: str, launcher: Launcher, tmp_path: Path) -> None:
    job = launcher(
        "--standalone", "--nproc-per-node=3", *FAULTS[name], layouts_script.__file__, tmp_path
    )
    assert job.wait() == 0, job.stderr
    points = [effect["plan"]["resume_point"] for effect in job.effects("PublishPlan")[1:]]
    assert {point["kind"] for point in points} == {"memory"}, job.stderr
    assert "did not happen" not in job.stderr, job.stderr
    assert "the memory of rank" not in job.stderr  # no rank has the whole state
    check_results(tmp_path)


@pytest.mark.slow
def test_the_console_names_a_memory_checkpoint(launcher: Launcher, tmp_path: Path) -> None:
    options = ("--memory-checkpoint-every=4", "--inject=kill:rank=1,step=7")
    job = launcher(
        "--standalone", "--nproc-per-node=3", *options, layouts_script.__file__, tmp_path
    )
    assert job.wait() == 0, job.stderr
    assert "step 4 (from a memory checkpoint)" in job.stderr, job.stderr


@pytest.mark.slow
@pytest.mark.parametrize("num_ranks", [3, 2])
def test_fsdp_without_parallel_continues_from_disk(num_ranks, launcher, tmp_path) -> None:
    """The first job ends because too few ranks are left. It writes its memory checkpoint."""
    disk = ("--standalone", f"--checkpoint-dir={tmp_path / 'disk'}", "--memory-checkpoint-every=2")
    script = layouts_script.__file__, tmp_path
    fault = (
        "--replace=no",
        "--min-world-size=3",
        "--inject=kill:rank=1,step=7",
    )
    first = launcher(*disk, "--nproc-per-node=3", *fault, *script)
    assert first.wait() != 0 and "step 6 is on disk" in first.stderr, first.stderr
    again = launcher(*disk, f"--nproc-per-node={num_ranks}", "--inject=kill:rank=0,step=9", *script)
    assert again.wait() == 0, again.stderr
    point = again.effects("PublishPlan")[0]["plan"]["resume_point"]
    assert (point["kind"], point["step"]) == ("disk", 6)
    check_results(tmp_path)


def train_on_stream(launcher: Launcher, out: Path, *options: str) -> int:
    """Train with FSDP2 on shards of unequal lengths, and return the number of generations."""
    out.mkdir()
    job = launcher(
        "--standalone", "--nproc-per-node=3", *options, layouts_script.__file__, out, "--stream"
    )
    assert job.wait() == 0, job.stderr
    check_results(out, is_streamed=True)
    return len(job.effects("PublishPlan"))


@pytest.mark.slow
def test_fsdp_on_a_stream_has_the_same_bits_after_kills(launcher, tmp_path) -> None:
    """One shard has ended in step 7, and two have ended in step 14, which is the last one."""
    kills = ("--inject=kill:rank=0,step=7", "--inject=kill:rank=2,step=14")
    assert train_on_stream(launcher, tmp_path / "unbroken") == 1
    assert train_on_stream(launcher, tmp_path / "killed", *kills) == 3
    got, expected = (torch.load(tmp_path / name / "final-0.pt") for name in ("killed", "unbroken"))
    torch.testing.assert_close(got, expected, rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["fewer ranks", "one rank"])
def test_fsdp_on_a_stream_loses_ranks_for_good(name, launcher, tmp_path) -> None:
    num_kills = len(FAULTS[name]) - 1
    assert train_on_stream(launcher, tmp_path / "out", *FAULTS[name]) == 1 + num_kills
