"""Says how far each kind of fault would set a running job back, given its copies of the state."""

from __future__ import annotations

from collections.abc import Mapping

from resilient_run.report.text import counted

_ONE_RANK, _ALL_RANKS = "a rank dies", "all ranks die"
_SURVIVORS = {
    _ONE_RANK: ("memory", "disk", "bucket"),
    _ALL_RANKS: ("memory", "disk", "bucket"),
    "a node is lost": ("peer", "disk", "bucket"),
    "all nodes are lost": ("disk", "bucket"),
    "the disk is lost, too": ("bucket",),
}
"""The places whose copies survive each fault. The place that is fastest to read comes first."""


def setbacks(
    step: int, copies: Mapping[str, int | None], world_size: int, num_shards: int
) -> dict[str, str]:
    """Return a text for each kind of fault, which says how many steps would be lost.

    Args:
        step: the number of committed steps.
        copies: the newest step in each place, or None if the place has no copy.
        num_shards: the number of different parts of the state; 0 if it is not known yet.
    """
    texts = {}
    for fault, places in _SURVIVORS.items():
        if fault == _ONE_RANK and (world_size == 1 or not num_shards):
            continue
        if fault == _ONE_RANK and num_shards < world_size and world_size % num_shards == 0:
            texts[fault] = "no step is lost"  # each part has a replica
            continue
        # An arena has only the newest step. A rank may have committed one since it was read.
        if fault in (_ONE_RANK, _ALL_RANKS) and (copies.get("arena") or -2) >= step - 1:
            texts[fault] = "no step is lost, except during the optimizer step"
            continue
        if "peer" in places and "peer" not in copies:
            continue
        left = {place: held for place in places if (held := copies.get(place)) is not None}
        if not left:
            texts[fault] = "all steps are lost"
            break  # the same holds for the worse faults
        place = max(left, key=left.__getitem__)
        texts[fault] = f"{counted(max(step - left[place], 0), 'step')} back ({place})"
    return texts
