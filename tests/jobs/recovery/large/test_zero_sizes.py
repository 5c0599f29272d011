"""DeepSpeed shrinks and grows. Its own universal checkpoint says which bits must arrive."""

import os
import sys
from functools import partial
from pathlib import Path

import pytest
import torch

from resilient.core.devices import nccl
from resilient_run.commands.export import export
from tests.jobs.recovery.harness import Run
from tests.jobs.recovery.large.runs import LIMIT_S, MARKS, ON_CPU, Case, first_steps, nightly
from tests.jobs.recovery.nodes import Nodes
from tests.support import commands
from tests.support.step_gate import LINK
from tests.support.waiting import wait_until

pytestmark = MARKS
SCRIPT = "zero_sizes_script.py"
zero = partial(Case, SCRIPT)
SHRINKS = "--replace=no --inject=kill:rank=1,step=3"
CONVERT = """
import sys
from deepspeed.checkpoint.ds_to_universal import main, parse_arguments
for folder in sys.argv[1:]:
    workers = "--num_extract_workers=1", "--num_merge_workers=1", "--inject_missing_state"
    sys.argv[1:] = f"--input_folder={folder}", f"--output_folder={folder}-universal", *workers
    main(parse_arguments())
"""


def universal(*folders: Path) -> list[dict[str, torch.Tensor]]:
    """Let DeepSpeed convert its checkpoints. Return the tensors of each, such as "x/exp_avg.pt"."""
    commands.run([sys.executable, "-c", CONVERT, *folders], check=True, env=os.environ | ON_CPU)

    def read(root: Path) -> dict[str, torch.Tensor]:
        files = {str(path.relative_to(root)): path for path in root.glob("*/*.pt")}
        values = {name: torch.load(path, weights_only=False) for name, path in files.items()}
        return {k: one["param"] if isinstance(one, dict) else one for k, one in values.items()}

    return [read(Path(f"{folder}-universal/zero")) for folder in folders]


def assert_arrived(*pairs: tuple[Path, Path]) -> None:
    """Check that the checkpoints of each pair have the same master weights and moments."""
    found = universal(*(folder for pair in pairs for folder in pair))
    for made, restored in zip(found[::2], found[1::2], strict=True):
        assert {Path(name).stem for name in made} >= {"fp32", "exp_avg", "exp_avg_sq"}
        assert all(made[name].any() for name in made if name.endswith("exp_avg.pt"))
        torch.testing.assert_close(restored, made, rtol=0, atol=0)


def assert_as_plain(case: Case, references, run: Run, *, is_rough: bool = False) -> None:
    """Compare with a run on the first number of ranks, which adds its gradients in another order.
    A step moves a weight by up to 0.01, and bfloat16 rounds it to about 0.002."""
    assert run.code == 0 and not run.missed, run.text()
    outs = run.out, case.plain(references)
    (weights, counters), (expected, plain_counters) = (torch.load(out / "end.pt") for out in outs)
    assert counters == plain_counters and counters[:2] == (8, 8 * 24)
    torch.testing.assert_close(weights, expected, rtol=0, atol=0.01 if is_rough else 2e-5)


def sizes_of(run: Run) -> list[int]:
    return [plan.world_size for plan in sorted(run.plans(), key=lambda plan: plan.generation)]


# Accelerate and the Trainer use DeepSpeed only on GPUs.
ROWS = {
    "zero3": ("--stage=3", ON_CPU),
    "zero2": ("--stage=2", ON_CPU),
    "round-robin": nightly('--stage=2 --zero={"round_robin_gradients":true}', ON_CPU),
    "zero1": nightly("--stage=1 --bf16 --max-batch-size=4", ON_CPU),
    "fp16": nightly("--stage=2 --fp16", None),
    "accelerate": nightly("--stage=2 --loop=accelerate --late-import", None),
    "trainer": nightly("--stage=3 --loop=trainer", None),
    "zero3-offload": nightly(
        '--stage=3 --bf16 --zero={"offload_optimizer":{"device":"cpu"}}', None
    ),
}


@pytest.mark.parametrize(("arguments", "env"), ROWS.values(), ids=list(ROWS))
def test_it_shrinks_in_memory_and_grows_from_disk(launcher, references, tmp_path, arguments, env):
    case, saved = zero(arguments, 3, env), f"--checkpoint-dir={tmp_path / 'disk'}"
    first = case.run(launcher, f"{saved} {SHRINKS} --memory-checkpoint-every=1", "--stop-after=5")
    assert (first.code, sizes_of(first)) == (75, [3, 2]), first.text()
    second = zero(arguments, 4, env).run(launcher, saved)
    assert_as_plain(case, references, second, is_rough="16" in arguments)
    (_, killed), (stopped,) = first_steps(first), first_steps(second)
    assert 0 < killed < stopped < 8
    if "round_robin" not in arguments:  # DeepSpeed 0.20 then converts to the wrong parameters
        assert_arrived(
            (first.out / f"own/made-{killed}-3", first.out / f"own/restored-{killed}-2"),
            (first.out / f"own/made-{stopped}-2", second.out / f"own/restored-{stopped}-4"),
        )
    for run in first, second:
        assert "a new process cannot" not in run.stderr and "has gathered" not in run.stderr

    export(str(tmp_path / "disk"), str(tmp_path / "model.pt"))
    weights, _ = torch.load(second.out / "end.pt")
    torch.testing.assert_close(torch.load(tmp_path / "model.pt"), weights, rtol=0, atol=0)
    if "trainer" in arguments:
        from transformers import AutoModelForCausalLM

        export(str(tmp_path / "disk"), str(tmp_path / "model"))
        model = AutoModelForCausalLM.from_pretrained(tmp_path / "model")
        torch.testing.assert_close(dict(model.state_dict()), weights, rtol=0, atol=0)


