"""The first batch after a recovery waits for no import in a fork server.

The packages of these tests write a line whenever a process imports them.
"""

from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.cpu_only]

NOTE = """
import os
with open("imports", "a") as file:
    file.write(f"{__name__} {os.getpid()}\\n")
"""


def install(folder: Path, **packages: str) -> None:
    (folder / "site-packages").mkdir()
    for name, text in packages.items():
        (folder / "site-packages" / f"{name}.py").write_text(NOTE + text)


CONVERTED = """
import os, pathlib, resource, sys, torch, resilient
sys.path.append(os.path.abspath("site-packages"))
from tests.support.waiting import wait_at_gate
has_torch = "resilient_run.core.zygote.zygote" in sys.modules
has_package = "torchvision" in sys.modules
import torchvision

class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return 16
    def __getitem__(self, index):
        limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        print(f"data {has_torch} {has_package} {os.getenv('SPLIT')} {limit}\\n", end="")
        return torch.ones(1)

def prepare():
    os.environ["SPLIT"] = "train"
    resource.setrlimit(resource.RLIMIT_NOFILE, (999, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))

def has_spare_imported():  # two ranks, a spare, and their fork servers
    return len(pathlib.Path("imports").read_text().splitlines()) >= 6

@resilient.train
def main(job):
    prepare()
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
    optimizer = torch.optim.SGD(model.parameters())
    loader = job.loader(Samples(), 1, num_workers=1)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(1):
        for x in loader:
            wait_at_gate(lambda: job.step != 4 or has_spare_imported())
            model(x).sum().backward()
            optimizer.step()
            optimizer.zero_grad()

if __name__ == "__main__":
    main()
"""


def test_the_fork_server_of_a_replacement_has_its_imports(launch, launcher):
    install(launcher.base, torchvision="")
    run = launch("--inject=kill:rank=1,step=6", script=launcher.script(CONVERTED), num_ranks=2)
    run = run.wait()
    assert run.code == 0 and run.generations == 2, run.text()
    lines = set(run.stdout.splitlines())
    assert lines == {"data True False train 999", "data True True train 999"}, run.text()


UNMODIFIED = """
import multiprocessing, os, sys

def report():
    print("torch" in sys.modules)

if __name__ == "__main__":
    restart_count = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
    if restart_count == 2:
        os.environ["PYTHONHASHSEED"] = "7"
    (child := multiprocessing.Process(target=report)).start()
    child.join()
    sys.exit(restart_count < 2)
"""


def test_the_fork_server_of_a_restart_has_torch_unless_it_needs_a_new_hash_seed(launch, launcher):
    run = launch("--max-restarts=2", script=launcher.script(UNMODIFIED), num_ranks=1).wait()
    assert run.code == 0 and run.stdout.split() == ["True", "True", "False"], run.text()
