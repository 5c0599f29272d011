"""The hooks and fixtures that tests/ and multinode_tests/ share. pyproject.toml loads them.

They start the warm server, limit each test, record its cost, and check that no test leaves a
process behind. If a descendant of pytest is still alive at the end, pytest fails. Each program that
a test starts also inherits a mark in its environment, which identifies orphaned processes.
"""

import fcntl
import gc
import json
import os
import shutil
import signal
import tempfile
import uuid
import zlib
from collections import Counter
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import hypothesis
import psutil
import pytest
import pytest_timeout

from tests.support import reach, warm
from tests.support.clock import SAMPLE_S, Deadline
from tests.support.references import References
from tests.support.seeds import IS_FIXED, SEED
from tests.support.waiting import wait_at_most
from tests.support.warm import WarmServer, start_server

MARK = "RESILIENT_TEST_SESSION"
LEFTOVER_WAIT_S = 10.0
SLOW_TIMEOUT_S = 1800
"""The limit of a slow test. pyproject.toml has that of the others, and of frameworks on CPUs."""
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
    parser.addoption(
        "--listed",
        action="store_true",
        help="run a slow test only if an argument is its whole id",
    )
    parser.addoption(
        "--reach",
        type=Path,
        metavar="DIR",
        help="add the cost of each test and the branches that it reaches to this directory",
    )


def pytest_report_header() -> str:
    return "seed: fixed" if IS_FIXED else f"seed: RESILIENT_SEED={SEED}"


@pytest.hookimpl(tryfirst=True)  # the plugin of Hypothesis reads its seed in the same hook
def pytest_configure(config: pytest.Config) -> None:
    if not IS_FIXED:
        config.option.hypothesis_seed = str(SEED)
    if config.getoption("device", "cpu") == "cpu":  # multinode_tests has no such option
        os.environ["CUDA_VISIBLE_DEVICES"] = ""
    else:
        _share_gpus_if_few()
    for name in [name for name in os.environ if name.startswith("SLURM_")]:
        del os.environ[name]  # the tests may run under srun, but their jobs are no steps of it
    os.environ.pop("RESILIENT_RDZV_SECRET", None)
    os.environ[MARK] = uuid.uuid4().hex
    # A background job of a shell ignores SIGINT, and its children would inherit this setting.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    # A test runs several processes on a few cores, so more threads would only slow it down.
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    if not hasattr(config, "workerinput"):  # the workers of pytest-xdist share this server
        tempfile.gettempdir()  # cache the original directory, so that pytest keeps using it
        # Killed jobs leave temporary files behind, so use a directory that is removed at the end.
        os.environ["TMPDIR"] = tempfile.mkdtemp(prefix="rt-")
        os.environ["HOME"] = str(_new_home(Path(os.environ["TMPDIR"], "home")))
    if directory := config.getoption("reach"):
        directory.mkdir(parents=True, exist_ok=True)
        os.environ[reach.VARIABLE] = f"{os.environ['TMPDIR']}/reach-{os.getpid()}"
        reach.watch_product()
        reach.record_in(os.environ[reach.VARIABLE])
    if not hasattr(config, "workerinput"):
        config.warm_server = start_server()  # type: ignore[attr-defined]


def _share_gpus_if_few() -> None:
    """Let the ranks use NCCL even if the machine has fewer GPUs than a usual test has ranks."""
    import torch

    if torch.cuda.device_count() < 4:
        os.environ.update(
            NCCL_MULTI_RANK_GPU_ENABLE="1", NCCL_SOCKET_IFNAME="lo", NCCL_IB_DISABLE="1"
        )
        os.environ["NCCL_MAX_CTAS"] = "2"  # the kernels of all ranks must fit the GPU together


