"""The agent with decorated scripts, against a worker that only speaks the wire (fake_worker.py)."""

import json
import os
import re
import resource
import signal
from pathlib import Path
from typing import Any

import psutil
import pytest

from resilient_run.report.journal import read_journal
from resilient_run.report.summarizer import summarize
from resilient_run.report.text.whole import summary_text
from tests.jobs.launcher.harness import Launcher, Run, children_of
from tests.support.incidents import incident_rows
from tests.support.waiting import wait_until

FAKE = Path(__file__).parents[1] / "fake_worker.py"


def lines(run: Run, key: str) -> list[dict[str, Any]]:
    found = [line[line.index("{") :] for line in run.stdout.splitlines() if line.endswith("}")]
    every = [json.loads(line) for line in found]
    return [line for line in every if key in line]


def wait_started(run: Run, generation: int, num_ranks: int) -> dict[int, dict[str, Any]]:
    """Waits until so many ranks have entered the generation; what each was told."""

    def started() -> dict[int, dict[str, Any]]:
        return {line["rank"]: line for line in lines(run, "start") if line["start"] == generation}

    wait_until(lambda: len(started()) == num_ranks, f"generation {generation}", run._seen)
    return started()


def wait_step(run: Run, step: int) -> None:
    wait_until(lambda: min(run.ask_status()["steps"].values(), default=0) >= step, f"step {step}")


def wait_spare(run: Run) -> None:
    """Waits until a spare is at the decorator."""
    wait_until(lambda: len(run.events("WorkerReady")) > run.ask_status()["world_size"], "a spare")


@pytest.mark.slow
def test_a_replacement_is_shown_as_the_place_it_takes(launch: Launcher) -> None:
    run = launch("--nproc-per-node", 2, "-t", "1:3", FAKE)
    first = wait_started(run, 0, 2)
    wait_spare(run)
    for rank, prefix in ((1, "[default1]:"), (0, "")):
        os.kill(first[rank]["pid"], signal.SIGKILL)
        generation = 2 - rank
        wait_started(run, generation, 2)
        start = next(
            x for x in run.stdout.splitlines() if f'start": {generation}, "rank": {rank}' in x
        )
        assert start.startswith(f"{prefix}{{")
    (launch.base / "finish").touch()
    assert run.wait() == 0, run.stderr
    (link,) = (run.logs / "attempt_0/1").glob("worker_*")
    assert link.is_symlink() and '"start": 1' in (link / "stdout.log").read_text()


