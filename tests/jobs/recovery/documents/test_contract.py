"""The loop of the README computes what one process computes with plain torch, whatever happens."""

import json
import signal

import pytest
import torch

from tests.jobs.recovery.harness import Run
from tests.support.forms import slow

pytestmark = pytest.mark.any_device

SCRIPT = """
import json, math, os, pathlib, signal, sys, time, torch, resilient
from torch.distributed.fsdp import fully_shard

class Stream:
    \"\"\"Has another position on each rank, as a stream of `datasets` has.\"\"\"
    def __init__(self, step):
        self.position, self.step = 0, step
    def state_dict(self):
        return {"position": self.position}
    def load_state_dict(self, state):
        self.position = state["position"]

def reached(job, place):
    marker = pathlib.Path(sys.argv[1], place)
    if job.rank == 1 and place in sys.argv and not marker.exists():
        marker.open("a").close()  # a recovery hides other new files
        time.sleep(1e6) if "stop" in sys.argv else os.kill(os.getpid(), signal.SIGKILL)

@resilient.train(parallel=resilient.Parallel() if "mesh" in sys.argv else None)
def main(job):
    torch.manual_seed(0)
    data = torch.randn(40, 4, dtype=torch.float64)
    layer = torch.nn.Linear(4, 1, dtype=torch.float64)
    wrap = fully_shard if "fsdp" in sys.argv else torch.nn.parallel.DistributedDataParallel
    model = wrap(layer.to(job.device))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
    loader = job.loader(data, 4)
    stats = resilient.State(total=torch.zeros((), dtype=torch.float64, device=job.device))
    log, stream = [], Stream(1 + job.rank)
    job.protect(model=model, optimizer=optimizer, scheduler=scheduler, loader=loader,
                stats=stats, log=log, stream=stream)
    for epoch in job.epochs(3):
        stats.total.zero_()
        for x in loader:
            reached(job, f"step{job.step}")
            stream.position += stream.step
            loss = model(x.to(job.device)).square().mean()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            stats.total += loss.detach()
        scheduler.step()
        log += [stats.total.item(), loss.item(), stream.position]
        reached(job, f"epoch{epoch}")
    reached(job, "end")
    print(json.dumps([job.rank, log]) + "\\n", end="", flush=True)

main()
"""


def with_plain_torch() -> list[list[float]]:
    """Return the log of each of two ranks."""
    torch.manual_seed(0)
    data = torch.randn(40, 4, dtype=torch.float64)
    model = torch.nn.Linear(4, 1, dtype=torch.float64)
    logs: list[list[float]] = [[], []]
    for epoch in range(3):
        optimizer, totals = torch.optim.SGD(model.parameters(), lr=0.1 * 0.5**epoch), 0.0
        for batch in data.view(5, 4, 2, 4).transpose(1, 2):  # the ranks take turns
            losses = model(batch).square().mean((1, 2))
            optimizer.zero_grad()
            losses.mean().backward()
            optimizer.step()
            totals = totals + losses.detach()
        for rank, log in enumerate(logs):
            log += [totals[rank].item(), losses[rank].item(), 5 * (epoch + 1) * (rank + 1)]
    return logs


def assert_right(run: Run) -> None:
    assert run.code == 0 and "values" not in run.stderr, run.text()
    logs = dict(map(json.loads, run.stdout.splitlines()))
    for rank, expected in enumerate(with_plain_torch()):
        assert logs[rank] == pytest.approx(expected, rel=1e-12), run.text()


@pytest.mark.parametrize("layout", ["ddp", slow("mesh"), slow("fsdp")])
def test_kills_within_and_after_the_batches(launch, launcher, tmp_path, layout):
    """Replicas need only the memory checkpoints before the last step of each epoch for this."""
    every = f"--memory-checkpoint-every={2 if layout == 'fsdp' else 1000}"
    places = ("step3", "epoch0", "step5", "step14", "end")
    script = launcher.script(SCRIPT)
    run = launch(every, script=script, arguments=(tmp_path, layout, *places), num_ranks=2).wait()
    assert run.generations == 1 + len(places), run.text()
    steps = [its["plan"]["resume_point"]["step"] for its in run.effects("PublishPlan")[1:]]
    assert steps[1:] == [4, 5, 14, 14] or layout == "fsdp", run.text()
    assert_right(run)


