"""No copy to pinned memory crosses the border between two of its pieces."""

from math import prod
from unittest.mock import patch

import torch
from hypothesis import given
from hypothesis import strategies as st

from resilient.core.state.copies import pinning


@given(st.integers(0, 100), st.lists(st.integers(0, 20), max_size=3), st.sampled_from([1, 2, 8]))
def test_the_views_have_each_element_once_and_lie_in_one_piece_each(first, shape, item_bytes):
    offsets = (first + torch.arange(prod(shape)).view(shape)) * item_bytes
    with patch.object(pinning, "PIECE_BYTES", 64):
        indexes = pinning.within_pieces(first * item_bytes, shape, item_bytes)
        views = [offsets[index].flatten() for index in indexes]
    assert torch.equal(torch.cat(views), offsets.flatten())
    assert all(len((view // 64).unique()) <= 1 for view in views)
