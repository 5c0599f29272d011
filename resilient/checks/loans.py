"""The inputs of a step, which a rank lends to another device (`--verify-every`).

A *loan* has all that the loop has got from its protected loaders in one step: the batches, their
weights, and the states of the global generators at these moments. A rank records it in one run of
the step. In a later run, the loop of its *partner* gets these inputs in place of its own ones.
So the ranks exchange no message within a step, and any loader can take part.
"""

from __future__ import annotations

from typing import Any

import msgspec
from torch import Tensor

from resilient.errors import ConfigError
from resilient.state.encoding import (
    decode,
    encode,
    node_of_tensor,
    pack,
    tensor_of_node,
    unpack,
)
from resilient.state.objects.values import Converter
from resilient.state.small_state.rng import Generators, RandomState
from resilient.state.snapshot import on_device


class Delivery(msgspec.Struct, frozen=True, array_like=True):
    """The things that the loop has got at one moment.

    Attributes:
        loader: the name of the loader in `job.protect`.
        numbers: the weights of a batch, or those of a backward pass.
        batch: b"" if a backward pass has begun.
    """

    loader: str
    generators: Generators
    numbers: tuple[float, ...]
    batch: bytes = b""


class Recording:
    """Notes the inputs of a step, and changes none. It keeps one step's batches in host memory.

    Attributes:
        problem: why no other rank could use them, or "".
    """

    def __init__(self) -> None:
        self.deliveries: list[Delivery] = []
        self.problem = ""
        self._converter = Converter()

    def deliver(self, loader: str, numbers: tuple[float, ...], *batch: Any) -> tuple[Any, ...]:
        """Return the numbers and the batch with which the loop goes on."""
        try:
            data = b"".join(_dump(self._converter.to_plain(its, "batch")) for its in batch)
        except ConfigError as error:
            what = str(error).partition(" cannot ")[0].partition(", which")[0]
            data, self.problem = b"", f"a batch of {loader} cannot be sent to another rank: {what}"
        self.deliveries.append(Delivery(loader, RandomState().read(), numbers, data))
        return numbers, *batch

    def take_back(self, loader: str) -> None:
        """Forget the batches of this loader, because the script has only looked at them."""
        self.deliveries = [its for its in self.deliveries if its.loader != loader]

    def problem_with(self, others: list[Delivery]) -> str:
        """Return why the loop of this rank could not use the inputs of another one, or ""."""
        if [its.loader for its in others] != [its.loader for its in self.deliveries]:
            return "the ranks have taken different numbers of batches in this step"
        return ""


class Replay:
    """Gives the loop the inputs of another rank.

    Attributes:
        is_exact: the loop has asked for each of them once, and for nothing else.
    """

    def __init__(self, deliveries: list[Delivery]) -> None:
        self._deliveries, self._given = deliveries, list[str]()
        self._own: Generators | None = None
        self._converter = Converter()

    @property
    def is_exact(self) -> bool:
        return self._given == [its.loader for its in self._deliveries]

    def deliver(self, loader: str, numbers: tuple[float, ...], *batch: Any) -> tuple[Any, ...]:
        """Return the numbers and the batch with which the loop goes on, and set the generators.

        Raises:
            ConfigError: the other batch has an object of a library that this one lacks.
        """
        of_loader = [its for its in self._deliveries if its.loader == loader]
        index = self._given.count(loader)
        self._given.append(loader)
        if index >= len(of_loader):
            return numbers, *batch
        other, generators = of_loader[index], RandomState()
        self._own = self._own or generators.read()
        generators.write(other.generators)
        if not batch:
            return (other.numbers,)
        self._converter.to_plain(batch, "batch")  # it creates only the classes that it has seen
        return other.numbers, self._converter.from_plain(_load(other.batch), "batch")

    def take_back(self, loader: str) -> None:
        """Begin again with this loader, because the script has only looked at its batches."""
        self._given = [its for its in self._given if its != loader]
        if self._own is not None and not self._given:
            RandomState().write(self._own)
            self._own = None


def _dump(plain: Any) -> bytes:
    """Return a batch as bytes. The strides are kept, because they can choose the kernel."""
    tensors: list[Any] = []

    def put(_: str, tensor: Tensor) -> str:
        strides = () if 0 in tensor.stride() else tensor.stride()
        tensors.append([node_of_tensor(tensor), [*strides]])
        return str(len(tensors) - 1)

    return encode([pack(plain, "batch", put), tensors])


def _load(data: bytes) -> Any:
    node, tensors = decode(data)

    def get(key: str, kind: str) -> Tensor:
        content, strides = tensors[int(key)]
        tensor = on_device(tensor_of_node(content), kind)
        if not strides or tuple(strides) == tensor.stride():
            return tensor
        return tensor.new_empty_strided(tensor.shape, strides).copy_(tensor)

    return unpack(node, get)
