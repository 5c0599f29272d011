"""The script's own files change no result, wherever a fault falls."""

import os
import signal
from contextlib import suppress
from pathlib import Path

import pytest
import torch

from tests.jobs.launcher.harness import descendants_of
from tests.support.waiting import wait_until

SCRIPT = Path(__file__).with_name("files_script.py")


def assert_same_result(run, reference):
    assert run.code == 0 and not run.warnings, run.text()
    found, expected = (torch.load(one.out / "result.pt", "cpu") for one in (run, reference))
    torch.testing.assert_close(found.pop("net"), expected.pop("net"), rtol=0, atol=0)
    assert found == expected


@pytest.mark.any_device
@pytest.mark.parametrize(
    "loop", [(), pytest.param(("--commit",), marks=pytest.mark.slow)], ids=["loader", "commit"]
)
def test_faults_around_the_files_change_nothing(launch, unbroken, loop):
    """Steps 39 and 79 load the best weights, and replace them."""
    faults = "1:39:saved", "01:59:end", "0:80:end", "0:95:end"
    arguments = *loop, "--die", *faults
    run = launch(script=SCRIPT, arguments=arguments, num_ranks=2).wait()
    assert_same_result(run, unbroken(*loop, script=SCRIPT, num_ranks=2))
    assert len(list(run.out.glob("died-*"))) == len(faults)


@pytest.mark.slow
def test_a_large_file_of_an_abandoned_step_is_refused(launch, tmp_path):
    option = f"--checkpoint-dir={tmp_path / 'saved'}"
    arguments = "--large", "--die", "1:39:saved"
    run = launch(option, script=SCRIPT, arguments=arguments, num_ranks=2).wait()
    assert run.code == 2 and f"the script reads {run.out}/run/" in run.stderr, run.text()
    assert list((tmp_path / "saved").glob("step-*")), run.text()


BACK_TO_BEST = """
import os, sys, torch, resilient

@resilient.train
def main(job):
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    loader = job.loader(torch.randn(160, 2), 2)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(1):
        for x in loader:
            model(x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            if job.step % 10 == 7 and job.rank == 0:
                torch.save(model.state_dict(), "best.pt")
            if job.step % 10 == 4 and job.step > 10:
                model.load_state_dict(torch.load("best.pt"))
            if job.step == 25 and not os.path.exists(f"halved-{job.rank}"):
                optimizer.param_groups[0]["lr"] /= 2
                open(f"halved-{job.rank}", "w").close()
            torch.distributed.barrier()
            if job.step == 29 and "die" in sys.argv:
                while not os.path.exists(sys.argv[-1]):
                    pass
                os.kill(os.getpid(), 9)
    os.remove(f"halved-{job.rank}")
    if job.rank == 0:
        print(model.module.weight.tolist())

main()
"""


@pytest.mark.slow
def test_a_new_start_does_not_read_the_files_of_the_lost_steps(launch, launcher, tmp_path):
    """Step 24 must load the weights of step 17, which step 27 has replaced. Step 25 must not take
    its work for done."""
    keywords = {"script": launcher.script(BACK_TO_BEST), "num_ranks": 2}
    expected = launch(**keywords).wait().stdout
    options = f"--checkpoint-dir={tmp_path / 'saved'}", "--checkpoint-every=20"
    arguments = "die", str(tmp_path / "saved/step-00000020")
    only_disk = "--memory-checkpoint-every=0", "--max-restarts=0"
    assert launch(*options, *only_disk, arguments=arguments, **keywords).wait().code
    run = launch(*options, **keywords).wait()
    assert (run.code, run.stdout) == (0, expected) and expected, run.text()
    assert not (tmp_path / "saved/.script-files").exists()


