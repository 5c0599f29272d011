"""The log files of the workers of one node."""

from contextlib import closing
from pathlib import Path

from resilient_run.commands.run import parse
from resilient_run.core.workers.logs import Logs


def test_a_standby_node_starts_its_first_worker_after_a_restart(tmp_path: Path) -> None:
    """A rank on another node has died before the train function, which has begun a new attempt."""
    with closing(Logs(parse([f"--log-dir={tmp_path}", __file__]))) as logs:
        directory = Path(logs.of_worker(attempt_number=1, number=3).directory)
    assert directory == Path(logs.run_directory, "attempt_1", "worker_3")
    assert directory.is_dir()
