"""A recovery waits for no import: neither in a fork server, nor in a new process of `--adapt`.

The packages of these tests write a line whenever a process imports them.
"""

import re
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


WITH_SIDE_EFFECTS = {
    "reads_rank": "RANK = os.getenv('RANK')",
    "needs_the_last": "import reads_rank",
    "sets_variable": "os.environ.setdefault('MODE', 'quick')",
    "seeds": "import torch; torch.manual_seed(0)",
    "has_generator": "import numpy; generator = numpy.random.default_rng()",
    "has_tensor": "import torch; TABLE = torch.arange(4) / 3",
    "opens_file": "file = open(__file__)",
    "handles_signal": "import signal; signal.signal(signal.SIGHUP, print)",
}
HARMLESS = """
import sys, types
ARGUMENTS = sys.argv[1:]
for number in range(100):
    sys.modules[f"harmless.part{number}"] = module = types.ModuleType("part")
    module.__file__ = __file__
"""
PROGRAM = """
import os, pathlib, sys
names = sys.argv[1:]
print(f"ahead: {[name for name in names if name in sys.modules]}\\n", end="")
packages = {name: __import__(name) for name in names}
assert packages["reads_rank"].RANK == os.environ["RANK"] and os.environ["MODE"] == "quick"
assert packages["harmless"].ARGUMENTS == names
import torch, traceback
from tests.support.waiting import wait_at_gate

def is_successor_idle():
    lines = pathlib.Path("imports").read_text().splitlines()
    pids = [line.split()[1] for line in lines if line.startswith("harmless")]
    return len(pids) > 2 and ") S " in pathlib.Path(f"/proc/{pids[2]}/stat").read_text()

# The program takes the place of a trainer and its adapter, whose imports would take long.
frames = (frame.f_locals for frame, _ in traceback.walk_stack(sys._getframe()))
job = next(variables["job"] for variables in frames if "trainers" in variables)
job.protect(weights=(weights := torch.zeros(1)))
for step in range(job.step, 7):
    wait_at_gate(lambda: step != 3 or is_successor_idle())
    weights += 1
    job.commit()
"""


def test_the_new_processes_of_a_program_have_the_imports_without_side_effects(launch, launcher):
    install(launcher.base, **WITH_SIDE_EFFECTS, harmless=HARMLESS)
    script = launcher.script(PROGRAM, "site-packages/train.py")
    options, names = ("--adapt", "--inject=kill:rank=1,step=5"), (*WITH_SIDE_EFFECTS, "harmless")
    run = launch(*options, script=script, arguments=names, num_ranks=2).wait()
    assert run.code == 0 and run.generations == 2, run.text()
    assert re.findall("ahead: (.*)", run.stdout) == ["[]"] * 2 + ["['harmless']"] * 2, run.text()
