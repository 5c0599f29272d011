"""GRPO and RLOO train what plain TRL trains, also with a fault, and generate nothing twice."""

import json
from collections import Counter
from pathlib import Path

import pytest
import torch

from tests.jobs.recovery.frameworks.runs import NEEDS_FRAMEWORKS
from tests.jobs.recovery.harness import Run, final_state
from tests.support.torchrun import torchrun

pytestmark = [*NEEDS_FRAMEWORKS, pytest.mark.slow]
SCRIPT = Path(__file__).parent / "scripts" / "rollouts_script.py"
KILL = "--inject=kill:rank=0,step=3"
REUSE = {"num_iterations": 2, "steps_per_generation": 4}
"""Each generation serves four optimizer steps, two for each half of its rollouts."""
SYNC = {"beta": 0.1, "sync_ref_model": True, "ref_model_sync_steps": 2}


def train(launch, arguments: tuple[str, ...], *options: str, num_ranks=2, code=0) -> Run:
    run = launch(*options, script=SCRIPT, arguments=arguments, num_ranks=num_ranks).wait()
    assert run.code == code, run.text()
    return run


def train_plainly(references, arguments: tuple[str, ...], num_ranks: int = 2) -> Path:
    def make(out: Path) -> None:
        torchrun(SCRIPT, "--plain", f"--out={out}", *arguments, num_ranks=num_ranks)

    return references(("torchrun", SCRIPT, arguments, num_ranks), make)


def rows(out: Path, name: str) -> list[tuple[int, str, str]]:
    """Return the step, the prompt and the completion of each row, also of repeated steps."""
    paths = out.glob(f"{name}-*.txt")
    lines = [json.loads(line) for path in paths for line in path.read_text().splitlines()]
    assert lines, f"{out} has no {name}"
    return sorted(
        (step, str(prompt), str(completion))
        for _, step, prompts, completions in lines
        for prompt, completion in zip(prompts, completions, strict=True)
    )


@pytest.mark.parametrize(
    ("kind", "options", "flags"),
    [
        ("GRPO", {"beta": 0.1, "use_adaptive_entropy": True, "entropy_target": 9.0}, ()),
        ("GRPO", REUSE | SYNC, ()),
        ("GRPO", {}, ("--learning-reward",)),
        ("GRPO", REUSE, ("--stream",)),
        ("RLOO", {"beta": 0.1}, ()),
        ("RLOO", REUSE | SYNC, ()),
    ],
)
def test_a_killed_job_equals_plain_trl(launch, references, kind, options, flags):
    arguments = (kind, json.dumps(options), *flags)
    plain, run = train_plainly(references, arguments), train(launch, arguments, KILL)
    assert run.generations == 2
    torch.testing.assert_close(final_state(run.out), final_state(plain), rtol=0, atol=0)
    ours, theirs = rows(run.out, "rollouts"), rows(plain, "rollouts")
    assert set(ours) == set(theirs)
    if "num_iterations" in options:  # else the survivor may have begun the generation of step 3
        assert ours == theirs, "rollouts were generated again"


@pytest.mark.parametrize(("kind", "num_ranks"), [("GRPO", 2), ("RLOO", 4)])
def test_fewer_ranks_lose_no_prompt_and_no_rollout(launch, references, kind, num_ranks):
    """Three ranks cannot share the rows evenly, so some of them come twice."""
    arguments = (kind, json.dumps(REUSE))
    plain = train_plainly(references, arguments, num_ranks)
    fault = "--inject=kill:rank=0,step=1"
    run = train(launch, arguments, fault, "--replace=no", num_ranks=num_ranks)
    assert run.world_size == num_ranks - 1, run.text()
    ours, theirs = (Counter(row[:2] for row in rows(out, "rollouts")) for out in (run.out, plain))
    assert ours == theirs if num_ranks == 2 else ours.keys() == theirs.keys() and ours > theirs
    ours, theirs = ({row for row in rows(out, "trained") if row[0] < 4} for out in (run.out, plain))
    assert ours == theirs, "the rest of the first generation has the rollouts from before the kill"


def test_a_batch_size_that_depends_on_the_number_of_ranks_keeps_this_number(launch, references):
    arguments = ("GRPO", json.dumps({"generation_batch_size": 16}))
    run = train(launch, arguments, KILL, "--replace=no")
    assert run.world_size == 2 and "set only steps_per_generation" in run.stderr, run.text()
    plain = train_plainly(references, arguments)
    torch.testing.assert_close(final_state(run.out), final_state(plain), rtol=0, atol=0)
