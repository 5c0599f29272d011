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
