"""The forms of older formats that no stored checkpoint of the tests has."""

import zlib

from resilient import migration
from resilient.core.state.encoding import encode
from resilient.core.state.small_state.record import record_of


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
