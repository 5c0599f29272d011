"""Parts for torchtitan's models that take the place of those whose kernels need real GPUs."""

import os
import signal
import time
from dataclasses import dataclass

import datasets
import torch
from torchtitan.components.data.sources import HuggingFaceStreamingSource
from torchtitan.models.common.attention.cp_attention import UlyssesInnerAttention
from torchtitan.models.common.linear import Linear
from torchtitan.models.common.moe.token_dispatcher import (
    AllToAllTokenDispatcher,
    DeepEPTokenDispatcher,
)
from torchtitan.quantization._fsdp_tensor import _ShardedFSDPTensor

from examples.titan_config import Paragraphs, PlainAttention


@dataclass
class Stream:
    """Builds torchtitan's source for a stream of `datasets`, without a download."""

    has_buffer: bool

    def build(self):
        texts = [{"text": row["text"][:20]} for row in Paragraphs().build()]
        stream = datasets.Dataset.from_list(texts).to_iterable_dataset()
        source = object.__new__(HuggingFaceStreamingSource)
        source._dataset = stream.shuffle(seed=1, buffer_size=50) if self.has_buffer else stream
        return source


class LongAttention(UlyssesInnerAttention, PlainAttention):
    """torchtitan's exchange for context parallelism around plain attention."""

    @dataclass(kw_only=True, slots=True)
    class Config(UlyssesInnerAttention.Config, PlainAttention.Config):
        pass


@dataclass(frozen=True)
class _Operands:
    values: torch.Tensor


class _RoundedWeight(_ShardedFSDPTensor):
    """A format of quantization on the base class of MXFP8 and NVFP4."""

    def _build_operands(self, logical_tensor, out=None):
        if out is None:
            return _Operands(logical_tensor.bfloat16())
        out.values.copy_(logical_tensor)
        return out


class _Unpack(torch.autograd.Function):
    @staticmethod
    def forward(context, weight):
        return weight.operands.values.to(weight.dtype)

    @staticmethod
    def backward(context, gradient):
        return gradient


class QuantizedLinear(Linear):
    @dataclass(kw_only=True, slots=True)
    class Config(Linear.Config):
        pass

    def __init__(self, config):
        super().__init__(config)
        self.weight = torch.nn.Parameter(_RoundedWeight(self.weight.data))

    def _linear(self, input, weight, bias):
        return torch.nn.functional.linear(input, _Unpack.apply(weight), bias)


class DeafDispatcher(AllToAllTokenDispatcher):
    """Has the configuration of DeepEP. Rank 1 dies once while rank 0 waits for it without NCCL."""

    @dataclass(kw_only=True, slots=True)
    class Config(DeepEPTokenDispatcher.Config):
        sign: str = ""  # this file shows that rank 0 waits, or has waited
        num_calls: int = 0

    def __init__(self, config):
        super().__init__(config)
        self._sign, self._num_calls = config.sign, config.num_calls

    def dispatch(self, *args, **kwargs):
        self._num_calls -= 1
        if self._sign and not self._num_calls and not os.path.exists(f"{self._sign}-over"):
            if torch.distributed.get_rank() == 0:
                open(self._sign, "a").close()  # a recovery hides other new files
                while True:
                    signal.pause()
            while not os.path.exists(self._sign):
                time.sleep(0.01)
            open(f"{self._sign}-over", "a").close()
            os.kill(os.getpid(), signal.SIGKILL)
        return super().dispatch(*args, **kwargs)
