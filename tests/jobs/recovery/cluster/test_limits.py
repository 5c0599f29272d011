"""A job that fits into the limits of its host is not killed for its copies and its spare."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from resilient.core.host_memory import memory_cgroups
from resilient.core.state.disk import checkpoint_reader
from tests.components.state.writing import scan
from tests.support.torchrun import torchrun
from tests.support.waiting import wait_until

STATE_MIB = 128
LIMITED_SCRIPT = f"""
import sys, torch, resilient
from pathlib import Path

limit, free_mib = Path(sys.argv[1]), int(sys.argv[2])

@resilient.train
def main(job):
    model = torch.nn.Linear(2, 1)
    model.frozen = torch.nn.Parameter(torch.ones({STATE_MIB} << 18), requires_grad=False)
    optimizer = torch.optim.SGD([model.weight], lr=0.1)
    job.protect(model=model, optimizer=optimizer)
    while job.step < 9:
        if job.step == 0:  # only memory that the rank takes from now on counts
            limit.write_text(str(free_mib << 20))
            limit.with_name("cgroup.procs").write_text("0")
        model(torch.ones(2)).backward()
        optimizer.step()
        optimizer.zero_grad()
        job.commit()
    best = model.state_dict() | {{"frozen": torch.zeros(()).expand_as(model.frozen)}}
    model.load_state_dict(best)

main()
"""


@pytest.fixture
def limit() -> Iterator[Path]:
    """The file with the memory limit of a new cgroup."""
    try:
        own = memory_cgroups()[0]
        group = own.path / f"resilient-test-{os.getpid()}"
        group.mkdir()
    except (IndexError, OSError) as error:
        pytest.skip(f"needs a cgroup for memory: {error}")
    try:
        path = group / ("memory.max" if own.is_v2 else "memory.limit_in_bytes")
        if not path.exists():
            pytest.skip("new cgroups have no memory limit here")
        yield path
    finally:
        wait_until(lambda: not (group / "cgroup.procs").read_text(), "the cgroup is empty")
        group.rmdir()


@pytest.mark.slow
@pytest.mark.parametrize("num_copies", [0.7, 1.7])
def test_the_memory_limit_is_respected(limit, launcher, tmp_path, num_copies):
    """The kernel would kill a rank that takes more memory than for this number of copies. The last
    checkpoint must have the result, and not the best weights."""
    directory = tmp_path / "checkpoints"
    options = ("--standalone", f"--checkpoint-dir={directory}", "--checkpoint-every=8")
    run = launcher(*options, launcher.script(LIMITED_SCRIPT), limit, int(num_copies * STATE_MIB))
    assert run.wait() == 0 and len(run.effects("PublishPlan")) == 1, run.stderr
    assert run.stderr.count("no memory for memory checkpoints") == 1, run.stderr
    assert ("The training waits" in run.stderr) == (num_copies < 1), run.stderr
    assert [(its.step, its.problem) for its in scan(directory)] == [(9, ""), (8, "")]
    assert run.stderr.count(f"{STATE_MIB} MiB of state pass through") == 1, run.stderr
    assert checkpoint_reader.load(directory, 9).tensors["model.frozen"].all()


FORKED_SCRIPT = """
import os, sys, psutil
from pathlib import Path
from resilient_run.core.zygote.hugepages import collapse_heap

shared = [bytearray(1000) for _ in range(100_000)]
if not os.fork():
    Path(sys.argv[1]).write_text("0")
    collapse_heap()
    print(psutil.Process().memory_full_info().uss >> 20)
    sys.stdout.flush()
    os._exit(0)
os.wait()
"""


def test_under_a_tight_limit_the_zygote_still_shares_the_heap_of_the_agent(limit):
    limit.write_text(str(1 << 30))
    command = [sys.executable, "-c", FORKED_SCRIPT, limit.with_name("cgroup.procs")]
    assert int(subprocess.check_output(command)) < 20, "MiB of its own, out of 100"


ENDING_SCRIPT = """
import atexit, sys, torch
from pathlib import Path

class Logger:
    def __del__(self, say=print):
        say("finalizer")

limit, logger = Path(sys.argv[1]), Logger()
torch.hook_of_the_script = lambda: None
torch.file_of_the_script = open("plain.txt", "w")
torch.file_of_the_script.write("never closed")
atexit.register(print, "exit handler")
limit.write_text(str(80 << 20))  # only memory that the rank takes from now on counts
limit.with_name("cgroup.procs").write_text("0")
sys.exit(3)
"""


@pytest.mark.slow
def test_the_shutdown_of_python_fits_under_a_tight_limit(limit, launcher):
    """A fork of the warm server would skip the shutdown."""
    command = [sys.executable, "-m", "resilient_run", "--log-dir=logs"]
    run = launcher.execute([*command, str(launcher.script(ENDING_SCRIPT)), str(limit)])
    assert run.wait() == 3 and run.stdout == "exit handler\nfinalizer\n", run.stderr
    assert (launcher.base / "plain.txt").read_text() == "never closed"


GROWING_SCRIPT = """
import sys, time, psutil, torch, resilient
from pathlib import Path
from resilient.core.host_memory import total_and_free_bytes

MIB, procs = 1 << 20, Path(sys.argv[1])
for process in psutil.Process(), psutil.Process().parents()[1]:  # the agent comes after the zygote
    procs.write_text(str(process.pid))
data = [torch.ones(64 * MIB, dtype=torch.uint8)]

