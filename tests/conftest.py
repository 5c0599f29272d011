"""Chooses the device, and the order of the tests. support/plugin.py has the other hooks."""

import os
import sys
import tempfile
import zlib
from collections.abc import Iterator
from contextlib import closing
from multiprocessing import process
from pathlib import Path

import pytest

from resilient import notices
from resilient_run.core.zygote import scratch
from tests.ext.storage.components.s3_server import S3Bucket, S3Server
from tests.gpu import IS_EMULATED, emulator
from tests.gpu.report import Report
from tests.support.warm_server import prepare_to_fork


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--device",
        choices=("cpu", "cuda"),
        default="cpu",
        help="where the jobs train. With cuda, only tests with the marker gpu or any_device run",
    )
    parser.addoption(
        "--gpu-report",
        type=Path,
        metavar="FILE",
        help="write the versions, the GPUs, the outcome of each test and its figures to this file",
    )


def pytest_report_header(config: pytest.Config) -> str:
    device = config.getoption("device")
    return f"device: {device}" + (" (the GPUs are EMULATED)" * (device == "cuda" and IS_EMULATED))


def pytest_configure(config: pytest.Config) -> None:
    if (path := config.getoption("gpu_report")) and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Report(path))


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    device = config.getoption("device")
    config.hook.pytest_deselected(items=[item for item in items if not _runs_on(device, item)])
    items[:] = sorted((item for item in items if _runs_on(device, item)), key=_order)


def _runs_on(device: str, item: pytest.Item) -> bool:
    markers = {marker.name for marker in item.iter_markers()}
    if device == "cpu":
        return "gpu" not in markers
    return "cpu_only" not in markers and bool(markers & {"gpu", "any_device"})


@pytest.fixture(scope="session")
def device(request: pytest.FixtureRequest) -> str:
    """Return the type of `job.device` in the jobs of this run: "cpu" or "cuda"."""
    return request.config.getoption("device")


@pytest.fixture(autouse=True)
def no_earlier_warnings() -> None:
    """Let each test give its warnings, although a process gives each kind only once."""
    notices.given.clear()


@pytest.fixture(autouse=True)
def emulated_gpus(device: str) -> Iterator[str | None]:
    """Give the test emulated GPUs of its own, and check that each process has used only one.

    Yields:
        The directory with the usage of each process. None: the GPUs are not emulated.
    """
    if device == "cpu" or not IS_EMULATED:
        yield None
        return
    with pytest.MonkeyPatch.context() as patch:
        directory = tempfile.mkdtemp(prefix="gpus-", dir=os.environ["TMPDIR"])
        patch.setenv("EMULATOR_DIR", directory)
        yield directory
    for pid, usage in emulator.usages(directory):
        gpus = [gpu for gpu, has_context in enumerate(usage.has_context) if has_context]
        assert len(gpus) <= 1, f"process {pid} has contexts on the GPUs {gpus}"


@pytest.fixture(scope="session")
def nothing_left_of_data_workers() -> Iterator[None]:
    """Remove the temporary files of killed data workers, which are found as in a job.

    This fixture is defined here for all folders, because it must run only once.
    """
    directory = scratch.new_path()
    scratch.make(directory)
    scratch.use_in_this_process(scratch.of_worker(directory, 0))
    os.register_at_fork(after_in_child=scratch.note_this_process)
    yield
    # Without the mark of this process, the end of the process is not waited for.
    os.unlink(f"{scratch._of_this_worker}/{scratch.PID_MARK}{os.getpid()}")
    scratch._of_this_worker = ""
    process.current_process()._config.pop("tempdir", None)  # type: ignore[attr-defined]
    scratch.remove(directory)
    assert not os.path.exists(directory)


@pytest.fixture(scope="session")
def s3_server() -> Iterator[S3Server]:
    with closing(S3Server()) as server:
        yield server


@pytest.fixture
def s3(s3_server: S3Server, monkeypatch: pytest.MonkeyPatch) -> Iterator[S3Bucket]:
    """Return an empty bucket. This process has the variables with which a client reaches it."""
    with closing(S3Bucket(s3_server)) as bucket:
        for name, value in bucket.environment.items():
            monkeypatch.setenv(name, value)
        yield bucket


def _order(item: pytest.Item) -> int:
    """Return the key by which the tests are sorted, before pytest-xdist distributes them.

    The order mixes files that mostly compute with those that mostly wait, so that no core is idle.
    The tests on several hosts wait the longest, so they are spread one by one.
    """
    file = item.nodeid.partition("::")[0]
    return zlib.crc32((item.nodeid if file.startswith("multinode_tests/") else file).encode())


def pytest_collection_finish() -> None:
    # A forked child must not destroy a process group that an earlier test has left behind.
    if "torch" in sys.modules:
        from resilient.core.torch_private.gloo import freeze_gc_in_forked_children

        freeze_gc_in_forked_children()
    prepare_to_fork()
