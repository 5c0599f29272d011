"""Writes down what a script does on one rank: its samples, its learning rates and its final state.

The original and the converted script share this code. The notes go to a file at once, so they do
not depend on what a recovery restores.
"""

import json
import multiprocessing
import os
import signal
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor
from torch.nn.modules.module import register_module_forward_hook
from torch.optim.optimizer import register_optimizer_step_pre_hook

from tests.generated.inside import with_noise
from tests.jobs.equivalence.table import Row


class _Recording:
    """The notes of one call of a script.

    Args:
        faults: texts such as `kill:rank=1,step=5,at=second-batch` or `raise:rank=0,at=end`. Each
            one happens once, and leaves a file with its name in `out`.
    """

    def __init__(self, job: Any, out: Path, layout: str, faults: Sequence[str]) -> None:
        self._job, self._out, self._faults = job, out, faults
        self.layout, self.device = layout, job.device
        self._step_of_last_batch: int | None = None

    def cause_fault(self, place: str) -> None:
        for kind in ("kill", "raise"):
            fault = f"{kind}:rank={self._job.rank},{place}"
            if fault in self._faults and not (self._out / fault).exists():
                (self._out / fault).open("a").close()  # a recovery hides other new files
                if kind == "raise":
                    raise RuntimeError(f"the test has asked for {fault}")
                os.kill(os.getpid(), signal.SIGKILL)

    def note_samples(self, ids: list[int]) -> None:
        job = self._job
        if self._step_of_last_batch == job.step:
            self.cause_fault(f"step={job.step},at=second-batch")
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


def reached(*place: object) -> None:
    """Cause the fault `at=PLACE`, whose parts are joined by dots. Collective.

    All ranks get here first, so that no rank misses the end of a step.
    """
    dist.barrier()
    _current.cause_fault(f"at={'.'.join(map(str, place))}")


def layout() -> str:
    return _current.layout


def device() -> torch.device:
    return _current.device


def _note_rates(optimizer: torch.optim.Optimizer, *_: Any) -> None:
    _current.note("rates", [float(group["lr"]) for group in optimizer.param_groups])


def watch_optimizers() -> None:
    """Note the learning rates of each step of any optimizer in this process."""
    register_optimizer_step_pre_hook(_note_rates)


def _add_noise(module: torch.nn.Module, _: Any, output: Any) -> None:
    if isinstance(module, torch.nn.Linear | torch.nn.Embedding):
        with_noise(output)


def add_noise() -> None:
    """Let the gradients of all layers in this process differ in their last bits from run to run."""
    register_module_forward_hook(_add_noise)


def record(row: Row, job: Any, out: Path, layout: str, faults: Sequence[str] = ()) -> None:
    """Run the script of a row, and save the final state of the objects that it returns."""
    global _current
    _current = _Recording(job, out, layout, faults)
    # A fork server would import torch again in each job. So only some rows ask for one.
    multiprocessing.set_start_method("fork", force=True)
    multiprocessing.set_forkserver_preload(["__main__", row.script.__module__])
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
    return value.detach().to("cpu", copy=True) if isinstance(value, torch.Tensor) else value
