"""The checksums of the ranks show which rank has a wrong state."""

import pytest

from resilient.ext.verify.corruption import MAX_SUSPECTS, find_mismatch, is_caused_by_script
from resilient.ext.verify.messages import Mismatch

UNDECIDED = Mismatch(5, "w", checksums=(7, 8))
MANY = MAX_SUSPECTS + 1


@pytest.mark.parametrize(
    ("checksums", "earlier", "expected"),
    [
        ((7, 7, 7), None, None),
        ((8, 7, 7), None, Mismatch(5, "", (0,))),
        ((7, 7, 8, 8), None, Mismatch(5, "", checksums=(7, 7, 8, 8))),
        ((7, 7), UNDECIDED, Mismatch(5, "w", (1,))),
        ((9, 9), UNDECIDED, None),
        ((7, 7), Mismatch(6, "w", checksums=(7, 8)), None),
        ((7,) * 2 * MANY + (8,) * MANY, None, Mismatch(5, "")),
    ],
    ids=["equal", "majority", "tie", "recomputed", "both wrong", "other step", "too many"],
)
def test_the_wrong_ranks_are_found(checksums, earlier, expected):
    assert find_mismatch(5, checksums, earlier, is_first=False) == expected


def test_a_majority_after_a_recovery_accuses_no_rank():
    assert find_mismatch(5, (8, 7, 7), None, is_first=True) == Mismatch(5, "")


def test_the_script_is_blamed_only_if_a_named_rank_is_wrong_again():
    named = Mismatch(5, "w", (0,))
    assert is_caused_by_script(named, named)
    assert not is_caused_by_script(UNDECIDED, UNDECIDED)
    for earlier in (None, UNDECIDED, Mismatch(4, "w", (0,)), Mismatch(5, "w", (1,))):
        assert not is_caused_by_script(named, earlier)
