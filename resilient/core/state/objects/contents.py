"""Reads the elements, and reads and writes the memory, of one object of a `Scope`."""

from collections import OrderedDict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from copy import copy
from typing import Any

import numpy
import torch
from torch import Tensor, nn

from resilient.core.state.objects.marks import (
    MAX_ITEMS,
    Mark,
    are_same,
    without_repeats,
)
from resilient.core.state.objects.paths import shown
from resilient.core.state.objects.plain import MAX_SMALL_BYTES
from resilient.core.state.objects.reach import Node
from resilient.core.state.objects.values import (
    is_generator,
    read_generator,
    write_generator,
)
from resilient.core.state.objects.walk import (
    elements_of,
    length_of,
)
from resilient.core.torch_private.tensors import is_dtensor
from resilient.errors import ConfigError

MAX_FIRST_BYTES = 16 << 20
"""The size of the small arrays whose first content is kept, so that a change can be undone."""

type Items = dict[Any, Any] | list[Any] | Mark


def dict_of(mapping: Any) -> dict[Any, Any]:
    """Return the items of any dict in their order."""
    return dict((OrderedDict if isinstance(mapping, OrderedDict) else dict).items(mapping))


def first_items_of(container: Any) -> Items:
    """Return a shallow copy of a container, or a mark if it is too long for this."""
    if length_of(container) > MAX_ITEMS:
        return Mark.of_holders([container])
    return dict_of(container) if isinstance(container, dict) else list(elements_of(container))


def has_other_items(container: Any, first: Items) -> bool:
    if isinstance(first, Mark):
        return first.has_changed()
    if isinstance(first, list):
        return not are_same(first, elements_of(container))
    now = dict_of(container)
    return not are_same([*first, *first.values()], [*now, *now.values()])


def group_of(node: Node) -> Node:
    """Return the outermost container or module around an array. Many small tensors must count as
    one large value, which does not go into the record of the rank."""
    while not is_generator(node.value) and (holder := node.holder) is not None:
        if holder.variables is holder.value and not isinstance(holder.value, nn.Module):
            break
        node = holder
    return node


def content_of(node: Node) -> Any:
    """Return the content of an array, a tensor or a generator, by reference."""
    if is_dtensor(array := node.value):
        name = shown(group_of(node).path)
        raise ConfigError(f'the loop changes the DTensors of "{name}": pass it to job.protect()')
    if isinstance(array, numpy.ndarray) and array.dtype.fields and not array.dtype.hasobject:
        return array.tobytes()
    if isinstance(array, (Tensor, numpy.ndarray)):
        return without_repeats(array.detach() if isinstance(array, Tensor) else array)
    return bytes(array) if isinstance(array, bytearray) else read_generator(array)[1]


def copies_of_small(nodes: Iterable[Node]) -> Iterator[tuple[Node, Any]]:
    num_bytes = 0
    for node in nodes:
        is_small = node.num_bytes <= min(MAX_SMALL_BYTES, MAX_FIRST_BYTES - num_bytes)
        if is_small and not isinstance(node.value, nn.Parameter) and not is_dtensor(node.value):
            num_bytes += node.num_bytes
            with suppress(NotImplementedError):  # `random.SystemRandom` has no state
                content = content_of(node)
                yield node, content.clone() if isinstance(content, Tensor) else copy(content)


def write_content(array: Any, content: Any) -> None:
    """Write a result of `content_of` into the object, unless the setup has made another kind."""
    if isinstance(array, Tensor) and isinstance(content, Tensor):
        with torch.inference_mode(array.is_inference()):
            target = without_repeats(array.detach())
            if (target.shape, target.dtype) == (content.shape, content.dtype):
                target.copy_(content)
            else:
                array.data = content.to(array.device, copy=True)
    elif isinstance(array, numpy.ndarray) and isinstance(content, numpy.ndarray):
        if (view := without_repeats(array)).shape == content.shape and view.flags.writeable:
            view[...] = content
    elif isinstance(array, numpy.ndarray) and isinstance(content, bytes):
        if len(content) == array.nbytes:
            array[...] = numpy.frombuffer(content, array.dtype).reshape(array.shape)
    elif isinstance(array, bytearray):
        array[:] = content
    elif not isinstance(array, (Tensor, numpy.ndarray)):
        write_generator(array, content)
