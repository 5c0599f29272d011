"""Data workers that come from a fork server, as they do by default."""

import pytest

from tests.jobs.launcher.harness import Launcher

pytestmark = pytest.mark.slow  # each fork server imports torch

SCRIPT = """
import glob, multiprocessing, os, stat, torch, resilient

class Places(torch.utils.data.Dataset):
    def __len__(self):
        return 24
    def __getitem__(self, index):
        return torch.tensor([float(os.environ[name]) for name in ("RANK", "WORLD_SIZE")])

def is_socket(path):
    return stat.S_ISSOCK(os.stat(path).st_mode)

@resilient.train
def main(job):
    multiprocessing.set_start_method("forkserver", force=True)
    multiprocessing.set_forkserver_preload(["__main__", "resilient.core.data.processes"])
    files = glob.glob(multiprocessing.util.get_temp_dir() + "/*")
    print(f"pid {os.getpid()} finds {sum(map(is_socket, files))} sockets\\n", end="")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = job.loader(Places(), 2, num_workers=1)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for epoch in job.epochs(1):
        for x in loader:
            print(f"{job.rank} of {job.world_size} gets {x[0].tolist()}\\n", end="")
            model(x).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
"""
GUARDED = SCRIPT + "if __name__ == '__main__':\n    main()\n"
SHRINK = "--nproc-per-node=2", "--spares=0", "--replace=no", "--inject=kill:rank=0,step=3"


def test_data_workers_get_the_new_rank_of_a_survivor(launch: Launcher) -> None:
    launch.script(GUARDED)
    run = launch(*SHRINK, "script.py")
    assert run.wait() == 0, run.stderr
    assert {line for line in run.stdout.splitlines() if "gets" in line} == {
        "0 of 2 gets [0.0, 2.0]",
        "1 of 2 gets [1.0, 2.0]",
        "0 of 1 gets [0.0, 1.0]",
    }
    assert "leaked" not in run.stderr


def test_a_new_process_finds_no_socket_of_the_last_one(launch: Launcher) -> None:
    launch.script(GUARDED)
    run = launch(*SHRINK, "--new-processes", "script.py")
    assert run.wait() == 0, run.stderr
    lines = {line for line in run.stdout.splitlines() if "finds" in line}
    assert len(lines) >= 3 and all(line.endswith("finds 0 sockets") for line in lines)
    assert "leaked" not in run.stderr


def test_a_script_without_a_guard_is_told_so(launch: Launcher) -> None:
    launch.script(SCRIPT + "main()\n")
    run = launch("--spares=0", "--max-restarts=0", "script.py")
    status = run.wait()
    assert '`if __name__ == "__main__":`' in run.stderr
    assert status == 2
    assert "gets" not in run.stdout


OWN_CLASS = """
import dataclasses, torch

@dataclasses.dataclass
class Batch:
    values: list

if __name__ == "__main__":
    (batch,) = torch.utils.data.DataLoader([1, 2], 2, num_workers=1, collate_fn=Batch)
    assert batch == Batch([1, 2])
"""


def test_a_data_worker_returns_an_object_of_the_script(launch: Launcher) -> None:
    launch.script(OWN_CLASS)
    run = launch("script.py")
    assert run.wait() == 0, run.stderr