@pytest.mark.parametrize("place", [slow("epoch1"), slow("end")])
def test_a_stop_after_the_batches_and_a_start_from_disk(launch, launcher, tmp_path, place):
    job = {
        "script": launcher.script(SCRIPT),
        "arguments": (tmp_path, place, "stop"),
        "num_ranks": 2,
    }
    directory = f"--checkpoint-dir={tmp_path / 'checkpoints'}"
    first = launch(directory, "--shutdown-timeout=9", **job)  # the evaluation outlasts the pause
    first.wait_until((tmp_path / place).exists, "the code after the batches")
    first.signal(signal.SIGTERM)
    assert first.wait().code != 0
    assert_right(launch(directory, **job).wait())
    assert_right(launch(directory, **job).wait())  # a finished job trains no further


LATE = """
import os, sys, torch, resilient
from resilient.core.state.training.disk import DiskSaver

def die_once(*_):
    DiskSaver.persist_last = persist_last
    if not os.path.exists(marker := os.path.join(sys.argv[1], "died")):
        open(marker, "a").close()  # a recovery hides other new files
        os.kill(os.getpid(), 9)
    persist_last(*_)

persist_last, DiskSaver.persist_last = DiskSaver.persist_last, die_once

@resilient.train
def main(job):
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1).to(job.device))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = job.loader(torch.randn(16, 4, generator=torch.Generator().manual_seed(0)), 4)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for epoch in job.epochs():
        for x in loader:
            model(x.to(job.device)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
        if epoch == 1:
            break
    print(f"{job.step}\\n", end="", flush=True)
    return job.step if "result" in sys.argv else len(x) and None

print(f"returned {main()}\\n", end="", flush=True)
"""


@pytest.mark.parametrize("result", [slow(""), slow("result")])
def test_a_rank_that_is_lost_after_all_have_returned(launch, launcher, tmp_path, result):
    """The job trains no further. The code after the loop runs again only for a return value."""
    directory = f"--checkpoint-dir={tmp_path / 'checkpoints'}"
    script = launcher.script(LATE)
    run = launch(directory, script=script, arguments=(tmp_path, result), num_ranks=2).wait()
    assert run.code == 0 and run.generations == 2, run.text()
    expected = ["4"] * 4 + ["returned 4"] * 2 if result else ["4"] * 2 + ["returned None"] * 2
    assert sorted(run.stdout.splitlines()) == expected, run.text()


LONGER = """
import sys, torch, resilient

@resilient.train
def main(job):
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1).to(job.device))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    loader, log = job.loader(lambda shard, num_shards, epoch: range(4)), []
    job.protect(model=model, optimizer=optimizer, loader=loader, log=log)
    for epoch in job.epochs(max_steps=int(sys.argv[1])):
        log.append("begin")
        for x in loader:
            log.append(x.item())
            model(x.float().to(job.device)).backward()
            optimizer.step()
            optimizer.zero_grad()
        if loader.is_at_end:
            log.append("end")
    if job.rank == 0:
        print(*log)

main()
"""


@pytest.mark.slow
def test_a_job_with_more_steps_continues_the_epoch_that_was_cut_short(launch, launcher, tmp_path):
    script = launcher.script(LONGER)
    for max_steps in ("2", "6"):
        option = f"--checkpoint-dir={tmp_path / 'disk'}"
        run = launch(option, script=script, arguments=(max_steps,), num_ranks=2).wait()
        assert run.code == 0, run.text()
    assert run.stdout == "begin 0 1 2 3 end begin 0 1\n"