def test_recovery_by_a_spare(launch: Launcher) -> None:
    options = ("--inject", "kill:rank=1,step=999999", "--checkpoint-dir", "ck")
    run = launch("--nproc-per-node", 3, *options, "--last-write-timeout=1.5", FAKE)
    first = wait_started(run, 0, 3)
    wait_spare(run)
    wait_step(run, 10)
    os.kill(first[1]["pid"], signal.SIGKILL)
    second = wait_started(run, 1, 3)
    assert [second[rank]["pid"] == first[rank]["pid"] for rank in range(3)] == [True, False, True]
    assert [second[rank]["needed_bytes"] for rank in range(3)] == [0, 101, 0]
    environment = second[1]["environment"]
    assert [environment[name] for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE")] == ["1", "1", "3"]
    assert environment["MASTER_PORT"] != first[1]["environment"]["MASTER_PORT"]
    spare = next(line for line in lines(run, "up") if line["up"] == second[1]["pid"])
    assert spare["RANK"] is spare["LOCAL_RANK"] is spare["MASTER_PORT"] is None
    wait_until(lambda: run.ask_status()["phase"] == "running", "running")
    assert run.ask_status()["recoveries"] == 1
    (launch.base / "disk-full").touch()
    (launch.base / "finish").touch()
    assert run.wait() == 74, run.stderr
    assert "rank 1 died (SIGKILL)" in run.stderr
    assert run.stderr.count("cannot be written to disk: no space.") == 1
    assert "latest checkpoint" not in run.stderr


def full_pipe() -> tuple[int, int]:
    """Its two ends; the next write to it blocks."""
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    for num_bytes in (4096, 1):
        try:
            while True:
                os.write(writing, b"x" * num_bytes)
        except BlockingIOError:
            pass
    os.set_blocking(writing, True)
    return reading, writing


@pytest.mark.slow
def test_nobody_reads_what_the_agent_says(launch: Launcher) -> None:
    """It has lines to write about the death and the recovery: nothing may wait for them."""
    reading, writing = full_pipe()
    run = launch("--nproc-per-node", 2, FAKE, stderr=writing)
    os.close(writing)
    first = wait_started(run, 0, 2)
    wait_step(run, 2)
    os.kill(first[1]["pid"], signal.SIGKILL)
    wait_started(run, 1, 2)
    run.signal(signal.SIGTERM)
    assert run.wait() == 75
    os.close(reading)


@pytest.mark.slow
def test_an_injection_that_has_struck_is_not_given_out_again(launch: Launcher) -> None:
    # The fake does not obey injections: rank 0 marks the first as struck by hand, then dies.
    text = FAKE.read_text().replace(
        "    stepped = False\n",
        "    stepped = False\n"
        "    if start.generation == 0 and start.rank == 0:\n"
        "        from resilient.ext.inject.fired import mark_fired\n"
        "        mark_fired(page, 0)\n"
        "        while not os.path.exists('die'): time.sleep(0.01)\n"
        "        os.kill(os.getpid(), 9)\n",
    )
    launch.script(text)
    injections = ["kill:rank=0,step=1", "kill:rank=1,step=99999"]
    run = launch(
        "--nproc-per-node", 2, "--inject", injections[0], "--inject", injections[1], "script.py"
    )
    assert wait_started(run, 0, 2)[0]["injections"] == injections
    (launch.base / "die").touch()
    assert wait_started(run, 1, 2)[0]["injections"] == ["", injections[1]]
    (launch.base / "finish").touch()
    assert run.wait() == 0, run.stderr
    exited = [record["event"] for record in run.events("WorkerExited")]
    assert exited[0]["age_s"] is not None


def test_shrinks_without_replacement(launch: Launcher) -> None:
    run = launch("--nproc-per-node", 3, "--replace", "no", FAKE)
    pid = wait_started(run, 0, 3)[0]["pid"]
    wait_step(run, 2)
    os.kill(pid, signal.SIGKILL)
    second = wait_started(run, 1, 2)
    assert second[0]["environment"]["WORLD_SIZE"] == "2"
    assert second[0]["environment"]["LOCAL_RANK"] == "2"  # the highest rank fills the hole
    (launch.base / "finish").touch()
    assert run.wait() == 0, run.stderr


def test_asked_to_stop_drains(launch: Launcher) -> None:
    run = launch("--nproc-per-node", 2, "--checkpoint-dir", "ck", FAKE)
    wait_started(run, 0, 2)
    wait_step(run, 2)
    run.signal(signal.SIGTERM)
    assert run.wait() == 75, run.stderr
    told = [line["told"] for line in lines(run, "told")]
    assert told.count("Pause") == 2
    assert told.count("Persist") == 1
    assert told.count("EndScript") == 2
    exited = {tuple(r["event"]["worker"]): r["event"]["status"] for r in run.events("WorkerExited")}
    assert list(exited.values()).count(75) == 2


REACHES_MAIN_TOO_LATE = """
import os, signal, socket, time
from resilient.core.protocol import events as ev
from resilient.core.protocol import startup, wire
agent = socket.socket(fileno=startup.take_handover().socket_fd)
def ask_for_drain(signum, frame):
    agent.send(wire.encode(ev.DrainRequested(signum)))
    open("asked", "w").close()
    os._exit(0)
signal.signal(signal.SIGTERM, ask_for_drain)
open("up" + os.environ["RANK"], "w").close()
while os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    time.sleep(0.01)
    if os.environ["RANK"] == "1" and os.path.exists("up0"):
        os._exit(3)
"""


def test_the_signal_of_a_restart_does_not_stop_the_job(launch: Launcher) -> None:
    """A worker that reaches its train function at that moment asks for a drain."""
    launch.script(REACHES_MAIN_TOO_LATE)
    run = launch("--nproc-per-node", 2, "--max-restarts", 1, "script.py")
    assert run.wait() == 0, run.stderr
    assert (launch.base / "asked").exists() and len(run.effects("AnnouncePlan")) == 2


@pytest.mark.parametrize(
    ("error", "status"), [("builtins.ValueError", 1), ("resilient.errors.ConfigError", 2)]
)
def test_an_error_that_stays(launch: Launcher, error: str, status: int) -> None:
    (launch.base / "raise-1").write_text(error)
    failure = launch.base / "failure.json"
    env = {"TORCHELASTIC_ERROR_FILE": str(failure)}
    run = launch("--nproc-per-node", 2, FAKE, env=env)
    assert run.wait() == status, run.stderr
    told = "rank 1 raised" if status == 1 else "resilient-run: script.py:1 in f: a traceback\n"
    assert told in run.stderr
    assert "rank 1 raised" in json.loads(failure.read_text())["message"]["message"]


def test_everybody_dies(launch: Launcher) -> None:
    run = launch("--nproc-per-node", 2, "--spares", 0, "--memory-checkpoint-every=0", FAKE)
    pids = [line["pid"] for line in wait_started(run, 0, 2).values()]
    wait_step(run, 2)
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)  # so that none of them can still commit
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    assert [line["step"] for line in wait_started(run, 1, 2).values()] == [0, 0]
    (launch.base / "finish").touch()
    assert run.wait() == 0 and "the training begins again" in run.stderr, run.stderr


