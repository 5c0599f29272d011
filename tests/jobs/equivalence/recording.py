"""Writes down what a script does on one rank: its samples, its learning rates and its final state.

The original and the converted script share this code. The notes go to a file at once, so they do
not depend on what a recovery restores.
"""

from __future__ import annotations

import json
import os
import signal
from pathlib import Path
from typing import Any

import torch
from torch.distributed.tensor import DTensor
from torch.optim.optimizer import register_optimizer_step_pre_hook

from tests.jobs.equivalence.table import Row


class _Recording:
    """The notes of one call of a script.

    Args:
        dies_in: the rank that dies at the second batch of a step, and this step.
    """

    def __init__(self, job: Any, out: Path, dies_in: tuple[int, int] | None) -> None:
        self._job, self._out, self._dies_in = job, out, dies_in
        self._step_of_last_batch: int | None = None

    def note_samples(self, ids: list[int]) -> None:
        job, died = self._job, self._out / "died"
        is_second = self._step_of_last_batch == job.step
        if is_second and self._dies_in == (job.rank, job.step) and not died.exists():
            died.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        self._step_of_last_batch = job.step
        self.note("samples", ids)

    def note(self, kind: str, values: list[Any]) -> None:
        job = self._job
        with open(self._out / f"notes-{job.rank}.jsonl", "a") as file:
            file.write(json.dumps([job.generation, job.step, job.rank, kind, values]) + "\n")


_current: _Recording


def note_samples(ids: torch.Tensor) -> None:
    """Note that the model trains on the samples with these numbers."""
    _current.note_samples(ids.tolist())


def _note_rates(optimizer: torch.optim.Optimizer, *_: Any) -> None:
    _current.note("rates", [float(group["lr"]) for group in optimizer.param_groups])


def watch_optimizers() -> None:
    """Note the learning rates of each step of any optimizer in this process."""
    register_optimizer_step_pre_hook(_note_rates)


def record(row: Row, job: Any, out: Path, dies_in: tuple[int, int] | None = None) -> None:
    """Run the script of a row, and save the final state of the objects that it returns."""
    global _current
    _current = _Recording(job, out, dies_in)
    torch.manual_seed(0)
    torch.save(_state_of(row.script(job)), out / f"final-{job.rank}.pt")


def _state_of(value: Any) -> Any:
    """Return the state as containers of numbers and whole tensors. Collective."""
    if isinstance(value, torch.nn.Module):  # `state_dict()` would leave out some buffers
        return _state_of(dict([*value.named_parameters(), *value.named_buffers()]))
    if isinstance(value, torch.optim.Optimizer):
        groups = value.param_groups
        return {
            "rates": [group["lr"] for group in groups],
            "state": [_state_of(value.state.get(p, {})) for its in groups for p in its["params"]],
        }
    if isinstance(value, dict):
        return {name: _state_of(value[name]) for name in sorted(value)}
    if isinstance(value, DTensor):
        value = value.full_tensor()
    return value.detach().clone() if isinstance(value, torch.Tensor) else value
