"""What every run of pytest in this project has: the limit of a test, the seed, and the costs.

pyproject.toml loads this plugin, for tests/ as well as for multinode_tests/.
"""

from __future__ import annotations

import os
import signal
from collections import Counter
from collections.abc import Generator
from pathlib import Path
from typing import Any

import hypothesis
import pytest
import pytest_timeout

from tests.support import warm
from tests.support.clock import SAMPLE_S, Deadline
from tests.support.references import References
from tests.support.seeds import IS_FIXED, SEED

SLOW_TIMEOUT_S = 1800
"""The limit of a slow test. pyproject.toml has that of the others."""
COST = "processor_s"
"""The property of a test in the JUnit file that has its processor time."""

hypothesis.settings.register_profile(
    "resilient",
    derandomize=IS_FIXED,
    database=None,
    print_blob=True,
    deadline=None,
    suppress_health_check=[hypothesis.HealthCheck.too_slow],
)
hypothesis.settings.load_profile("resilient")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--costs",
        type=int,
        default=0,
        metavar="N",
        help="show the N tests and the N files that took the most processor time",
    )


def pytest_report_header() -> str:
    return "seed: fixed" if IS_FIXED else f"seed: RESILIENT_SEED={SEED}"


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.get_closest_marker("nightly"):
        item.add_marker("slow")
    if item.get_closest_marker("slow") and not item.get_closest_marker("timeout"):
        item.add_marker(pytest.mark.timeout(SLOW_TIMEOUT_S))


def pytest_timeout_set_timer(item: Any, settings: pytest_timeout.Settings) -> bool:
    """Measure the limit of a whole test on the clock of the tests, and not on the wall clock."""
    deadline = Deadline(settings.timeout)

    def on_alarm(*_: object) -> None:
        __tracebackhide__ = True
        if deadline.has_passed():
            cancel()
            pytest_timeout.timeout_sigalrm(item, settings)

    def cancel() -> None:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, signal.SIG_IGN)

    item.cancel_timeout = cancel
    signal.signal(signal.SIGALRM, on_alarm)
    signal.setitimer(signal.ITIMER_REAL, settings.timeout, SAMPLE_S)
    return True


@pytest.fixture(scope="session")
def references() -> References:
    """Return the cache of reference runs. It ends with the temporary directory of this run."""
    return References(Path(os.environ["TMPDIR"], "references"))


def _processor_s() -> float:
    """Return the processor time of this process, and of all that it has started and seen end."""
    return sum(os.times()[:4]) + warm.processor_s


_started_s = pytest.StashKey[float]()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> None:
    item.stash[_started_s] = _processor_s()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None, None, None]:
    try:
        return (yield)
    finally:
        item.user_properties.append((COST, round(_processor_s() - item.stash[_started_s], 2)))


def pytest_terminal_summary(terminalreporter: Any, config: pytest.Config) -> None:
    """Show the costs. The duration of a test says little while other tests run beside it."""
    if not (count := config.getoption("costs")):
        return
    tests: Counter[str] = Counter()
    files: Counter[str] = Counter()
    for reports in terminalreporter.stats.values():
        for report in reports:
            if getattr(report, "when", "") == "teardown":
                cost_s = dict(report.user_properties).get(COST, 0)
                tests[report.nodeid] += cost_s
                files[report.nodeid.partition("::")[0]] += cost_s
    for kind, costs in (("tests", tests), ("files", files)):
        terminalreporter.section(f"the {kind} with the most of {costs.total():.0f} processor s")
        for name, cost_s in costs.most_common(count):
            terminalreporter.line(f"{cost_s:7.1f} {name}")
