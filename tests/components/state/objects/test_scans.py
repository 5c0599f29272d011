"""A scan reads only what a new process would not find in a file."""

import pytest
import torch

from resilient.core.state.objects.scans import ValueScan


@pytest.mark.parametrize("is_shared", [False, True])
def test_a_mapped_file_is_read_only_after_a_private_write(is_shared, tmp_path):
    (path := tmp_path / "data").write_bytes(bytes(1 << 20))
    data = torch.from_file(str(path), is_shared, 1 << 18)
    first = ValueScan(data, 1 << 30)
    assert first.checksum is not None and not first.num_bytes
    data[7] = 1
    assert (ValueScan(data, 1 << 30).checksum == first.checksum) == is_shared


def test_a_tensor_whose_views_have_its_own_class_is_read_once():
    class Wrapping(torch.Tensor):
        __torch_function__ = torch._C._disabled_torch_function_impl

        @staticmethod
        def __new__(cls, inner):
            return torch.Tensor._make_wrapper_subclass(cls, inner.shape)

        def __init__(self, inner):
            self.inner = inner

        def as_subclass(self, kind):  # as a FakeTensor does
            return Wrapping(self.inner)

        @classmethod
        def __torch_dispatch__(cls, function, types, args=(), kwargs=None):
            raise NotImplementedError

    tensor = Wrapping(torch.ones(3))
    first = ValueScan(tensor, 1 << 20).checksum
    tensor.inner[1] = 2
    assert first is not None and first != ValueScan(tensor, 1 << 20).checksum
