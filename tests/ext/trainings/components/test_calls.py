"""Two calls are told apart by their settings, and not by what differs in each process."""

import argparse
import dataclasses
import functools
import logging
import time

import numpy
import pytest
import torch

from resilient.ext.trainings.calls import Call


@dataclasses.dataclass(slots=True)
class Slotted:
    lr: float


class Settings:
    __module__ = "__main__"

    def __init__(self, lr):
        self.lr, self._cache = lr, object()


KINDS = {
    "number": lambda n: n / 10,
    "huge number": lambda n: 10**5000 + n,
    "numpy number": numpy.float32,
    "long string": lambda n: "x" * 5000 + str(n),
    "bytes": lambda n: bytes([n]),
    "set": lambda n: {"a", n},
    "range": range,
    "array": lambda n: numpy.arange(n, n + 5),
    "tensor": lambda n: torch.tensor(n, dtype=torch.bfloat16),
    "column": lambda n: torch.full((1, 4), n)[:, 0],
    "sparse tensor": lambda n: torch.eye(n).to_sparse(),
    "dtype": lambda n: (torch.float16, torch.float32)[n - 1],
    "class": lambda n: (torch.optim.SGD, torch.optim.Adam)[n - 1],
    "module": lambda n: (torch.nn.ReLU, torch.nn.GELU)[n - 1](),
    "partial": lambda n: functools.partial(torch.optim.SGD, lr=n),
    "namespace": lambda n: argparse.Namespace(layers=[{"width": n}]),
    "further key": lambda n: dict.fromkeys(range(n)),
    "slots": Slotted,
    "object": Settings,
    "class attribute": lambda n: type("Config", (), {"lr": n, "__module__": "__main__"})(),
}


def call_with(value):
    return Call.of("main", {"value": value})


@pytest.mark.parametrize("make", KINDS.values(), ids=KINDS)
def test_a_setting_is_compared(make):
    assert not call_with(make(1)).difference_from(call_with(make(1)))
    assert "value" in call_with(make(2)).difference_from(call_with(make(1)))


def test_a_long_argument_hides_no_other_one():
    one, other = (Call.of("main", {"fold": [*range(1200)], "cfg": {"lr": n}}) for n in (1, 2))
    assert one.difference_from(other) == "cfg['lr']"


def test_what_belongs_to_the_process_is_not_compared(monkeypatch):
    def call(world_size):
        monkeypatch.setenv("WORLD_SIZE", str(world_size))
        cycle = [torch.nn.Linear(2, 2), logging.getLogger(str(world_size)), lambda: None]
        cycle.append(cycle)
        return call_with({"world_size": world_size, "began": time.time() - world_size, "": cycle})

    assert not call(2).difference_from(call(3))
