"""What must hold for every job, whatever has happened to it; each raises AssertionError.

The one idea: the verdict is made from what the processes wrote, what etcd holds and what the kernel
says, never from what the command reports of itself.
"""

from collections.abc import Collection
from pathlib import Path

import torch

from multinode_tests.history import History, Line
from tests.jobs.recovery.harness import flatten

NUM_SAMPLES = 480  # of train_script.py, which cannot be imported
TOLERANCE = 1e-4
"""Of parameters and optimizer state where the world has changed its size: gradients are summed in
another order then. Losses of single samples are compared within ten times that."""


def every_step_once(
    history: History,
    num_steps: int,
    unrecorded: Collection[int] = (),
    planned: Collection[int] = (),
) -> None:
    """Each step counts once: later steps never count in an older generation, and a process that
    lives on into the next generation is not sent back behind the steps that it has kept.

    unrecorded: steps whose record was still on its way when its node was lost. The job must repeat
    them, because it lacks the random number generators of that rank.
    planned: generations that follow a planned event instead of a fault. They repeat no step.
    """
    counted = history.counted()
    assert sorted(counted) == list(range(num_steps)), sorted(counted)
    generations = [counted[step] for step in range(num_steps)]
    assert generations == sorted(generations), generations
    held: dict[str, Line] = {}  # process -> its last commit
    following = dict(zip(history.generations, history.generations[1:], strict=False))
    # The line of a commit comes only in the next step, and the fault may precede it.
    used = {(line.process, line.generation): line.step for line in history.of("used")}
    for line in history.of("commit", "enter"):
        if line.what == "commit":
            held[line.process] = line
        elif (last := held.get(line.process)) and following.get(last.generation) == line.generation:
            num_kept = last.step + 1 if line.generation in planned else last.num_kept
            recent = num_kept - 1, last.step, used.get((line.process, last.generation))
            if not any(step in unrecorded for step in recent):
                assert line.step >= num_kept, f"{line} has kept {num_kept} steps before"


def every_sample_once(history: History) -> None:
    """In each whole epoch of the steps that count."""
    microbatches = history.microbatches()
    epochs: dict[int, list[int]] = {}
    position = 0
    for step in sorted(microbatches):
        for microbatch in microbatches[step]:
            epochs.setdefault(position // NUM_SAMPLES, []).extend(microbatch)
        position += sum(map(len, microbatches[step]))
    for epoch, indexes in epochs.items():
        assert len(indexes) == len(set(indexes)), f"epoch {epoch}: a sample came twice"
        if (epoch + 1) * NUM_SAMPLES <= position:
            assert sorted(indexes) == list(range(NUM_SAMPLES)), f"epoch {epoch}"


def one_world(history: History, *, num_stragglers: int = 1) -> None:
    """Never do two generations train at once: after the first commit of a later one, no process of
    an older one commits more than the step that it had in hand when it was cut off."""
    first: dict[int, int] = {}
    for line in history.of("commit"):
        first.setdefault(line.generation, line.ns)
    late: dict[tuple[str, int], list[int]] = {}
    for line in history.of("commit"):
        if any(g > line.generation and ns < line.ns for g, ns in first.items()):
            late.setdefault((line.process, line.generation), []).append(line.step)
    for (process, generation), steps in late.items():
        assert len(steps) <= num_stragglers, (
            f"{process} has committed {steps} in generation {generation} beside {sorted(first)}"
        )


def one_rank_each(history: History) -> None:
    """In no generation do two processes have the same rank."""
    holders: dict[tuple[int, int], str] = {}
    for line in history.of("used"):
        holder = holders.setdefault((line.generation, line.rank), line.process)
        assert holder == line.process, f"{line} and {holder}"


def same_losses(history: History, unbroken: History, *, exact: bool) -> None:
    """The same samples in the same steps, with the same losses."""
    got, expected = history.microbatches(), unbroken.microbatches()
    assert expected, "the unbroken run has no steps"
    assert got.keys() == expected.keys()
    for step, microbatches in expected.items():
        assert got[step].keys() == microbatches.keys(), f"step {step} has other microbatches"
        for microbatch, loss in microbatches.items():
            mine = got[step][microbatch]
            if exact:
                assert mine == loss, f"step {step}: a loss of {mine}, not {loss}"
            else:
                a, b = float.fromhex(mine), float.fromhex(loss)
                assert abs(a - b) <= 10 * TOLERANCE * max(1.0, abs(b)), f"step {step}: {a}, not {b}"


def same_state(
    out: Path, unbroken: Path, world_size: int, *, exact: bool, tolerance: float = TOLERANCE
) -> None:
    """Final parameters, buffers, optimizer state, of these ranks and of any other that has them.

    tolerance: absolute and relative, unless exact.
    """
    assert world_size > 0
    required = {out / f"final-{rank}.pt" for rank in range(world_size)}
    for path in sorted({*required, *out.glob("final-*.pt")}):
        assert path.exists(), f"{path.name} is missing"
        # Each rank has buffers of its own. Only jobs without buffers run on other numbers of ranks.
        same_rank = path.name if (unbroken / path.name).exists() else "final-0.pt"
        expected = flatten(torch.load(unbroken / same_rank, weights_only=True))
        got = flatten(torch.load(path, weights_only=True))
        assert got.keys() == expected.keys()
        for name, value in expected.items():
            if name == ".rank":
                continue
            if not isinstance(value, torch.Tensor):
                assert got[name] == value, (path.name, name, got[name], value)
            elif exact:
                assert torch.equal(got[name], value), f"{path.name}: {name} differs"
            else:
                torch.testing.assert_close(got[name], value, rtol=tolerance, atol=tolerance)
