"""The watch shows each write to a tensor, by whatever means, and copies no large tensor."""

import ctypes
import sys

import pytest
import torch
from torch.utils.dlpack import from_dlpack, to_dlpack

from resilient.core.state.fingerprint import WIDTH, checksum
from resilient.core.state.watch import WriteWatch
from tests.components.state.passes import Passes

ROW = 2 * WIDTH  # elements of float32

FORMS = {
    "scalar": lambda: torch.rand(()),
    "below two rows": lambda: torch.rand(2 * ROW - 1),
    "two rows": lambda: torch.rand(2 * ROW),
    "many rows": lambda: torch.rand(70 * ROW + 5),
    "odd bytes": lambda: torch.rand(40 * ROW + 3) > 0.5,
    "bfloat16": lambda: torch.rand(301, 301, dtype=torch.bfloat16),
    "complex": lambda: torch.rand(100, 100, dtype=torch.complex64).conj(),
    "unaligned": lambda: torch.rand(9 * ROW)[1:],
    "transposed": lambda: torch.rand(300, 200).T,
    "channels last": lambda: torch.rand(32, 32, 3, 3).to(memory_format=torch.channels_last),
    "with gaps": lambda: torch.rand(200, 400)[:, ::2],
}


def num_lines_in(function, *arguments) -> int:
    """Return how many lines of Python a call runs."""
    events, before = [], sys.gettrace()

    def trace(frame, event, _):
        events.append(event)
        return trace

    sys.settrace(trace)
    try:
        function(*arguments)
    finally:
        sys.settrace(before)
    return events.count("line")


@pytest.fixture(autouse=True, params=["hash", "sums"])
def each_kind_of_checksum(request, monkeypatch):
    monkeypatch.setattr("resilient.core.state.watch._plans", {})
    if request.param == "sums":  # as on a device
        monkeypatch.setattr("resilient.core.state.watch.is_in_host_memory", lambda tensor: False)


@pytest.mark.parametrize("distance", [1, WIDTH, 3 * WIDTH, WIDTH**2])
def test_two_changes_do_not_cancel_each_other(distance):
    tensor, pair = torch.arange(2 * WIDTH**2 + 5, dtype=torch.float64), [7, 7 + distance]
    watch, first, old = WriteWatch({"x": tensor}), checksum(tensor), tensor[pair]
    for new in old.flip(0), -old:
        tensor[pair] = new
        assert watch.written({"x": tensor}) and checksum(tensor) != first


@pytest.mark.parametrize("form", FORMS)
def test_one_changed_element_is_found_anywhere_and_in_any_copy(form):
    tensor = FORMS[form]()
    watch, size = WriteWatch({"x": tensor, "empty": torch.empty(0, 3)}), tensor.numel()
    assert not watch.written({"x": tensor, "empty": torch.empty(0, 3)})
    assert not watch.written({"x": tensor.resolve_conj().contiguous().clone()})
    for position in {0, size // 3, size - 1}:
        index = tuple(map(int, torch.unravel_index(torch.tensor(position), tensor.shape or 1)))
        element = tensor.data[index[: tensor.ndim]]
        old = element.clone()
        element.copy_(old == 0)
        assert watch.written({"x": tensor}) == watch.written({"x": tensor.contiguous()}) == {"x"}
        element.copy_(old)
        assert not watch.written({"x": tensor})


def test_an_address_from_before_the_watch_hides_no_write():
    tensors = {name: torch.ones(100_000) for name in ("numpy", "dlpack", "address", "untouched")}
    array, view = tensors["numpy"].numpy(), from_dlpack(to_dlpack(tensors["dlpack"]))
    number = ctypes.c_float.from_address(tensors["address"].data_ptr() + 4 * 54_321)
    watch = WriteWatch(tensors)
    array[54_321] = view[54_321] = number.value = -1.0
    assert watch.written(tensors) == {"numpy", "dlpack", "address"}


def test_exchanges_signs_and_other_forms_are_found():
    tensor = torch.rand(256, 512, dtype=torch.float64)
    watch = WriteWatch({"x": tensor})
    forms = tensor.view(512, 256), tensor.view(torch.int64)
    for other in -tensor, tensor.roll(1, 0), tensor.flip(1), *forms:
        assert watch.written({"x": other}) == {"x"}
    assert watch.written({"unknown": tensor}) == {"unknown"}
    tensor.untyped_storage().resize_(0)
    assert watch.written({"x": tensor}) == {"x"}


@pytest.mark.parametrize("is_transposed", [False, True])
def test_a_dense_tensor_is_not_copied(is_transposed):
    tensor = torch.rand(1023, 1023)
    with Passes(tensor.nbytes) as passes:
        WriteWatch({"x": tensor.T if is_transposed else tensor})
    assert passes.num_allocated + passes.num_written < 0.01


def test_several_threads_find_the_same(monkeypatch):
    monkeypatch.setattr("resilient.core.state.watch._MIN_SHARED_BYTES", 0)
    tensors = {name: torch.rand(512, 512).T for name in "abc"} | {"small": torch.ones(1)}
    watch = WriteWatch(tensors)
    tensors["b"][5, 7] = 2
    assert watch.written(tensors, may_use_cores=True) == {"b"}


def test_a_plan_follows_new_memory_and_new_strides():
    tensors = {"x": (tensor := torch.rand(100, 100))}
    watch, old = WriteWatch(tensors), tensor.data
    for data, is_written in (old, False), (old + 1, True), (old.clone(), False), (old.T, True):
        tensor.data = data
        assert bool(watch.written(tensors)) == is_written
