"""Reads a field of the records of format 10 that makes sense only with the script's objects.

Such a record has the bytes of all tensors in the attributes of an object, if a write through
`.data` had changed one of them on the device.
"""

from collections.abc import Iterator
from contextlib import contextmanager

import torch

from resilient.core.state.encoding import decode
from resilient.core.state.fingerprint import hash_of
from resilient.core.state.objects.attributes import Attributes
from resilient.core.state.objects.values import load
from resilient.core.state.small_state.record import Values


@contextmanager
def repeating_writes(values: Values, objects: list[Attributes]) -> Iterator[Values]:
    """Yield the other fields, and write the changed tensors after the block has written these."""
    values = dict(values)
    found = [
        (load(data), one.first_tensors())
        for one in objects
        if (data := values.pop(f"{one.name}.(tensors on the device)", b""))
    ]
    yield values
    for saved, tensors in found:
        end = 0
        for path, size, first_hash in decode(saved["parts"]):
            data, end = saved["data"][end : end + size], end + size
            tensor = tensors.get(path)  # the rank may have another pipeline stage now
            if tensor is not None and 0 < size == tensor.nbytes and hash_of(data) != first_hash:
                flat = torch.frombuffer(bytearray(data), dtype=tensor.dtype)
                tensor.detach().copy_(flat.view(tensor.shape))
