"""Times in options have one grammar."""

import pytest

from resilient_run.core.durations import seconds_in

TIMES = {
    "90s": 90, "10m": 600, "2h": 7200, "1min": 60, "500ms": 0.5, "7d": 604_800, "1h30m": 5400,
    "1.5h": 5400, ".5s": 0.5, " 10 min ": 600, "30sec": 30, "0s": 0,
    "90": 90, "2.5": 2.5, "1e3": 1000, "0": 0, "600\r": 600, "10m\r\n": 600, "2 hours": 7200,
    "00:10:00": 600, "1:30:05": 5405,
}  # fmt: skip


def test_a_time_is_the_sum_of_its_terms() -> None:
    assert {text: seconds_in(text) for text in TIMES} == TIMES


@pytest.mark.parametrize(
    "text",
    ["", "m", "-5", "-5m", "10M", "1h30", "5 mins?", "1e3s", "inf", "nan", "infs", "1,5h", "10k",
     "10:00", "9" * 30 + "d"],
)  # fmt: skip
def test_anything_else_is_no_time(text: str) -> None:
    assert seconds_in(text) is None
