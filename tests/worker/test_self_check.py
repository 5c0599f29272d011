"""What exact=True looks at before anybody relies on it."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from resilient.errors import ConfigError
from resilient.gradients.exact_checks import SelfCheck, check_arithmetic, deterministic_kernels
from resilient.gradients.reducers import Reducers
from tests.worker.ranks import run_ranks

CPU = torch.device("cpu")


class Counting(nn.Module):
    """Each call has another result: state that is neither parameter nor buffer."""

    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.Linear(4, 3)
        self.num_calls = 0

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.num_calls += 1
        return self.linear(x) * self.num_calls


class Once(nn.Linear):
    num_calls = 0

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.num_calls += 1
        if self.num_calls > 1:
            raise LookupError("only once")
        return super().forward(x)


def good() -> nn.Module:
    return nn.Sequential(
        nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.5), nn.Linear(8, 3), nn.BatchNorm1d(3)
    )


def first_step(module: nn.Module) -> tuple[SelfCheck, dict[str, torch.Tensor]]:
    """One part, forward and backward; the check, and the state behind them."""
    exchanges = Reducers(group=None, world_size=1, rank=0, exact=True)
    check = SelfCheck(exchanges.add(module), CPU)
    exchanges.begin_microbatches(1, 1)
    exchanges.microbatch(0, True, 5, 5, 0)
    module(torch.randn(5, 4)).square().sum().backward()
    exchanges.end_microbatches()
    grads = {f"{n}.grad": p.grad for n, p in module.named_parameters() if p.grad is not None}
    return check, {k: v.clone() for k, v in {**module.state_dict(), **grads}.items()}


def test_a_module_that_is_deterministic_passes_and_nothing_is_touched():
    module = good()
    check, before = first_step(module)
    assert check.run() == ""
    after = {**module.state_dict(), **{f"{n}.grad": p.grad for n, p in module.named_parameters()}}
    assert before.keys() == after.keys()
    for name, value in before.items():
        assert torch.equal(value, after[name]), name
    assert check.run() == ""  # once


def test_a_module_that_is_not_is_refused_by_name():
    check, _ = first_step(Counting())
    with pytest.raises(ConfigError, match="output 0 differs between two passes"):
        check.run()


class NoisyGradient(torch.autograd.Function):
    num_calls = 0

    @staticmethod
    def forward(ctx, x):
        return x.clone()

    @staticmethod
    def backward(ctx, grad):
        NoisyGradient.num_calls += 1
        return grad * (1 + NoisyGradient.num_calls)


def test_a_backward_that_is_not_is_refused_by_name():
    class Net(nn.Linear):
        def forward(self, x):
            return NoisyGradient.apply(super().forward(x))

    check, _ = first_step(Net(4, 3))
    with pytest.raises(ConfigError, match=r"the gradient of (weight|bias) differs"):
        check.run()


def test_a_module_that_cannot_be_called_by_itself_is_said_to_be_untried():
    check, _ = first_step(Once(4, 3))
    assert "was not checked" in check.run()


def arithmetic_of(rank: int, odd: int) -> str:
    torch.set_num_threads(2 if rank == odd else 1)
    said = ""
    try:
        check_arithmetic(torch.distributed.group.WORLD, rank, CPU)
    except ConfigError as error:
        said = str(error)
    torch.distributed.barrier()  # rank 0 may still send to a rank that would end now
    return said


def test_ranks_that_compute_otherwise_are_refused(tmp_path):
    assert run_ranks(tmp_path, 3, arithmetic_of, -1) == ["", "", ""]
    said = run_ranks(tmp_path, 3, arithmetic_of, 2)
    assert said[:2] == ["", ""]
    assert "rank 2 and rank 0 compute differently: torch.get_num_threads() is 2" in said[2]


def test_deterministic_kernels_are_asked_for_and_given_back():
    assert not torch.are_deterministic_algorithms_enabled()
    with deterministic_kernels():
        assert torch.are_deterministic_algorithms_enabled()
        assert torch.is_deterministic_algorithms_warn_only_enabled()
    assert not torch.are_deterministic_algorithms_enabled()
    torch.use_deterministic_algorithms(True)
    try:
        with deterministic_kernels():
            assert not torch.is_deterministic_algorithms_warn_only_enabled()
        assert torch.are_deterministic_algorithms_enabled()
    finally:
        torch.use_deterministic_algorithms(False)
