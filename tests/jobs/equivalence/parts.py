"""The data, the model and the loop that the rows use, unless they are about one of these parts.

The numbers have 64 bits, so that another order of a sum changes very little.
"""

import sys
from types import SimpleNamespace
from typing import Any

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn import functional as F
from torch.nn.parallel import DistributedDataParallel as DDP

from tests.jobs.equivalence.recording import device, layout, note_samples

NUM_EPOCHS = 3
State = getattr(sys.modules.get("resilient"), "State", SimpleNamespace)
"""`resilient.State`. The original runs without the package."""


class Points(torch.utils.data.Dataset):
    """Samples of the form (number, input, label). With batches of 4, two ranks need 12 steps."""

    def __init__(self, length: int = 96) -> None:
        draw = torch.Generator().manual_seed(length)
        self.inputs = torch.randn(length, 6, generator=draw, dtype=torch.float64)

    def __len__(self) -> int:
        return len(self.inputs)

    def __getitem__(self, index: int) -> tuple[int, torch.Tensor, torch.Tensor]:
        return index, self.input_of(index), self.inputs[index, :3].argmax()

    def input_of(self, index: int) -> torch.Tensor:
        return self.inputs[index]


def net(*middle: nn.Module) -> nn.Sequential:
    """Return a classifier for `Points`. The layers `middle` get 8 features."""
    layers = nn.Linear(6, 8), nn.Tanh(), *middle, nn.Linear(8, 3)
    return nn.Sequential(*layers).to(device(), torch.float64)


def sharded(model: Any) -> Any:
    fully_shard(model[0])
    return fully_shard(model)


def parallel(model: nn.Sequential) -> Any:
    """Wrap a model as the layout says. A row with `also_in=("fsdp",)` must use this function."""
    return sharded(model) if layout() == "fsdp" else DDP(model)


def adam(model: nn.Module) -> torch.optim.AdamW:
    """Return an optimizer. Its moments show the scale of the gradients, which its steps hide."""
    return torch.optim.AdamW(model.parameters(), lr=0.01)


def loss_of(model: Any, batch: Any) -> torch.Tensor:
    ids, inputs, labels = batch
    note_samples(ids)
    return F.cross_entropy(model(inputs.to(device())), labels.to(device()))


def loss_of_list(model: Any, batches: list[Any]) -> torch.Tensor:
    """Return a loss that depends on all batches of `lookahead=`, and change them in place."""
    for _, inputs, _ in batches:
        inputs += 0.1 * batches[-1][1].mean()
    return loss_of(model, batches[0])


def update(optimizer: torch.optim.Optimizer) -> None:
    optimizer.step()
    optimizer.zero_grad()


def fit(
    job: Any,
    model: nn.Module,
    loader: Any = None,
    optimizer: Any = None,
    *,
    before_epoch: Any = lambda epoch: None,
    loss: Any = loss_of,
    **protected: Any,
) -> dict[str, Any]:
    """Run the usual loop. A protected `scheduler` steps after each batch."""
    loader = job.loader(Points(), 4) if loader is None else loader
    optimizer = optimizer or adam(model)
    job.protect(model=model, optimizer=optimizer, loader=loader, **protected)
    for epoch in job.epochs(NUM_EPOCHS):
        before_epoch(epoch)
        for batch in loader:
            loss(model, batch).backward()
            update(optimizer)
            if "scheduler" in protected:
                protected["scheduler"].step()
    return {"model": model, "optimizer": optimizer}