@pytest.mark.parametrize("num_spares", [0, 1])
def test_the_report_knows_how_far_it_was_when_no_zygote_lasts(
    launch: Launcher, num_spares: int
) -> None:
    """Each new interpreter ends at once."""
    options = "--spares", num_spares, "--checkpoint-dir=ck", "--outage-timeout=0.1"
    run = launch("--nproc-per-node", 2, *options, FAKE, env={"PYTHONHASHSEED": "wrong"})
    wait_started(run, 0, 2)
    wait_step(run, 10)
    if num_spares:
        wait_spare(run)
    os.kill(children_of(run.pid)[0], signal.SIGKILL)
    assert run.wait() == 70
    assert "in its imports" in run.stderr, run.stderr
    assert "\nFAILED\n  the process that starts the workers" in run.stderr, run.stderr
    assert "failed: 10 steps in" in run.stderr, run.stderr
    assert incident_rows(run.stderr)[-1].step == "10", run.stderr


@pytest.mark.slow
def test_a_zygote_that_is_stopped(launch: Launcher) -> None:
    """Only it can say how workers have ended: the agent must not wait for that for ever."""
    launch.script("import os, time\nprint('up')\n"
                  "while not os.path.exists('go'): time.sleep(0.01)\n")  # fmt: skip
    plain, drained = launch("script.py"), launch("--nproc-per-node", 2, FAKE)
    plain.wait_line("up")
    wait_started(drained, 0, 2)
    wait_spare(drained)
    wait_step(drained, 2)
    for run in (plain, drained):
        os.kill(children_of(run.pid)[0], signal.SIGSTOP)
    (launch.base / "go").touch()
    drained.signal(signal.SIGTERM)
    assert plain.wait() == 0, plain.stderr
    assert "the process that starts the workers" in plain.stderr
    assert drained.wait() == 75, drained.stderr


def limit_descriptors(run: Run, num: int) -> None:
    """What the agent opens from now on has a smaller number, or fails."""
    _, hard = resource.prlimit(run.pid, resource.RLIMIT_NOFILE)
    resource.prlimit(run.pid, resource.RLIMIT_NOFILE, (num, hard))


@pytest.mark.slow
def test_a_spare_that_cannot_be_started_is_done_without(launch: Launcher) -> None:
    run = launch("--nproc-per-node", 2, FAKE)
    wait_started(run, 0, 2)
    wait_spare(run)
    spare = next(line["up"] for line in lines(run, "up") if line["RANK"] is None)
    limit_descriptors(run, 3)
    os.kill(spare, signal.SIGKILL)

    def refused() -> bool:
        notes = [record["event"]["note"] for record in run.events("WorkerExited")]
        return any("could not be started: " in note for note in notes)

    wait_until(refused, "the next spare is refused", run._seen)
    limit_descriptors(run, 500)
    (launch.base / "finish").touch()
    assert run.wait() == 0, run.stderr


