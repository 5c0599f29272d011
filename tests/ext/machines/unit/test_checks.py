"""What readings mean, from recorded ones; and how many of them it takes."""

import itertools
import json
from pathlib import Path

import msgspec
import pytest

from resilient_run.ext.machines.health.checks import Standing, is_fit, standings, unread, worst
from resilient_run.ext.machines.health.host_verdicts import Host, judge
from resilient_run.health.checks import Check, HealthVerdict

READINGS = json.loads(
    (Path(__file__).parents[1] / "components/health/data" / "host.json").read_text()
)


@pytest.mark.parametrize("case", READINGS, ids=[case["title"] for case in READINGS])
def test_recorded_readings_of_hosts(case: dict) -> None:
    before = msgspec.convert(case["before"], Host) if "before" in case else None
    checks = judge(msgspec.convert(case["now"], Host), before)
    found = {check.name: check.verdict.value for check in checks}
    assert len(found) == len(checks) > 0
    quiet = {"ok", "unknown"} if case["expect"] else {"ok"}
    for name, verdict in found.items():
        if name in case["expect"]:
            assert verdict == case["expect"][name], name
        else:
            assert verdict in quiet, name
    assert case["expect"].keys() <= found.keys()
    for check in checks:
        assert bool(check.reason) is (
            check.verdict not in (HealthVerdict.OK, HealthVerdict.UNKNOWN)
        ), check


def check(verdict: HealthVerdict) -> Check:
    return Check("own.x", "reading", verdict, "because")


def test_the_worst_counts() -> None:
    for first, second in itertools.combinations(HealthVerdict, 2):
        assert worst([check(second), check(first)]) is second
    assert worst([]) is HealthVerdict.OK
    assert is_fit([check(HealthVerdict.WARN)]) and not is_fit([check(HealthVerdict.EXCLUDE)])


def after(standing: Standing, *verdicts: HealthVerdict) -> Standing:
    for verdict in verdicts:
        standing = standing.after([check(verdict)])
    return standing


OK, BAD, UNKNOWN = HealthVerdict.OK, HealthVerdict.EXCLUDE, HealthVerdict.UNKNOWN


@pytest.mark.parametrize(
    ("verdicts", "expected"),
    [
        ((BAD,), False),  # may be a glitch
        ((BAD, BAD), True),
        ((BAD, OK, BAD), False),
        ((BAD, UNKNOWN, BAD), True),
        ((BAD, BAD, OK, OK), True),
        ((BAD, BAD, OK, OK, BAD, OK, OK), True),
        ((BAD, BAD, OK, HealthVerdict.WARN, OK), False),
        ((BAD, BAD, *(UNKNOWN,) * 9), True),  # nobody has seen that it is clean
        ((BAD, BAD, OK, UNKNOWN, OK), True),
        ((BAD, BAD, OK, UNKNOWN, OK, OK), False),
        ((UNKNOWN,) * 9, False),
        ((HealthVerdict.WARN,) * 9, False),
    ],
)
def test_how_many_readings_it_takes(verdicts: tuple[HealthVerdict, ...], expected: bool) -> None:
    standing = after(Standing(), *verdicts)
    assert standing.is_out is expected
    assert bool(standing.reason) is expected


def test_only_what_it_rests_on_has_to_be_known() -> None:
    """Some things are known nowhere: a virtual machine has no thermal sensors."""
    standing = after(Standing(), BAD, BAD)
    for _ in range(3):
        standing = standing.after([check(OK), Check("host.shm", "not known here", UNKNOWN)])
    assert not standing.is_out


def test_a_node_and_its_slots_stand_by_themselves() -> None:
    bad = [Check("gpu.ecc", "1 uncorrected", BAD, "reset it", slot) for slot in (0, 2)]
    found = standings({}, bad, num_bad=1)
    assert {place: one.is_out for place, one in found.items()} == {None: False, 0: True, 2: True}
    for _ in range(5):
        found = standings(found, [Check("gpu.answers", "not in time", UNKNOWN), *unread(bad)])
    assert found[0].is_out and found[2].is_out
    for _ in range(3):
        found = standings(found, bad[:1])  # the other device says nothing bad of itself any more
    assert found[0].is_out and not found[2].is_out and not found[None].is_out
