"""Small optimizers that keep their state in the ways in which those of other packages do."""

import enum
import random
from collections import OrderedDict, defaultdict

import torch
from torch import Tensor
from torch.optim import Optimizer

from resilient.core.torch_private.tensors import is_dtensor, local_tensor, with_local_tensor


class OwnFormat(Optimizer):
    """Has methods that would convert the state, so the job must not use them."""

    def __init__(self, params):
        super().__init__(params, {"lr": 0.02})

    def state_dict(self):
        saved = super().state_dict()
        for state in saved["state"].values():  # these are the dicts of the optimizer itself
            tensors = {key: value for key, value in state.items() if isinstance(value, Tensor)}
            state |= {key: value.double().cpu().mul_(2) for key, value in tensors.items()}
        return saved | {"count": getattr(self, "count", None)}

    def load_state_dict(self, state):
        raise AssertionError("load_state_dict() was called")

    def trained(self):
        return [p for group in self.param_groups for p in group["params"] if p.grad is not None]


class Rotating(OwnFormat):
    """Has tensors in a list, and the result of `qr` is in memory by columns."""

    @torch.no_grad()
    def step(self, closure=None):
        for param in self.trained():
            grad, state = param.grad.reshape(len(param), -1), self.state[param]
            factors = state.setdefault("factors", [torch.eye(len(param)), []])
            param.sub_((factors[0] @ grad).view_as(param), alpha=0.02)
            factors[0] = torch.linalg.qr(factors[0] + grad @ grad.T)[0]


class Bytes(Tensor):
    """Keeps its values as bytes with one scale."""

    @staticmethod
    def __new__(cls, codes, scale, largest):
        return Tensor._make_wrapper_subclass(cls, codes.shape, dtype=torch.float32)

    def __init__(self, codes, scale, largest):
        self.codes, self.scale, self.largest = codes, scale, largest

    def __tensor_flatten__(self):
        return ["codes", "scale"], [self.largest]

    @staticmethod
    def __tensor_unflatten__(inner, context, shape, strides):
        return Bytes(inner["codes"], inner["scale"], *context)

    @classmethod
    def __torch_dispatch__(cls, function, types, args=(), kwargs=None):
        raise AssertionError(f"{function} was called on the whole tensor")


class ByteMomentum(OwnFormat):
    """Has a subclass of Tensor as its state, which is inside a DTensor if the parameter is one."""

    @torch.no_grad()
    def step(self, closure=None):
        for param in self.trained():
            grad, state = local_tensor(param.grad), self.state[param]
            if not state:
                new = Bytes(torch.zeros_like(grad, dtype=torch.int8), torch.ones(1), 100)
                state["momentum"] = with_local_tensor(param, new) if is_dtensor(param) else new
            assert is_dtensor(state["momentum"]) == is_dtensor(param)
            kept = local_tensor(state["momentum"])
            momentum = 0.9 * kept.codes * kept.scale + grad
            kept.scale.copy_(momentum.abs().max() / kept.largest + 1e-12)
            kept.codes.copy_(momentum / kept.scale)
            local_tensor(param).sub_(momentum, alpha=0.02)


class Quantizer:
    def __init__(self, device):
        self.scale = torch.ones(1, device=device)
        self.format = torch.profiler.ProfilerActivity.CPU  # any enum of C++ in another package


class Float8(Tensor):
    """Has its bytes and an object with its scale in attributes, and does not list them."""

    @staticmethod
    def __new__(cls, like):
        return Tensor._make_wrapper_subclass(cls, like.shape, device=like.device)

    def __init__(self, like):
        self.codes, self.transposed = torch.zeros_like(like, dtype=torch.uint8), None
        self.quantizer = Quantizer(like.device)

    @classmethod
    def __torch_dispatch__(cls, function, types, args=(), kwargs=None):
        raise AssertionError(f"{function} was called on the whole tensor")


class ScaledAdam(OwnFormat):
    """Keeps its state as the `FusedAdam` of Transformer Engine does if it is aware of precision.

    The moments have 8 and 16 bits. The scales of the second one are in an attribute, by parameter.
    A weight has the upper half of the bits of its master weight, and the state has the remainder.
    Each group counts the steps. `state_dict()` returns new tensors with 32 bits.
    """

    def __init__(self, params):
        first, *others = params
        super().__init__([{"params": [first]}, {"params": others}])
        self._scales, self._overflow = {}, torch.zeros(1, dtype=torch.int)
        self.ranges = {torch.half: torch.full([1], 3e4), torch.uint8: torch.full([1], 400.0)}
        self.kernel = torch.lerp

    @torch.no_grad()
    def step(self, closure=None):
        # The count is a tensor for CUDA graphs, and otherwise a number.
        for group, zero in zip(self.param_groups, (torch.zeros(1).int(), 0), strict=True):
            group.setdefault("step", zero)
            group["step"] += 1
            for param in group["params"]:
                self._update(param, group["lr"] / (1 - 0.9 ** int(group["step"])))

    def _update(self, param, rate):
        grad, weight, state = local_tensor(param.grad), local_tensor(param), self.state[param]
        if not state:
            state |= {"first": Float8(grad), "second": torch.zeros_like(param, dtype=torch.half)}
            state["remainder"] = torch.zeros_like(param, dtype=torch.int16)
            self._scales[param] = {"second": grad.new_ones(1)}
            self.ranges |= {key: top.to(grad.device, copy=True) for key, top in self.ranges.items()}
        first, second = self.unscaled(param)
        first, second = self.kernel(first, grad, 0.1), self.kernel(second, grad.square(), 0.1)
        remainder = local_tensor(state["remainder"])
        master = (weight.view(torch.int) & ~0xFFFF | remainder.int() & 0xFFFF).view(torch.float)
        bits = (master - rate * first / (second.sqrt() + 1e-3)).view(torch.int)
        weight.view(torch.int).copy_(bits & ~0xFFFF), remainder.copy_(bits)
        moments = zip((first, second), self._kept(param), (torch.uint8, torch.half), strict=True)
        for moment, (kept, scale), dtype in moments:
            kept.copy_(moment / scale.copy_(moment.abs().max() / self.ranges[dtype] + 1e-20))

    def _kept(self, param):
        first, second = self.state[param]["first"], local_tensor(self.state[param]["second"])
        assert first.quantizer.format == torch.profiler.ProfilerActivity.CPU
        yield first.codes.view(torch.float8_e4m3fn), first.quantizer.scale
        yield second, self._scales[param]["second"]

    def unscaled(self, param):
        return [kept.float() * scale for kept, scale in self._kept(param)]

    def state_dict(self):
        moments = map(self.unscaled, self.state)
        return Optimizer.state_dict(self) | {"state": dict(enumerate(moments))}