def test_descriptors_run_out(launch: Launcher) -> None:
    """The next generation's store cannot be opened: an end with a reason and a report."""
    run = launch("--nproc-per-node", 2, FAKE)
    first = wait_started(run, 0, 2)
    wait_spare(run)
    wait_step(run, 10)
    # The descriptors that the dead rank sets free have larger numbers than that of the first store.
    limit_descriptors(run, min(its.fd for its in psutil.Process(run.pid).net_connections("tcp")))
    os.kill(first[1]["pid"], signal.SIGKILL)
    assert run.wait() == 70
    assert "Too many open files" in run.stderr and "bug" not in run.stderr, run.stderr
    assert "failed: 10 steps" in run.stderr, run.stderr


def test_a_stopped_rank_is_named_and_replaced(launch: Launcher) -> None:
    """It is killed at once, and not after the time to come out, which outlasts the test."""
    (launch.base / "stop-1").touch()
    endless = ("--interrupt-timeout=250", "--kill-timeout=260", "--rendezvous-timeout=270")
    run = launch("--nproc-per-node", 2, "--hang-timeout", 1, *endless, FAKE)
    pid = wait_started(run, 0, 2)[1]["pid"]

    def is_replaced() -> bool:
        return any(line["rank"] == 1 and line["pid"] != pid for line in lines(run, "start"))

    def stopped() -> list[object]:
        return [worker for hung in run.events("WorkersHung") for worker in hung["event"]["stopped"]]

    wait_until(stopped, "the stop is noticed", run._seen)
    wait_until(lambda: run.events("WorkerExited"), "the rank is killed", run._seen, timeout_s=4)
    wait_until(is_replaced, "another process has rank 1", run._seen)
    (exited,) = run.events("WorkerExited")
    assert stopped() == [exited["event"]["worker"]]
    (launch.base / "finish").touch()
    assert run.wait() == 0, run.stderr
    assert "rank 1 is stopped (SIGSTOP)" in [row.cause for row in incident_rows(run.stderr)], (
        run.stderr
    )


@pytest.mark.slow
def test_a_job_that_hangs_twice_at_one_place_ends(launch: Launcher) -> None:
    """Whoever reads the end, or asks for the report later, learns where rank 0 hung."""
    options = ("--hang-timeout", 1, "--first-step-timeout", 2, "--interrupt-timeout", 0.5)
    run = launch("--nproc-per-node", 2, *options, FAKE)
    wait_started(run, 0, 2)
    wait_step(run, 10)
    (launch.base / "hang-0").touch()
    wait_started(run, 1, 2)
    stacks = (run.logs / "attempt_0/0/stacks.txt").read_text()
    assert "fake_worker.py" in stacks and "in run" in stacks
    assert (run.logs / "attempt_0/1/stacks.txt").read_text()
    (launch.base / "hang-0").touch()
    assert run.wait() == 1, run.stderr
    cause = r"FAILED at step 10: rank 0 .* run \(fake_worker\.py:\d+\) for \d+ s"
    report = summary_text(summarize(read_journal(str(run.logs / "journal.jsonl"))))
    assert re.search(cause, run.stderr) and re.search(cause, report), run.stderr
    assert re.search("hung twice .*step 10", run.stderr)


# ---------------------------------------------------------------- the end, with real workers

RETURNS = """
import os, time, resilient
@resilient.train
def main(job):
    print('in', flush=True)
    while job.rank == 1 and not os.path.exists('go'):
        time.sleep(0.01)
main()
time.sleep(float(os.environ.get('AFTER_S', '0')))
print('after', flush=True)
"""


def stop_a_finished_rank(run: Run) -> int:
    """Stop rank 0 of RETURNS while it waits for rank 1, and return its pid."""
    run.wait_line("in", 2)
    wait_until(lambda: run.events("WorkerFinished"), "rank 0 finishes", run._seen)
    os.kill(pid := run.pids()[0], signal.SIGSTOP)
    return pid


