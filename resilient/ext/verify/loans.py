"""The inputs of a step, which a rank lends to another device (`--verify-every`).

A *loan* has all that the loop has got from its protected loaders in one step: the batches, their
weights, and the states of the global and the protected generators at these moments. A rank records
it in one run of the step. In a later run, the loop of its *partner* gets these inputs in place of
its own ones. So the ranks exchange no message within a step, and any loader can take part.
"""

from collections.abc import Mapping
from typing import Any

import msgspec
from torch import Tensor

from resilient.core.state.encoding import (
    decode,
    encode,
    node_of_tensor,
    pack,
    tensor_of_node,
    unpack,
)
from resilient.core.state.objects.values import (
    Converter,
    dump,
    load,
    read_generator,
    write_generator,
)
from resilient.core.state.small_state.rng import Generators, RandomState
from resilient.core.state.snapshot import on_device
from resilient.errors import ConfigError

_MAX_SPAN = 4
"""A view that spans more than so many times its elements is sent as a dense tensor."""


class StepInput(msgspec.Struct, frozen=True, array_like=True):
    """The things that the loop has got at one moment.

    Attributes:
        loader: the name of the loader in `job.protect`.
        generators: see `read_generators`.
        numbers: the weights of a batch, or those of a backward pass.
        batch: b"" if a backward pass has begun.
    """

    loader: str
    generators: bytes
    numbers: tuple[float, ...]
    batch: bytes = b""


class OwnInputs:
    """Notes the inputs of a step, and changes none. It keeps one step's batches in host memory.

    Attributes:
        problem: why no other rank could use them, or "".
    """

    def __init__(self, generators: Mapping[str, Any]) -> None:
        self._generators = generators
        self.deliveries: list[StepInput] = []
        self.problem = ""
        self._converter = Converter()

    def deliver(self, loader: str, numbers: tuple[float, ...], *batch: Any) -> tuple[Any, ...]:
        """Return the numbers and the batch with which the loop goes on."""
        try:
            data = b"".join(_dump(self._converter.to_plain(value, "batch")) for value in batch)
        except ConfigError as error:
            what = str(error).partition(" cannot ")[0].partition(", which")[0]
            data, self.problem = b"", f"a batch of {loader} cannot be sent to another rank: {what}"
        self.deliveries.append(StepInput(loader, read_generators(self._generators), numbers, data))
        return numbers, *batch

    def take_back(self, loader: str) -> None:
        """Forget the batches of this loader, because the script has only looked at them."""
        self.deliveries = [delivery for delivery in self.deliveries if delivery.loader != loader]

    def problem_with(self, others: list[StepInput]) -> str:
        """Return why the loop of this rank could not use the inputs of another one, or ""."""
        if [other.loader for other in others] != [delivery.loader for delivery in self.deliveries]:
            return "the ranks have taken different numbers of batches in this step"
        return ""


class BorrowedInputs:
    """Gives the loop the inputs of another rank.

    Attributes:
        is_exact: the loop has asked for each of them once, and for nothing else.
    """

    def __init__(self, deliveries: list[StepInput], generators: Mapping[str, Any]) -> None:
        self._generators = generators
        self._deliveries, self._given = deliveries, list[str]()
        self._own = b""  # the states of the generators before the first delivery
        self._converter = Converter()

    @property
    def is_exact(self) -> bool:
        return self._given == [delivery.loader for delivery in self._deliveries]

    def deliver(self, loader: str, numbers: tuple[float, ...], *batch: Any) -> tuple[Any, ...]:
        """Return the numbers and the batch with which the loop goes on, and set the generators.

        Raises:
            ConfigError: the other batch has an object of a library that this one lacks.
        """
        of_loader = [delivery for delivery in self._deliveries if delivery.loader == loader]
        index = self._given.count(loader)
        self._given.append(loader)
        if index >= len(of_loader):
            return numbers, *batch
        other = of_loader[index]
        self._own = self._own or read_generators(self._generators)
        _write_generators(self._generators, other.generators)
        if not batch:
            return (other.numbers,)
        self._converter.to_plain(batch, "batch")  # it creates only the classes that it has seen
        return other.numbers, self._converter.from_plain(_load(other.batch), "batch")

    def take_back(self, loader: str) -> None:
        """Begin again with this loader, because the script has only looked at its batches."""
        self._given = [name for name in self._given if name != loader]
        if self._own and not self._given:
            _write_generators(self._generators, self._own)
            self._own = b""


def read_generators(protected: Mapping[str, Any]) -> bytes:
    """Return the states of the global generators, and of these ones by their paths."""
    states = {path: read_generator(generator)[1] for path, generator in protected.items()}
    return dump((tuple(RandomState().read()), states), "generators")


def _write_generators(protected: Mapping[str, Any], data: bytes) -> None:
    of_process, states = load(data)
    RandomState().write(Generators(*of_process))
    for path in protected.keys() & states.keys():
        write_generator(protected[path], states[path])


def _dump(plain: Any) -> bytes:
    """Return a batch as bytes. The strides are kept, because they can choose the kernel.

    Raises:
        ConfigError: it has a value that another rank could not get as it is.
    """
    tensors: list[Any] = []

    def put(path: str, tensor: Tensor) -> str:
        if type(tensor) is not Tensor:
            raise ConfigError(f"{path} is a {type(tensor).__name__}")
        span = sum(
            step * (size - 1) for size, step in zip(tensor.shape, tensor.stride(), strict=True)
        )
        is_compact = 0 not in tensor.stride() and span < _MAX_SPAN * tensor.numel()
        tensors.append(
            [node_of_tensor(tensor), [*tensor.stride()] * is_compact, tensor.requires_grad]
        )
        return str(len(tensors) - 1)

    return encode([pack(plain, "batch", put), tensors])


def _load(data: bytes) -> Any:
    node, tensors = decode(data)

    def get(key: str, kind: str) -> Tensor:
        content, strides, requires_grad = tensors[int(key)]
        tensor = on_device(tensor_of_node(content), kind)
        if strides and tuple(strides) != tensor.stride():
            tensor = tensor.new_empty_strided(tensor.shape, strides).copy_(tensor)
        return tensor.requires_grad_(requires_grad)

    return unpack(node, get)
