"""Checks the requirements of `exact=True`: every computation must give the same bits each time.

There are three measures:

* Torch uses its deterministic kernels, see `torch_private.tensors.deterministic_kernels`.
* The ranks check that they use the same kernels. These depend on the version of torch and on the
  device, for example.
* After the first batch of the job, the forward and backward pass of each module run twice more,
  with the same inputs and random numbers. The results must have the same bits.
"""

import json
from typing import Any

import torch

from resilient.core.state.gather import broadcast
from resilient.core.state.small_state.rng import set_seed
from resilient.core.state.snapshot import same_bits
from resilient.core.torch_private.tensors import tree_leaves, tree_map
from resilient.errors import ConfigError
from resilient.ext.exact.averaging import DeterministicReducer
from resilient.ext.exact.buckets import Buffers

_SEED = 0x5E1F_C8EC


def arithmetic(device: torch.device) -> dict[str, str]:
    """Return the versions and settings that determine the kernels of this process, by name."""
    found = {
        "torch": torch.__version__,
        "instruction set of the CPU": torch.backends.cpu.get_cpu_capability(),
        "torch.get_num_threads()": str(torch.get_num_threads()),
        "torch.get_float32_matmul_precision()": torch.get_float32_matmul_precision(),
    }
    if device.type == "cuda":
        found["device"] = torch.cuda.get_device_name(device)
        found["cuDNN"] = str(torch.backends.cudnn.version())
    return found


def check_arithmetic(rank: int, device: torch.device) -> None:
    """Check that this rank uses the same kernels as rank 0. All ranks must call this together.

    Raises:
        ConfigError: a version or a setting differs.
    """
    mine = arithmetic(device)
    of_rank_0 = json.loads(broadcast(json.dumps(mine).encode(), 0, None))
    for name, value in mine.items():
        if of_rank_0.get(name) != value:
            raise ConfigError(
                f"exact=True: rank {rank} and rank 0 compute differently: {name} is {value} on "
                f"rank {rank} and {of_rank_0.get(name)} on rank 0. Make them equal, or remove "
                "exact=True"
            )


class SelfCheck:
    """Repeats the first forward and backward pass of one module, and compares the results.

    Args:
        exchange: the gradient exchange of the module.
    """

    _exchange: DeterministicReducer | None = None  # None: the check is over, or this is a copy
    _call: tuple[Any, Any, Any] | None = None

    def __init__(self, exchange: DeterministicReducer, device: torch.device) -> None:
        self._exchange, self._device = exchange, device
        self._handle = exchange.module.register_forward_pre_hook(
            self._remember_call, with_kwargs=True
        )

    def __getstate__(self) -> None:
        """Make a copy that does nothing. A copy of the module, such as an average, also has a copy
        of the hook, and with it of this object."""

    def _remember_call(self, module: Any, args: Any, kwargs: Any) -> None:
        """Copy the inputs of the first forward pass."""
        if self._exchange is None or self._call is not None:
            return
        if module.training and torch.is_grad_enabled():
            kind = self._device.type
            cast = (kind, torch.get_autocast_dtype(kind), torch.is_autocast_enabled(kind))
            args, kwargs = tree_map(_copy, (args, kwargs))
            self._call = (args, kwargs, cast)

    def run(self) -> str:
        """Run the check. Call this once, after the microbatches of the first step.

        Returns:
            A message for the user if the check is not possible; otherwise "".

        Raises:
            ConfigError: the results differ.
        """
        exchange, call = self._exchange, self._call
        self.close()
        if exchange is None or call is None:
            return ""
        buffers = Buffers(exchange.module)
        buffers.keep_start()
        try:
            first, second = (self._run_once(exchange, buffers, *call) for _ in range(2))
        except Exception as error:
            return (
                "exact=True: it was not checked whether the module is deterministic, because it "
                f"cannot be called separately: {type(error).__name__}: {error}"
            )
        finally:
            buffers.go_to_start()
        for name, value in first.items():
            if not _same_bits(value, second[name]):
                raise ConfigError(
                    f"exact=True cannot be kept: {name} differs between two passes over the same "
                    "inputs. Something in the module is not deterministic (a kernel, or state that "
                    "is neither parameter nor buffer). Correct the module, or remove exact=True"
                )
        return ""

    def close(self) -> None:
        """Remove the hook, and release the inputs."""
        self._handle.remove()
        self._exchange = self._call = None

    def _run_once(
        self, exchange: DeterministicReducer, buffers: Buffers, args: Any, kwargs: Any, cast: Any
    ) -> dict[str, torch.Tensor | None]:
        """Return the outputs and gradients of one forward and backward pass, by name."""
        buffers.go_to_start()
        set_seed(_SEED)
        args, kwargs = tree_map(_copy, (args, kwargs))
        with torch.enable_grad(), torch.autocast(*cast):
            answer = exchange.module(*args, **kwargs)
        outputs = [
            leaf
            for leaf in tree_leaves(answer)
            if isinstance(leaf, torch.Tensor) and leaf.requires_grad
        ]
        found: dict[str, torch.Tensor | None] = {}
        found |= {f"output {i}": output.detach() for i, output in enumerate(outputs)}
        if outputs:
            # With the same weight for all elements, normalised outputs would have a constant sum,
            # and all gradients would be zero.
            output_grads = [
                torch.linspace(-1, 1, output.numel(), device=output.device)
                .to(output.dtype)
                .view(output.shape)
                for output in outputs
            ]
            names, params = zip(*exchange.named_params(), strict=True)
            grads = torch.autograd.grad(outputs, params, output_grads, allow_unused=True)
            found |= {f"the gradient of {n}": g for n, g in zip(names, grads, strict=True)}
        return found


def _copy(value: Any) -> Any:
    if not isinstance(value, torch.Tensor):
        return value
    return value.detach().clone().requires_grad_(value.requires_grad)


def _same_bits(a: torch.Tensor | None, b: torch.Tensor | None) -> bool:
    return a is b if a is None or b is None else same_bits(a, b)
