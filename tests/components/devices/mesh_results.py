"""What runs of mesh_toy.py left, compared with each other."""

import math
from pathlib import Path
from typing import NamedTuple

import torch

TOLERANCE = 2e-5
"""Of losses and parameters, absolute: other meshes take sums in another order."""
Mesh = tuple[int, int, int]
ONE_RANK = (1, 1, 1)
"""All meshes train the same model. So a run on this one is the reference, unless the bits count."""


class Entry(NamedTuple):
    """A rank has its state, and begins to train at `step`."""

    pid: int
    generation: int
    rank: int
    mesh: Mesh
    step: int


def losses_of(out: Path) -> dict[int, float]:
    """By step, summed over all replicas of the last generation that made it. Without the steps in
    which a replica died before it had written its own."""
    found: dict[int, dict[int, dict[int, tuple[float, int]]]] = {}
    for path in out.glob("losses-*"):
        rank = int(path.name.split("-")[1])
        for line in path.read_text().splitlines():
            generation, step, loss, sizes = line.split()
            _, dp, tp = map(int, sizes.split(","))
            if rank % tp == 0:
                by = found.setdefault(int(step), {}).setdefault(int(generation), {})
                by[rank] = float.fromhex(loss), dp
    newest = {step: list(by[max(by)].values()) for step, by in sorted(found.items())}
    return {
        step: sum(loss for loss, _ in told)
        for step, told in newest.items()
        if len(told) == told[0][1]
    }


def entries_of(out: Path) -> list[Entry]:
    """Return the entries of all ranks into all generations, in the order of their writing."""
    path, found = out / "entries", []
    for line in path.read_text().split("\n")[:-1] if path.exists() else ():
        pid, generation, rank, sizes, step = line.split()
        pp, dp, tp = map(int, sizes.split(","))
        found.append(Entry(int(pid), int(generation), int(rank), (pp, dp, tp), int(step)))
    return found


def finals_of(out: Path) -> list[dict[str, torch.Tensor]]:
    """Return the parameters and the optimizer state of each rank of the last generation."""
    last = max(entries_of(out), key=lambda entry: entry.generation)
    return [torch.load(out / f"final-{rank}.pt") for rank in range(math.prod(last.mesh))]


def assert_all_struck(out: Path, faults: str) -> None:
    """Check that each fault of this value of $TOY has happened."""
    struck = {path.name for path in out.glob("struck-*")}
    assert struck == {f"struck-{word.replace(':', '-')}" for word in faults.split()}


def compare(out: Path, other: Path, *, exactly: bool = False, num_untold: int = 0) -> None:
    """num_untold: steps that may lack a replica's line: whoever is interrupted between the exchange
    of a step, which others then commit, and its own line does not write one."""
    mine, theirs = losses_of(out), losses_of(other)
    assert mine and mine.keys() <= theirs.keys() and len(theirs) - len(mine) <= num_untold
    tolerance = 0.0 if exactly else TOLERANCE
    for step in mine:
        assert abs(mine[step] - theirs[step]) <= tolerance, (step, mine[step], theirs[step])
    finals = finals_of(out)
    expected = {name: tensor for final in finals_of(other) for name, tensor in final.items()}
    assert expected and {name for final in finals for name in final} == expected.keys()
    for rank, final in enumerate(finals):
        for name, tensor in final.items():
            assert (tensor - expected[name]).abs().max() <= tolerance, (rank, name)