LOST_NODE = """
import os, pathlib, time, torch, resilient

@resilient.train
def main(job):
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    job.protect(model=model, optimizer=optimizer)
    while job.step < 12:
        model(torch.ones(2)).backward()
        optimizer.step()
        optimizer.zero_grad()
        if job.step == 9:
            is_done = os.path.exists("lowered")
            torch.distributed.barrier()
            if not is_done:
                optimizer.param_groups[0]["lr"] /= 5
            if not is_done and job.rank == 0:
                pathlib.Path("lowered").touch()
            if job.generation == 0:
                print("rank", job.rank, "waits", flush=True)
                time.sleep(0 if job.rank else 1e6)
                torch.distributed.barrier()
        job.commit()
    print("rate", optimizer.param_groups[0]["lr"], flush=True)

main()
"""


@pytest.mark.slow
@pytest.mark.cpu_only
def test_work_that_a_lost_node_has_marked_as_done_is_repeated(launcher, etcd):
    """The job has no checkpoint directory, so only the next node knows of the file."""
    options = "--nnodes=1:2", "--rdzv-backend=etcd3", f"--rdzv-endpoint={etcd.endpoint}"
    options += "--rdzv-id=files", "--rdzv-conf=last_call_timeout=1000", launcher.script(LOST_NODE)
    agents = [launcher(*options) for _ in range(2)]

    def seen() -> list[str]:
        return [agent.stderr for agent in agents]

    wait_until(lambda: all("waits" in agent.stdout for agent in agents), "step 9", seen)
    lost, kept = sorted(agents, key=lambda agent: "rank 0" not in agent.stdout)
    for pid in lost.pid, *descendants_of(lost.pid):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    assert kept.wait() == 0 and "rate 0.2" in kept.stdout, seen()


MARKS = """
import os, pathlib, torch, resilient

def is_first(name):
    return not os.path.exists(name) and pathlib.Path(name).touch() is None

@resilient.train
def main(job):
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    job.protect(model=model, optimizer=optimizer)
    while job.step < 9:
        if job.step == 1 and is_first(f"halved-{job.rank}"):
            optimizer.param_groups[0]["lr"] /= 2
        if (job.step, job.rank) == (1, 0) and is_first("killed"):
            os.kill(os.getpid(), 9)
        if job.step == 2 and is_first(f"tripled-{job.rank}"):
            optimizer.param_groups[0]["lr"] *= 3
        if (job.step, job.generation) == (2, 1) and job.rank:
            raise RuntimeError("not for the file")
        if (job.step, job.rank) == (4, 1) and is_first("exited"):
            os._exit(1)
        if (job.step, job.rank) == (7, 0) and is_first("raised"):
            raise RuntimeError("once")
        model(torch.ones(2)).backward()
        optimizer.step()
        optimizer.zero_grad()
        job.commit()
    print(job.generation, optimizer.param_groups[0]["lr"], flush=True)

main()
"""


@pytest.mark.slow
def test_a_script_crashes_once_for_each_note_and_repeats_its_marked_work(launch, launcher):
    run = launch(script=launcher.script(MARKS), num_ranks=2).wait()
    assert (run.code, run.stdout) == (0, "4 1.5\n" * 2), run.text()


AFTER_COMMIT = """
import contextlib, os, torch, resilient

@resilient.train
def main(job):
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    job.protect(model=model, optimizer=optimizer)
    while job.step < 30:
        model(torch.ones(2)).backward()
        optimizer.step()
        optimizer.zero_grad()
        if job.step == 20:
            with contextlib.suppress(OSError), job.section("upload"):
                if job.rank:
                    raise OSError
        if job.rank:
            job.commit()
            continue
        job.commit()
        if job.step == 8:
            torch.save(model.state_dict(), "best.pt")
    if job.rank == 0:
        print(job.step, os.path.exists("best.pt"))

main()
"""


@pytest.mark.slow
def test_a_file_from_the_code_after_a_commit_belongs_to_that_step(launch, launcher):
    """The ranks also commit at different places, and only one handles an error of a section."""
    fault = "--inject=kill:rank=1,step=8,at=after-step"
    run = launch(fault, script=launcher.script(AFTER_COMMIT), num_ranks=2).wait()
    assert (run.code, run.stdout) == (0, "30 True\n"), run.text()
    assert run.plans()[1].resume_point.step == 8, run.text()