def _new_home(home: Path) -> Path:
    """Make a home directory for the secret that jobs create. The tools that tests call still find
    their settings and their downloads."""
    home.mkdir()
    for name in (".cache", ".config", ".gitconfig", ".pip"):
        if (Path.home() / name).exists():
            (home / name).symlink_to(Path.home() / name)
    return home


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Turn the garbage collector off while a process of pytest imports all tests and torch.

    Afterwards it runs less often than usual, because many tests build large trees without cycles.
    """
    gc.disable()
    try:
        return (yield)
    finally:
        gc.set_threshold(20_000)
        gc.enable()


@contextmanager
def _taking_turns(name: str) -> Iterator[None]:
    """Let only one process of pytest at a time do the work with this name.

    In a new clone, the first process fills a cache on disk, and the others only read it.
    """
    with open(Path(os.environ["TMPDIR"], "turns"), "a") as file:
        fcntl.lockf(file, fcntl.LOCK_EX, 1, zlib.crc32(name.encode()))
        yield


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, object, object]:
    with _taking_turns(collector.nodeid):  # this compiles the file and its imports
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(
    config: pytest.Config, items: list[pytest.Item]
) -> Generator[None, object, object]:
    if config.getoption("listed"):
        listed = set(config.args)
        others = {its for its in items if its.get_closest_marker("slow")}
        others = {its for its in others if its.nodeid not in listed}
        config.hook.pytest_deselected(items=list(others))
        items[:] = [its for its in items if its not in others]
    with _taking_turns("constants"):  # Hypothesis parses all modules of the project for them
        result = yield
    if config.getoption("listed"):
        kept = {name for its in items for name in (its.nodeid, its.nodeid.partition("[")[0])}
        if idle := [its for its in config.args if "::" in its and its not in kept]:
            raise pytest.UsageError(
                f"these tests are listed, but slow or for another device: {idle}"
            )
    return result


@pytest.fixture(scope="module", autouse=True)
def frozen_heap() -> None:
    """Hide what earlier files have left from the garbage collector.

    Some tests thaw the heap. Each later collection would then search all modules of torch.
    """
    gc.collect()
    gc.freeze()


def pytest_unconfigure() -> None:
    gc.unfreeze()  # or Triton prints that its objects have leaked


@pytest.fixture(scope="session", name="warm")
def warm_server() -> Iterator[WarmServer]:
    server = WarmServer()
    yield server
    server.close()


@pytest.fixture(scope="session")
def references() -> References:
    """Return the cache of reference runs. It ends with the temporary directory of this run."""
    return References(Path(os.environ["TMPDIR"], "references"))


# ---------------------------------------------------------------- the limit of a test


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.get_closest_marker("nightly"):
        item.add_marker("slow")
    markers = {marker.name for marker in item.iter_markers()}
    is_framework_on_cpu = "frameworks" in markers and item.config.getoption("device", "") != "cuda"
    if "slow" in markers and "timeout" not in markers and not is_framework_on_cpu:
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


# ---------------------------------------------------------------- costs


def _processor_s() -> float:
    """Return the processor time of this process, and of all that it has started and seen end."""
    return sum(os.times()[:4]) + warm.processor_s


_started_s = pytest.StashKey[float]()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> None:
    item.stash[_started_s] = _processor_s()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None]:
    try:
        return (yield)
    finally:
        cost_s = round(_processor_s() - item.stash[_started_s], 2)
        item.user_properties.append((COST, cost_s))
        if directory := item.config.getoption("reach"):
            with open(
                item.config.invocation_params.dir / directory / f"{os.getpid()}", "a"
            ) as file:
                print(json.dumps([item.nodeid, cost_s, reach.take()]), file=file)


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


# ---------------------------------------------------------------- leftover processes


@pytest.hookimpl(trylast=True)  # pytest first tears down the fixtures of an interrupted test
def pytest_sessionfinish(session: pytest.Session) -> None:
    server = getattr(session.config, "warm_server", None)
    # Look for leftovers before the server ends, because its children die with it.
    server_pid = None if server is None else server.pid
    wait_at_most(LEFTOVER_WAIT_S, lambda: not _leftovers(server_pid))
    left = _leftovers(server_pid)
    if server is not None:
        server.kill()
        server.wait()
        shutil.rmtree(os.environ["TMPDIR"], ignore_errors=True)
    output = getattr(session.config, "workeroutput", None)
    if output is not None:  # this is a worker of pytest-xdist, and the controller reports for it
        output["left"] = left
        return
    left += getattr(session.config, "left_by_workers", [])
    if left:
        reporter = session.config.pluginmanager.get_plugin("terminalreporter")
        reporter.ensure_newline()
        for line in left:
            reporter.write_line(f"left behind by a test: {line}", red=True)
        session.exitstatus = pytest.ExitCode.TESTS_FAILED


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any) -> None:
    """Collect the leftover processes that a worker of pytest-xdist has found."""
    known = getattr(node.config, "left_by_workers", [])
    node.config.left_by_workers = [*known, *getattr(node, "workeroutput", {}).get("left", [])]


def _leftovers(server_pid: int | None) -> list[str]:
    """Return one line for each living process of this pytest run, except for the warm server."""
    mark, found = os.environ[MARK], []
    descendants = set(psutil.Process().children(recursive=True))
    for process in psutil.process_iter():
        try:
            if process.pid in (os.getpid(), server_pid) or process.status() == psutil.STATUS_ZOMBIE:
                continue
            if process not in descendants and process.environ().get(MARK) != mark:
                continue
            command = " ".join(process.cmdline())
            if "resource_tracker" in command and process.ppid() == os.getpid():
                continue  # this helper of multiprocessing exits together with this process
            found.append(f"pid {process.pid}: {command[:200]}")
        except psutil.Error:
            continue  # the process has ended, or belongs to another user
    return found
