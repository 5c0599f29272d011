"""What readings of GPUs mean, from recorded ones; error codes; which device a rank has."""

import json
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from resilient_run.ext.machines.health.checks import is_fit
from resilient_run.ext.machines.health.gpu_verdicts import (
    Device,
    complete,
    judge,
    judge_count,
    since,
    slots_on,
    visible,
)
from resilient_run.ext.machines.health.xid import XIDS, xid
from resilient_run.health.checks import HealthVerdict

READINGS = json.loads(
    (Path(__file__).parents[1] / "components/health/data" / "gpu.json").read_text()
)


@pytest.mark.parametrize("case", READINGS, ids=[case["title"] for case in READINGS])
def test_recorded_readings_of_gpus(case: dict) -> None:
    before = msgspec.convert(case["before"], Device) if "before" in case else None
    checks = judge(since(msgspec.convert(case["now"], Device), before), slot=3)
    found = {check.name: check.verdict.value for check in checks}
    assert len(found) == len(checks) > 0 and all(check.slot == 3 for check in checks)
    assert case["expect"].items() <= found.items(), found
    assert {verdict for name, verdict in found.items() if name not in case["expect"]} <= {"ok"}
    for check in checks:
        assert bool(check.reason) is (check.verdict is not HealthVerdict.OK), check


def test_codes_say_what_they_lead_to() -> None:
    advices = {one.advice for one in XIDS.values()}
    assert advices == {"retry", "reset", "exclude"}
    for one in XIDS.values():
        assert (one.advice == "retry") is (one.verdict is HealthVerdict.WARN), one
    assert xid(79).advice == "exclude" and xid(31).advice == "retry" and xid(48).advice == "reset"
    assert xid(109).advice == "reset"
    assert xid(123456).verdict is HealthVerdict.WARN


def excluded(readings: list[Device]) -> list[bool]:
    """Whether each one is unfit, in its turn."""
    found, before = [], None
    for device in readings:
        before = since(device, before)
        found.append(not is_fit(judge(before)))
    return found


@pytest.mark.parametrize(
    ("readings", "expected"),
    [
        # A code is told once, an error counted once: they hold until a reset.
        ([{}, {"xids": (119,)}, {}, {}], [False, True, True, True]),
        (
            [{"ecc_uncorrected": 0}, {"ecc_uncorrected": 3}, {"ecc_uncorrected": 3}],
            [False, True, True],
        ),
        ([{"xids": (119,), "ecc_corrected": 2}, {"ecc_corrected": 0}], [True, False]),
        ([{"xids": (119,), "recovery": 1}, {"recovery": 1}, {"recovery": 0}], [True, True, False]),
        ([{"xids": (31,)}, {}], [False, False]),
        # A link that went down, until it is up.
        ([{"links": {"0": up}} for up in (True, False, False, True)], [False, True, True, False]),
        ([{"links": {"0": False, "1": True}}] * 2, [False, False]),
    ],
)
def test_what_a_device_does_not_recover_from_by_itself_stays(
    readings: list[dict], expected: list[bool]
) -> None:
    assert excluded([Device(0, "GPU-a", **fields) for fields in readings]) == expected


def test_a_device_that_is_gone_leaves_its_neighbours_their_ranks() -> None:
    devices = [Device(index, uuid) for index, uuid in enumerate("abc")]
    known = {device.uuid: device for device in devices}
    assert complete(devices, known) == complete(devices, {}) == devices
    found = complete([Device(0, "a"), Device(1, "c")], known)
    assert [(one.index, one.uuid, bool(one.error)) for one in found] == [
        (0, "a", False), (1, "b", True), (2, "c", False)
    ]  # fmt: skip
    lost = [Device(0, "a"), Device(1, "", error="GPU is lost"), Device(2, "c")]
    assert [(one.uuid, one.error) for one in complete(lost, known)] == [
        ("a", ""), ("b", "GPU is lost"), ("c", "")
    ]  # fmt: skip
    assert complete(lost, {}) == lost  # from the start: whose it is cannot be known


def test_slots_share_devices_as_workers_take_them() -> None:
    seen = ["GPU-a", "GPU-b"]
    assert slots_on(Device(0, "GPU-a"), seen) == [0]
    assert slots_on(Device(1, "GPU-b"), seen, 5) == [1, 3]
    assert slots_on(Device(1, "GPU-b"), [], 5) == []


@pytest.mark.parametrize(
    ("answering", "on_bus", "seen", "slots", "is_missing"),
    [
        (8, 8, 8, 8, False),
        (7, 8, 7, 8, True),
        (7, 8, 7, None, True),  # the doctor does not know how many are wanted
        (7, 8, 7, 4, False),  # nobody wants for it
        (1, 1, 1, 2, False),  # two ranks share one because they are meant to
        (8, 8, 2, 4, False),  # CUDA_VISIBLE_DEVICES
        (1, 0, 1, 1, False),  # a bus that does not show here
    ],
)
def test_a_device_that_is_missing(
    answering: int, on_bus: int, seen: int, slots: int | None, is_missing: bool
) -> None:
    assert (judge_count(answering, on_bus, seen, slots) is not None) is is_missing


UUIDS = ["GPU-aa11", "GPU-ab22", "GPU-cc33"]


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (None, UUIDS),
        ("", []),
        ("2,0", ["GPU-cc33", "GPU-aa11"]),
        (" 1 , 2", ["GPU-ab22", "GPU-cc33"]),
        ("GPU-ab", ["GPU-ab22"]),
        ("GPU-a,2", []),  # two begin so
        ("0,-1,2", ["GPU-aa11"]),
        ("0,7,2", ["GPU-aa11"]),
        ("0,x", ["GPU-aa11"]),
        ("0,0", []),
        ("0,GPU-aa", []),
        ("NoDevFiles", []),
        ("MIG-12/3", ["MIG-12/3"]),
        ("²", []),
    ],
)
def test_which_devices_are_visible(value: str | None, expected: list[str]) -> None:
    assert visible(value, UUIDS) == expected


@given(st.lists(st.integers(-2, 5), max_size=6))
def test_indices_up_to_the_first_that_names_nothing(indices: list[int]) -> None:
    taken = []
    for index in indices:
        if not 0 <= index < len(UUIDS):
            break
        taken.append(UUIDS[index])
    expected = taken if len(set(taken)) == len(taken) else []
    value = ",".join(map(str, indices))
    assert visible(value, UUIDS) == expected
