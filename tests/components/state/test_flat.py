"""The flat partitions of a framework."""

import torch

from resilient.core.state.manifest import FlatRange
from resilient.core.state.moving import flat
from tests.components.state.writing import part_of


def test_the_padding_before_between_and_after_the_ranges_is_cleared():
    part = part_of(1, {"partition": (partition := torch.ones(9))})
    part.manifest.ranges["partition"] = [
        FlatRange("bias", (8,), start=0, stop=3, offset=4),
        FlatRange("weight", (2, 3), start=4, stop=6, offset=1),
    ]
    flat.clear_padding(part)
    assert partition.tolist() == [0, 1, 1, 0, 1, 1, 1, 0, 0]