@resilient.train
def main(job):
    model = torch.nn.Linear(2, 1)
    model.frozen = torch.nn.Parameter(torch.ones(12 * MIB), requires_grad=False)
    optimizer = torch.optim.SGD([model.weight], lr=0.1)
    job.mark_handled("leak")
    job.protect(model=model, optimizer=optimizer)
    leak = []
    while not Path("end").exists():
        total, free = total_and_free_bytes()
        evaluates = Path("leak").exists() and "evaluation" in sys.argv
        if Path("leak").exists() and free > total / 20:
            leak.append(torch.ones(2 * MIB, dtype=torch.uint8))
        if not evaluates:
            model(torch.ones(2)).backward()
            optimizer.step()
            optimizer.zero_grad()
            job.commit()
        time.sleep(0.01)

main()
"""


@pytest.mark.slow
@pytest.mark.parametrize("where", ["steps", "evaluation"])
def test_a_growing_training_displaces_the_spare_and_then_the_checkpoints(limit, launcher, where):
    """The training takes memory only while 5 % are free, so the node must yield before that."""
    limit.write_text(str(512 << 20))
    script = launcher.script(GROWING_SCRIPT), limit.with_name("cgroup.procs"), where
    run = launcher("--standalone", "--memory-checkpoint-every=4", *script)

    def wait_for(condition, what: str) -> None:
        wait_until(lambda: run.status is not None or condition(), what, lambda: run.stderr)

    def copies() -> dict:
        return run.ask_status("copies")

    wait_for(lambda: "training on" in run.stderr and len(run.events("WorkerReady")) == 2, "a spare")
    wait_for(lambda: "memory" in copies()["copies"], "a memory checkpoint")
    (launcher.base / "leak").touch()
    wait_for(lambda: "no memory for memory checkpoints" in run.stderr, "the second line")
    wait_for(lambda: "memory" not in copies()["copies"], "the checkpoints are gone")
    assert "no memory for memory checkpoints" in copies()["shortage"]
    assert copies()["setbacks"]["all ranks die"] == "all steps are lost"
    (launcher.base / "end").touch()
    assert run.wait() == 0 and len(run.effects("PublishPlan")) == 1, run.stderr
    first, *_ = (line for line in run.stderr.splitlines() if "no memory for" in line)
    assert "for spares" in first and "keeps memory checkpoints" in first
    assert run.effects("KillWorker")[0]["reason"].count("no memory")


STORE_SCRIPT = """
import os, time, torch, resilient
from resilient.core.protocol import startup
from resilient.core.protocol.node_memory.images import NodeMemory
from tests.components.state.writing import used_mib

def wait_for_mib(num_mib):
    memory = NodeMemory(os.open(startup.read_settings().memory_path, os.O_RDWR))
    while used_mib(memory) > num_mib:
        time.sleep(0.01)

@resilient.train
def main(job):
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2048, 1024))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    torch.manual_seed(job.rank)
    job.protect(model=model, optimizer=optimizer)
    while job.step < 30:
        (loss := model(torch.rand(2048)).sin().mean()).backward()
        optimizer.step()
        optimizer.zero_grad()
        job.commit()
    wait_for_mib(2 * (16 + 2) + 1)  # the pair of slots, and the records
    model.load_state_dict(model.state_dict())  # this sets the result aside
    print(job.rank, loss.item().hex(), flush=True)

main()
wait_for_mib(1)
"""


@pytest.mark.slow
@pytest.mark.cpu_only
def test_the_store_returns_the_memory_of_a_continuation_and_that_of_all_images_at_the_end(launcher):
    script = launcher.script(STORE_SCRIPT)
    options = "--standalone", "--nproc-per-node=2", "--memory-checkpoint-every=16"
    whole = launcher(*options, "--checkpoint-dir=checkpoints", script)
    assert whole.wait() == 0, whole.stderr
    faults = "--inject=kill:rank=1,step=9", "--inject=kill:step=28"
    env = {"RLIMIT_FSIZE": str(20 << 20)}
    run = launcher(*options, "--new-processes", *faults, script, env=env)
    assert run.wait() == 0 and len(run.effects("PublishPlan")) == 3, run.stderr
    assert sorted(run.stdout.splitlines()) == sorted(whole.stdout.splitlines()), run.stderr
    assert "pass through" not in run.stderr


ADDRESS_SCRIPT = """
import re, sys, torch, torch.distributed as dist, resilient
from pathlib import Path

def train(job):
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(1024, 1024) for _ in range(8)))
    model = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    if job:
        job.protect(model=model, optimizer=optimizer)
    for step in range(job.step if job else 0, 14):
        (loss := model(torch.full((1024,), step + 1.0)).square().mean()).backward()
        optimizer.step()
        optimizer.zero_grad()
        if job:
            job.commit()
    if dist.get_rank() == 0:
        print(loss.item().hex(), re.search(r"VmPeak:.*", Path("/proc/self/status").read_text())[0])

if "plain" in sys.argv:
    dist.init_process_group("gloo")
    train(None)
    dist.destroy_process_group()
else:
    resilient.train(train)()
"""


@pytest.mark.slow
@pytest.mark.cpu_only
def test_a_limit_on_the_addresses_that_torchrun_fits_into_does_no_harm(launcher):
    script = launcher.script(ADDRESS_SCRIPT)
    loss, _, peak_kib, _ = torchrun(script, "plain").split()
    env = {"RLIMIT_AS": str(int(1.05 * 1024 * int(peak_kib)))}
    run = launcher(
        "--standalone", "--nproc-per-node=2", "--inject=kill:rank=1,step=9", script, env=env
    )
    assert run.wait() == 0 and len(run.effects("PublishPlan")) == 2, run.stderr
    assert run.stdout.split()[0] == loss