@pytest.mark.parametrize(
    ("moment", "env"), [("update", ON_CPU), nightly("set-up", None), nightly("backward", None)]
)
def test_a_size_that_does_not_fit_into_memory_is_given_up(launcher, references, moment, env):
    """An update fails after it has changed the first partition, so the new shards are useless."""
    case = zero("--stage=3", 3, env)
    run = case.run(
        launcher, f"{SHRINKS} --memory-checkpoint-every=1", f'--too-small={{"2":"{moment}"}}'
    )
    assert_as_plain(case, references, run)
    assert "avoids a world size of 2" in run.stderr, run.text()
    (_, *tried, last), (_, killed, *later) = sizes_of(run), first_steps(run)
    assert (set(tried), last) == ({2}, 3) and set(later) == {killed} != {0}, run.text()


@pytest.mark.nightly
def test_a_program_shrinks_without_a_change(launcher, references):
    case = zero("--stage=2 --loop=trainer --late-import", 3)
    run = case.run(launcher, f"--adapt {SHRINKS} --memory-checkpoint-every=1", "--plain --saves")
    assert_as_plain(case, references, run)
    step = first_steps(run)[-1]
    assert sizes_of(run) == [3, 2] and step > 0, run.text()
    variables = (run.out / "variables").read_text().split()
    assert [name for name in nccl.READ_ONCE if name in variables] == ["NCCL_NVLS_ENABLE"]
    assert_arrived((run.out / f"own/made-{step}-3", run.out / f"own/restored-{step}-2"))


@pytest.mark.nightly
def test_it_follows_nodes_that_come_and_go(launcher, etcd, references):
    out, script = launcher.base / "out", Path(__file__).with_name(SCRIPT)
    options = "--memory-checkpoint-every=1", "--spares=0"
    nodes = Nodes(launcher, etcd.endpoint, out, "--stage=3", script=script, options=options)

    def train_until(step: int, pattern: str) -> Path:
        (out / "next").symlink_to(str(step))
        (out / "next").replace(out / LINK)
        wait_until(lambda: nodes.ended() or any(out.glob(pattern)), pattern, nodes.seen, LIMIT_S)
        assert not nodes.ended(), nodes.seen()
        return next(out.glob(pattern))

    first = nodes.start()
    train_until(2, "own/made-2-1")
    nodes.start()
    wait_until(
        lambda: first.effects("PauseGeneration"), "the job wants to grow", nodes.seen, LIMIT_S
    )
    grown = train_until(6, "own/restored-*-2")
    train_until(6, "own/made-6-2")
    nodes.kill(first)
    (out / LINK).unlink()
    wait_until(lambda: not nodes.alive, "the job ends", nodes.seen, LIMIT_S)
    run = Run.of_agents(nodes.agents, out)
    assert_as_plain(zero("--stage=3", 3, ON_CPU), references, run)
    step, shrunk = grown.name.split("-")[1], first_steps(run)[-1]
    assert_arrived(
        (out / f"own/made-{step}-1", grown),
        (out / f"own/made-{shrunk}-2", out / f"own/restored-{shrunk}-1"),
    )


@pytest.mark.nightly
def test_an_optimizer_with_state_for_a_whole_partition_keeps_the_size(launcher):
    run = zero("--stage=2 --nadam", 3, ON_CPU).run(launcher, SHRINKS)
    assert (run.code, sizes_of(run)) == (0, [3, 3]), run.text()
    assert "NAdam has mu_product" in run.stderr, run.text()


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("arguments", "change", "num_ranks", "cause"),
    [
        ("", "--swap-groups", 3, "another parameter group"),
        ("--own-accumulation", "", 2, "gradient_accumulation_steps has changed from 2 to 3"),
    ],
)
def test_a_state_does_not_continue_another_training(
    launcher, tmp_path, arguments, change, num_ranks, cause
):
    arguments, saved = f"--stage=2 {arguments}", f"--checkpoint-dir={tmp_path / 'disk'}"
    assert zero(arguments, 3, ON_CPU).run(launcher, saved, "--stop-after=2").code == 75
    run = zero(f"{arguments} {change}", num_ranks, ON_CPU).run(launcher, saved)
    assert run.code == 2 and cause in run.stderr, run.text()
