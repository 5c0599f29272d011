"""What exact=True looks at before anybody relies on it."""

import copy
import pickle
from collections.abc import Callable

import pytest
import torch
from torch import nn

from resilient.core.torch_private.tensors import deterministic_kernels
from resilient.errors import ConfigError
from resilient.ext.exact.checks import check_arithmetic
from tests.components.gradients.stepping import CPU, Stepper, in_microbatches
from tests.components.ranks import run_ranks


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


def backward_of_step(module: nn.Module) -> Callable[[], None]:
    """Run the first backward pass of a job. Return the call that precedes the optimizer step."""
    stepper = Stepper(0, 1, in_microbatches(5, 5, 1), module, exact=True)
    for _ in stepper.microbatches():
        module(torch.randn(5, 4)).square().sum().backward()
    return lambda: stepper.gradients.flush(torch.optim.SGD(module.parameters()))


def test_a_module_that_is_deterministic_passes_and_nothing_is_touched(capfd):
    module, calls = good(), []
    module.register_forward_hook(lambda *_: calls.append(None))

    def state() -> dict[str, torch.Tensor]:
        grads = {f"{name}.grad": param.grad for name, param in module.named_parameters()}
        return {name: value.clone() for name, value in (module.state_dict() | grads).items()}

    flush = backward_of_step(module)
    before = state()
    flush()
    flush()
    assert len(calls) == 3  # the check runs only once, with two passes
    torch.testing.assert_close(state(), before, rtol=0, atol=0)
    assert not capfd.readouterr().err


@pytest.mark.parametrize("clone", [copy.deepcopy, lambda its: pickle.loads(pickle.dumps(its))])
def test_a_copy_of_the_module_is_not_checked(clone):
    module = Counting()
    stepper = Stepper(0, 1, in_microbatches(5, 5, 1), module, exact=True)
    average = clone(module)
    for _ in stepper.microbatches():
        average(torch.randn(5, 4))
    stepper.gradients.settle()
    assert (module.num_calls, average.num_calls) == (0, 1)


def test_a_module_that_is_not_is_refused_by_name():
    flush = backward_of_step(Counting())
    with pytest.raises(ConfigError, match="output 0 differs"):
        flush()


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

    flush = backward_of_step(Net(4, 3))
    with pytest.raises(ConfigError, match=r"the gradient of (weight|bias) differs"):
        flush()


def test_a_module_that_cannot_be_called_by_itself_is_said_to_be_untried(capfd):
    backward_of_step(Once(4, 3))()
    assert "was not checked" in capfd.readouterr().err


def arithmetic_of(rank: int, odd: int) -> str:
    torch.set_num_threads(2 if rank == odd else 1)
    said = ""
    try:
        check_arithmetic(rank, CPU)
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