class Slow(OwnFormat):
    """Drives another optimizer. It does not call torch's constructor, so it runs no hooks."""

    def __init__(self, params):
        self._optimizer_step_pre_hooks = OrderedDict()
        self._base = torch.optim.Adam(params, 0.02)
        self.param_groups, self.defaults = self._base.param_groups, self._base.defaults
        self.state, self.count = defaultdict(dict), 0

    def zero_grad(self, set_to_none=True):
        self._base.zero_grad(set_to_none)

    @torch.no_grad()
    def step(self, closure=None):
        self._base.step()
        self.count += 1
        for param in self.trained() if self.count % 2 == 0 else ():
            param.copy_(self.state[param].setdefault("slow", param.clone()).lerp_(param, 0.5))


class Side(enum.Enum):
    LEFT, RIGHT = 1, -1


class Projector:
    def __init__(self, like):
        self.side, self.sum = Side.LEFT, torch.zeros_like(like)

    def project(self, grad):
        self.side = Side(-self.side.value)
        return self.sum.add_(grad, alpha=0.1 * self.side.value) + grad


class Warmup:
    def __init__(self):
        self.inner = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], lr=1.0)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.inner, 0.9)

    def next(self):
        self.inner.step()
        self.scheduler.step()
        return self.inner.param_groups[0]["lr"]


class WithHelpers(OwnFormat):
    """Has objects in its state and in its attributes, generators, and values by `id`."""

    def __init__(self, params):
        super().__init__(params)
        self.warmup, self.random = Warmup(), random.Random(3)
        self.generator, self.is_first = torch.Generator().manual_seed(4), True
        self.history = self.same_history = []
        self.counts, self.transform = {}, torch.tanh
        self.param_groups[0]["side"] = Side.LEFT

    @torch.no_grad()
    def step(self, closure=None):
        self.history.append(self.random.random() + torch.rand(1, generator=self.generator).item())
        rate = 0.01 * self.warmup.next() * sum(self.same_history[-3:])
        for param in self.trained():
            if self.is_first:
                self.state[param]["projector"] = Projector(param)
            count = self.counts[id(param)] = self.counts.get(id(param), 0) + 1
            update = self.state[param]["projector"].project(param.grad)
            param.sub_(self.transform(update), alpha=rate / count)
        self.is_first = False


class Flat(OwnFormat):
    """Has flat buffers, from the set-up and from its first step. It uses them and their views."""

    def __init__(self, params):
        super().__init__(params)
        self.params = self.param_groups[0]["params"]
        self.sizes = [param.numel() for param in self.params]
        self.first, self.scratch = torch.zeros(sum(self.sizes)), torch.full((4,), torch.nan)
        self.first_views, self.second = self.first.split(self.sizes), None
        self.weights = [param.detach() for param in self.params]

    @torch.no_grad()
    def step(self, closure=None):
        if self.second is None:
            self.second = torch.ones_like(self.first)
            for param, view in zip(self.params, self.second.split(self.sizes), strict=True):
                self.state[param]["second"] = view.view_as(param)
        grads = torch.cat([param.grad.flatten() for param in self.params])
        self.first.lerp_(grads, 0.1), self.second.lerp_(grads.square(), 0.1)
        for param, weight, first in zip(self.params, self.weights, self.first_views, strict=True):
            weight -= 0.1 * first.view_as(param) / self.state[param]["second"].sqrt()


class Masters(OwnFormat):
    """Lets a private optimizer train copies of the parameters, which are in a list."""

    def __init__(self, params):
        super().__init__(params)
        self.masters = [param.detach().double() for param in self.param_groups[0]["params"]]
        self.inner = torch.optim.Adam(self.masters, 0.02)

    @torch.no_grad()
    def step(self, closure=None):
        for param, master in zip(self.trained(), self.masters, strict=True):
            master.grad = param.grad.double()
        self.inner.step()
        for param, master in zip(self.trained(), self.masters, strict=True):
            param.copy_(master)
