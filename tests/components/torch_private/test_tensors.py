"""What torch must do for resilient/core/torch_private/tensors.py."""

import sys
import warnings

import pytest
import torch
from torch import nn
from torch.distributed._composable import contract
from torch.jit._script import script  # public only before torch 2.16

from resilient.core.torch_private import tensors
from tests.support import commands


def test_each_write_raises_the_version() -> None:
    tensor = torch.zeros(4)
    view = tensor[1:]
    before = tensors.version_of(tensor)
    tensor.sum()
    assert tensors.version_of(tensor) == before
    view.add_(1)
    assert tensors.version_of(tensor) == before + 1
    tensor[0] = 2
    assert tensors.version_of(view) == before + 2


def test_dtensors(default_group: None) -> None:
    from torch.distributed.tensor import DTensor, Replicate, Shard, distribute_tensor
    from torch.distributed.tensor.placement_types import _StridedShard

    mesh = torch.distributed.init_device_mesh("cpu", (1,))
    plain = torch.arange(6.0)
    sharded = distribute_tensor(plain, mesh, [Shard(0)])
    assert not tensors.is_dtensor(plain) and tensors.is_dtensor(sharded)
    assert tensors.local_tensor(plain) is plain
    assert tensors.local_tensor(sharded) is tensors.local_tensor(sharded)
    new = tensors.with_local_tensor(sharded, plain)
    assert isinstance(new, DTensor) and new.placements == sharded.placements
    assert tensors.local_tensor(new) is plain
    assert tensors.split_factor_of(_StridedShard(0, split_factor=2)) == 2
    assert tensors.split_factor_of(Shard(0)) == 1
    assert tensors.split_factor_of(Replicate()) is None


def test_storage_uses_include_those_of_autograd() -> None:
    flat = torch.ones(4)
    before = tensors.num_storage_uses(flat)
    view = flat[2:]
    assert tensors.num_storage_uses(flat) == before + 1
    del view
    weight = torch.ones(4, requires_grad=True)
    product = flat[:] * weight  # the graph keeps the view for the backward pass
    assert tensors.num_storage_uses(flat) > before
    del product
    assert tensors.num_storage_uses(flat) == before


@pytest.mark.filterwarnings("ignore:.*torch.jit")
def test_paths_do_not_depend_on_wrappers() -> None:
    from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

    plain = nn.Sequential(nn.Sequential(nn.Linear(1, 1)), script(nn.Linear(1, 1)))
    layers = torch.compile(checkpoint_wrapper(plain[0]), backend="eager"), plain[1]
    wrapped = checkpoint_wrapper(nn.Sequential(*layers))
    assert dict(tensors.parameters_in(wrapped)).keys() == plain.state_dict().keys()
    setattr(wrapped, "1", nn.Linear(1, 1))  # a child of the wrapper needs another path
    found = tensors.submodules(wrapped, "net")
    assert found["net.0"] is plain[0] and found["net.0.0"] is plain[0][0]
    assert list(found.values()) == list(wrapped.modules())


def test_buffers() -> None:
    module = nn.Module()
    module.register_buffer("kept", torch.zeros(1))
    module.register_buffer("temporary", torch.zeros(1), persistent=False)
    buffers = tensors.module_buffers(module)
    buffers["kept"] = torch.ones(1)
    assert module.kept == 1
    assert [name for name in buffers if tensors.is_saved(module, name)] == list(module.state_dict())


def test_gradient_scalers() -> None:
    scaler = torch.amp.GradScaler("cpu", init_scale=8.0)
    assert tensors.scale_of(scaler) is None
    assert tensors.scaler_state(scaler) == scaler.state_dict()
    tensors.init_scale(scaler)
    scale = tensors.scale_of(scaler)
    assert scale is not None and scale == 8.0
    assert scaler.scale(torch.tensor(2.0)) == 16.0
    assert tensors.scale_of(scaler) is scale
    state = tensors.scaler_state(scaler)
    assert state == scaler.state_dict()
    other = torch.amp.GradScaler("cpu")
    other.load_state_dict(state)
    assert other.get_scale() == 8.0


def test_schedulers_ask_whether_the_optimizer_has_made_a_step() -> None:
    def step_scheduler(has_stepped: bool) -> None:
        optimizer = torch.optim.SGD([nn.Parameter(torch.zeros(1))], lr=0.1)
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
        if has_stepped:
            tensors.mark_as_stepped(optimizer)
        scheduler.step()

    with pytest.warns(UserWarning, match="before `optimizer.step"):
        step_scheduler(False)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        step_scheduler(True)


def test_the_backward_pass() -> None:
    seen: list[object] = []
    weight = torch.ones(1, requires_grad=True)

    def hook(param: torch.Tensor) -> None:
        seen.append((tensors.current_backward(), tensors.running_node() is not None))
        tensors.call_after_backward(lambda: seen.append(tensors.running_node()))

    weight.register_post_accumulate_grad_hook(hook)
    assert tensors.running_node() is None
    (2 * weight).sum().backward()
    (2 * weight).sum().backward()
    (first, is_inside), after, (second, _), _ = seen  # type: ignore[misc]
    assert is_inside and after is None
    assert first != second


@pytest.mark.slow
def test_deterministic_kernels_without_the_compiler() -> None:
    """`torch.use_deterministic_algorithms` would import it."""
    code = """
import sys, torch
from resilient.core.torch_private.tensors import deterministic_kernels
with deterministic_kernels():
    assert torch.are_deterministic_algorithms_enabled()
    assert torch.is_deterministic_algorithms_warn_only_enabled()
    assert not torch.utils.deterministic.fill_uninitialized_memory
assert not torch.are_deterministic_algorithms_enabled()
assert torch.utils.deterministic.fill_uninitialized_memory
assert "torch._inductor" not in sys.modules
"""
    commands.run([sys.executable, "-c", code], check=True, timeout_s=60)


def test_an_assertion_on_the_device() -> None:
    tensors.assert_on_device(torch.ones(1))
    with pytest.raises(RuntimeError):
        tensors.assert_on_device(torch.zeros(1))


def test_trees() -> None:
    tree = {"a": [1, (2, 3)], "b": torch.Size([4])}
    assert tensors.tree_leaves(tree["a"]) == [1, 2, 3]
    assert tensors.tree_map(lambda leaf: leaf, tree) == tree


def test_the_bookkeeping_of_the_composable_apis_is_derived() -> None:
    """`fully_shard` has the same decorator. A search of its objects would slow each `protect`."""
    module = nn.Identity()
    before = set(vars(module))
    contract()(lambda module: module)(module)
    assert set(tensors.derived_attributes(module)) == vars(module).keys() - before != set()
