"""The text, the model and the step log, which the two training scripts of demo.py share."""

import json
import os
import signal
import time
from pathlib import Path
from pydoc_data.topics import topics

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn

VOCABULARY = 128  # ASCII
CONTEXT, WIDTH = 32, 64
NUM_SEQUENCES, BATCH_SIZE, NUM_EPOCHS = 5120, 16, 2


def read_text() -> Tensor:
    """Return Python's built-in help in rows of CONTEXT + 1 characters."""
    text = " ".join(" ".join(topics.values()).split()).encode("ascii", "ignore")
    return torch.tensor(list(text[: NUM_SEQUENCES * (CONTEXT + 1)])).view(NUM_SEQUENCES, -1)


class LanguageModel(nn.Module):
    """A transformer that predicts the next character. It draws no random numbers in training."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.embed, self.position = nn.Embedding(VOCABULARY, WIDTH), nn.Embedding(CONTEXT, WIDTH)
        self.block = nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, dropout=0, batch_first=True)
        self.head = nn.Linear(WIDTH, VOCABULARY)

    def forward(self, chars: Tensor) -> Tensor:
        length = chars.shape[1]
        mask = nn.Transformer.generate_square_subsequent_mask(length)
        x = self.embed(chars) + self.position.weight[:length]
        return self.head(self.block(x, mask, is_causal=True))


def loss_of(model: nn.Module, rows: Tensor) -> Tensor:
    return F.cross_entropy(model(rows[:, :-1]).flatten(0, 1), rows[:, 1:].flatten())


def record(step: int, loss: Tensor) -> None:
    """Log that this rank has reached the middle of a step. Kill it if demo.py has ordered that.

    The rank sends the signal itself, so that the kill hits the same point under both launchers.
    """
    rank = dist.get_rank()
    order = Path(f"kill-rank-{rank}-at-step-{step}")
    is_killed = order.exists()
    with open("steps.jsonl", "a") as log:
        log.write(json.dumps([step, rank, loss.item(), time.monotonic(), is_killed]) + "\n")
    if is_killed:
        order.unlink()
        os.kill(os.getpid(), signal.SIGKILL)
