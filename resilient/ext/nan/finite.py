"""Finds NaN and infinities in tensors, without a copy of a dense tensor."""

import math
from collections.abc import Mapping
from itertools import batched
from typing import Any

import torch
from torch import Tensor

from resilient.core.state.snapshot import ToHost
from resilient.core.torch_private.tensors import local_tensor, plain_storage, unobserved

FINITE, MINUS_INFINITE, INFINITE, NAN = range(4)
"""The *grade* of a tensor is that of its worst element. A mask has only negative infinities."""
_TENSORS_AT_ONCE = 256  # each needs a few more objects, which the heap would keep


class Scan:
    """A pass over tensors that finds their smallest and largest values. NaN spreads to both.

    A device reads its tensors in the order of its current stream, and only `grades` waits for it.
    The tensors on the CPU must not change before `read_host`. Another thread may call both methods.

    Args:
        values: by name. Those that are no tensors of floating-point numbers count as finite. So do
            quantised tensors and those with 8 bits, which torch cannot compare.
    """

    def __init__(self, values: Mapping[str, Any]) -> None:
        self._names = list(values)
        self._to_host = ToHost()
        self._extremes: list[tuple[list[str], Tensor]] = []
        by_device: dict[torch.device, dict[str, Tensor]] = {}
        with unobserved():
            for name, value in values.items():
                if (numbers := _numbers_in(value)) is not None:
                    by_device.setdefault(numbers.device, {})[name] = numbers
            self._on_host = by_device.pop(torch.device("cpu"), {})
            for tensors in by_device.values():
                found = _extremes_of(tensors)
                copy = torch.empty(found.shape, dtype=found.dtype, device="cpu", pin_memory=True)
                self._to_host.start([(copy, found)])
                self._extremes.append((list(tensors), copy))

    def read_host(self) -> None:
        """Read the tensors on the CPU, and release them."""
        sources, self._on_host = self._on_host, {}
        for names in batched(sources, _TENSORS_AT_ONCE, strict=False):
            with unobserved():
                self._extremes.append((list(names), _extremes_of({k: sources[k] for k in names})))

    def grades(self) -> dict[str, int]:
        """Return the grades of the tensors that are not finite, in the order of the tensors."""
        self.read_host()
        self._to_host.wait()
        found = {
            name: NAN if math.isnan(high) else INFINITE if high == math.inf else MINUS_INFINITE
            for names, extremes in self._extremes
            for name, (low, high) in zip(names, extremes.tolist(), strict=True)
            if not (math.isfinite(low) and math.isfinite(high))
        }
        return {name: found[name] for name in self._names if name in found}


def grade_of(*values: Any) -> int:
    """Return the worst grade in a `Scan` of these values. This waits for their devices."""
    grades = Scan({str(index): value for index, value in enumerate(values)}).grades()
    return max(grades.values(), default=FINITE)


def _numbers_in(value: Any) -> Tensor | None:
    """Return a view of the real numbers that this rank has of a value, or None if it has none."""
    tensor = local_tensor(value) if isinstance(value, Tensor) else None
    if isinstance(tensor, torch.nn.Parameter) and not torch.nn.parameter.is_lazy(tensor):
        tensor = tensor.detach()  # a subclass becomes an ordinary tensor, unless it wraps others
    if type(tensor) is Tensor and tensor.is_sparse:
        tensor = tensor.coalesce().values()
    if tensor is None or (storage := plain_storage(tensor)) is None or tensor.is_meta:
        return None
    if tensor.is_complex():
        tensor = torch.view_as_real(tensor.resolve_conj())
    has_numbers = tensor.is_floating_point() and tensor.element_size() > 1 and tensor.numel()
    return tensor.detach() if has_numbers and storage.nbytes() else None


def _extremes_of(tensors: Mapping[str, Tensor]) -> Tensor:
    """Return the minimum and the maximum of each tensor, with the shape (len(tensors), 2)."""
    # `aminmax` needs only one pass, but would copy a tensor with other strides.
    pairs = (t.aminmax() if t.is_contiguous() else (t.amin(), t.amax()) for t in tensors.values())
    return torch.stack([end for pair in pairs for end in pair]).view(-1, 2)
