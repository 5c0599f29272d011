"""What `resilient-srun` asks of Slurm. multinode_tests/test_slurm.py has a real one."""

import os
import sys
from pathlib import Path

import pytest

from resilient.errors import ConfigError
from resilient_run import slurm_step
from tests.support import commands

# Slurm gives one task of an array the number of the array, and takes this number for all tasks.
PROGRAMS = {
    "srun": """
        echo "resilient-run: the machine file is $HOME/machines.txt" >&2
        exit 75
    """,
    "scontrol": """
        case "$1 $2" in
        "show job") cat "$HOME/job-$3" ;;
        "show hostnames") echo "$3" ;;
        requeue* | update*) echo "$@" >>"$HOME/orders"; sed -i s/Restarts=0/Restarts=1/ ~/job-* ;;
        esac
    """,
    "sinfo": r"printf 'n1 alloc 2\nn2 idle 2\n'",
    "squeue": r"printf '8 7_1 n[1-2]\n7 7_2 n[3-4]\n'",
}


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name, text in PROGRAMS.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("HOME", str(tmp_path))
    return tmp_path


@pytest.mark.parametrize(
    ("name", "batch_flag", "is_requeued"), [("7_2", 1, True), ("7", 2, True), ("7", 0, False)]
)
def test_a_stop_requeues_only_its_own_batch_job(home, name, batch_flag, is_requeued):
    """BatchFlag is a counter, which Slurm raises after a failed launch."""
    (home / "machines.txt").write_text("n1\n")
    record = (
        f"JobId=7 JobName=job.sh\n JobState=RUNNING\n Requeue=1 Restarts=0 BatchFlag={batch_flag}\n"
        " Partition=all\n ReqNodeList=(null) ExcNodeList=(null)\n Comment=Requeue=0 Restarts=0\n"
    )
    for known in {name, "7"}:
        (home / f"job-{known}").write_text(record)
    env = {"SLURM_JOB_ID": "7", "SLURM_JOB_NUM_NODES": "1", "SLURM_JOB_NODELIST": "n1"}
    if name != "7":
        env |= {"SLURM_ARRAY_JOB_ID": "7", "SLURM_ARRAY_TASK_ID": "2"}
    (home / "orders").touch()
    done = commands.run(
        [Path(sys.executable).with_name("resilient-srun"), "train.py"],
        env={**os.environ, **env},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 75, done.stderr
    expected = [f"requeue {name}", f"update JobId={name} ExcNodeList=n1"] if is_requeued else []
    assert (home / "orders").read_text().splitlines() == expected, done.stderr


def test_a_second_allocation_joins_the_task_that_it_names(home):
    assert slurm_step._running_job("7") == slurm_step._running_job("7_2") == ("7", "n3")
    assert slurm_step._running_job("8") == slurm_step._running_job("7_1") == ("8", "n1")
    with pytest.raises(ConfigError, match="does not run"):
        slurm_step._running_job("7_0")
