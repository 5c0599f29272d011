"""What runs of mesh_toy.py left, compared with each other."""

from __future__ import annotations

from pathlib import Path

import torch

TOLERANCE = 2e-5
"""Of losses and parameters, absolute: other meshes take sums in another order."""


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


def final_of(out: Path) -> dict[str, torch.Tensor]:
    """Parameters and optimizer state of all stages."""
    found: dict[str, torch.Tensor] = {}
    for path in sorted(out.glob("final-*.pt")):
        found.update(torch.load(path))
    return found


def compare(out: Path, other: Path, *, exactly: bool = False, num_untold: int = 0) -> None:
    """num_untold: steps that may lack a replica's line: whoever is interrupted between the exchange
    of a step, which others then commit, and its own line does not write one."""
    mine, theirs = losses_of(out), losses_of(other)
    assert mine.keys() <= theirs.keys() and len(theirs) - len(mine) <= num_untold
    tolerance = 0.0 if exactly else TOLERANCE
    for step in mine:
        assert abs(mine[step] - theirs[step]) <= tolerance, (step, mine[step], theirs[step])
    mine_final, their_final = final_of(out), final_of(other)
    assert mine_final.keys() == their_final.keys() and mine_final
    for name, tensor in mine_final.items():
        assert (tensor - their_final[name]).abs().max() <= tolerance, name