@pytest.mark.slow
def test_a_finished_rank_that_does_not_return_is_noticed(launch: Launcher) -> None:
    launch.script(RETURNS)
    run = launch("--nproc-per-node", 2, "--first-step-timeout", 4, "script.py")
    stop_a_finished_rank(run)
    (launch.base / "go").touch()
    assert run.wait() == 128 + 9
    assert ": rank 0 is stopped (SIGSTOP)" in run.stderr, run.stderr


@pytest.mark.slow
def test_hang_detection_can_be_off(launch: Launcher) -> None:
    """The same hang ends another job in the meantime, which has a much longer limit."""
    launch.script(RETURNS)
    options = ("--nproc-per-node=2", "--spares=0")
    run = launch(*options, "--hang-timeout=off", "--first-step-timeout=0.3", "script.py")
    watched = launch(*options, "--first-step-timeout=3", "script.py")
    pid, _ = map(stop_a_finished_rank, (run, watched))
    (launch.base / "go").touch()
    assert watched.wait() == 128 + 9 and watched.events("WorkersHung")
    assert run.status is None and run.events("WorkersHung") == []
    os.kill(pid, signal.SIGCONT)
    assert run.wait() == 0 and run.stdout.count("after") == 2, run.stderr


@pytest.mark.slow
def test_what_comes_after_main_takes_as_long_as_it_likes(launch: Launcher) -> None:
    launch.script(RETURNS)
    (launch.base / "go").touch()
    options = ("--hang-timeout", 1, "--first-step-timeout", 3)
    run = launch("--nproc-per-node", 2, *options, "script.py", env={"AFTER_S": "3.5"})
    assert run.wait() == 0, run.stderr
    assert run.stdout.count("after") == 2
    finished_s = run.events("WorkerFinished")[-1]["now"]  # on a busy machine, the start may be late
    assert [hung for hung in run.events("WorkersHung") if hung["now"] >= finished_s] == []


IMPORTS = """
import os, time, torch, resilient
data = torch.utils.data.TensorDataset(torch.ones(8, 1))
@resilient.train
def main(job):
    import this  # prints when it is imported
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = job.loader(data, 2)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for epoch in job.epochs(1):
        for x, in loader:
            while job.step == 1 and not os.path.exists('go'):
                time.sleep(0.01)
            model(x).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
main()
"""


HANGS = """
import time, torch, resilient
import torch.distributed as dist

class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return 90
    def __getitem__(self, index):
        while index == LAST:
            time.sleep(1)
        return torch.ones(1)

@resilient.train
def main(job):
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = job.loader(Samples(), 2, num_workers=1)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for epoch in job.epochs(1):
        for x in loader:
            if job.step == 3 and job.rank == 1:
                dist.broadcast(torch.ones(1), src=0)
            elif job.step == 3:
                dist.all_reduce(torch.ones(1))
            model(x).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
if __name__ == "__main__":
    # A fork server imports this script now, and not within the short hang timeout.
    torch.multiprocessing.Process(target=int).start()
    main()
"""


@pytest.mark.slow  # tests/jobs/launcher/workers/test_stacks.py has such sentences
@pytest.mark.parametrize(
    ("last", "cause"),
    [
        (
            -1,
            "the ranks wait for each other at different places: rank 1 in broadcast "
            "(script.py:22), ranks 0 and 2 in all_reduce (script.py:24)",
        ),
        (
            7,
            "rank 1 has been in __getitem__ (script.py:10) for N s; "
            "ranks 0 and 2 wait for it in all_reduce (script.py:25)",
        ),
    ],
    ids=["different collectives", "process of the data loader"],
)
def test_where_a_job_hangs(launch: Launcher, last: int, cause: str) -> None:
    launch.script(HANGS.replace("LAST", str(last)))
    options = ("--hang-timeout", 1, "--first-step-timeout", 3)
    run = launch("--nproc-per-node", 3, *options, "script.py")
    assert run.wait() == 1
    assert f": {cause}\n" in re.sub(r"for \d+ s", "for N s", run.stderr), run.stderr


def test_a_spare_imports_what_the_train_function_imports(launch: Launcher) -> None:
    launch.script(IMPORTS)
    run = launch("--nproc-per-node", 1, "--spares", 1, "script.py")
    run.wait_line("The Zen of Python", 2)
    (launch.base / "go").touch()
    assert run.wait() == 0, run.stderr
