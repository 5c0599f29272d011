"""Which formats a release reads, and the old forms that no stored checkpoint of the tests has."""

import zlib

import pytest

import resilient
from resilient import migration
from resilient.core.state.encoding import decode, encode
from resilient.core.state.small_state.record import record_of
from resilient.errors import UnsupportedFormat

RELEASES = {"0.1.0": (5, 6), "0.2.0": (10,), "0.3.0": (11,)}
"""The formats that each release has written. Only the entry of the coming release may change."""


def test_a_release_reads_all_earlier_formats_and_adds_at_most_one():
    earlier = {v for name, its in RELEASES.items() if name != resilient.__version__ for v in its}
    assert RELEASES[resilient.__version__] == (migration.FORMAT_VERSION,)
    assert migration.FORMAT_VERSION - max(earlier) in (0, 1)
    assert list(migration.VERSIONS) == sorted(earlier | {migration.FORMAT_VERSION})


@pytest.mark.parametrize("version", [4, 7, 8, 9])
def test_a_format_of_no_release_is_unsupported(version):
    with pytest.raises(UnsupportedFormat, match=f"version {version},"):
        migration.version_in(b'{"version": %d}' % version)


def record_of_6(rank: int, values: dict, earlier: dict, *, is_complete: bool, lost=()) -> bytes:
    generators = [b"python", b"", b"torch of %d" % rank, b""]
    changes = {key: [zlib.crc32(value)] for key, value in earlier.items()}
    late = [0, None, rank, 0, {}, [], [], {}, list(lost)]
    return encode([generators, values, [1, 2, 1], [], is_complete, changes, *late])


def test_a_rank_that_had_not_ended_its_step_takes_the_values_that_were_equal():
    before = {"count": b"1", "total": b"of 0", "dropped": b"x", ".torch": b"early"}
    after = {"count": b"2", "total": b"later", "constant": b"of 0", "on_device": b"y", "new": b"z"}
    other = record_of_6(0, after, before | {"new": b""}, is_complete=True)
    values = {"count": b"1", "total": b"of 1", "dropped": b"x", "constant": b"of 1"}
    own = record_of_6(1, values | {"on_device": b""}, {}, is_complete=False, lost=["on_device"])
    record = record_of(migration.record(own, 6, lambda: encode({"record": other})))
    expected = after | {"total": b"of 1", "constant": b"of 1"}
    assert (record.rank, record.values, record.differing) == (1, expected, {"total"})
    assert record.generators.torch == b"torch of 1"


def test_the_ranks_of_format_5_go_on_drawing_their_order_together():
    """A sampler without a generator of its own would otherwise give each rank another order."""
    loader = {"num_taken": 3, "global_batch_size": 4, "accumulate": 1}
    old = {"objects": {"loader": loader | {"sampler": encode([{}, None])}}, "record": b""}
    new = decode(migration.metadata(encode(old), 5))["objects"]["loader"]
    *_, was_moved = decode(new["sampler"])
    assert was_moved
