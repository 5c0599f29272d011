"""Every kind of fault on one machine, with real processes, compared with an unbroken run.

At an unchanged world size "equal" is bitwise: parameters, BatchNorm's buffers, AdamW's moments, on
every rank, with dropout on each rank's own random numbers. Some jobs have NOISE instead, if another
job compares the bits after the same kind of fault.
"""

import os
import re
import signal

import pytest

from resilient_run.report.history import History
from resilient_run.report.journal import find_journal
from resilient_run.report.text.whole import summary_text
from tests.jobs.launcher.harness import (
    children_of,
    descendants_of,
    store_processes,
    wait_while_written,
)
from tests.jobs.recovery.harness import (
    GATE,
    NOISE,
    assert_few_steps_repeated,
    assert_same_but_for_noise,
    assert_same_samples,
    assert_same_state,
    at_gate,
    kill_at_once,
    open_gate,
)
from tests.support.forms import slow
from tests.support.incidents import causes_in, gather_journals, incident_rows

pytestmark = pytest.mark.any_device

HANG = "--hang-timeout=2"
"""On a busy machine, this timer can also end a healthy generation. The bits must still be right."""
MAX_FALSE_ALARMS = 2
ENTER = "--first-step-timeout=10"
SHORT = ("--steps=12",)
STEADY = (*SHORT, "--no-dropout", "--no-batch-norm")
"""With these arguments, only the rounding depends on the number of ranks."""


def recovered(
    launch, unbroken, *options, arguments=(), neutral=(), num_ranks=4, generations=2, tolerance=None
):
    """Run with the options, and assert that the job ended as if nothing had happened.

    Args:
        neutral: further arguments of the script, which do not change what it computes, except
            for NOISE.
    """
    expected = unbroken(*arguments, num_ranks=num_ranks)
    job = launch(*options, arguments=(*arguments, *neutral), num_ranks=num_ranks)
    run = job.wait()
    assert run.code == 0 and not run.missed, run.text()
    if HANG in options:
        assert generations <= run.generations <= generations + MAX_FALSE_ALARMS, run.text()
    else:
        allowed = generations if isinstance(generations, tuple) else (generations,)
        assert run.generations in allowed, run.text()
    if NOISE in neutral:
        assert_same_but_for_noise(run, expected)
    else:
        assert_same_state(run, expected, tolerance=tolerance)
        assert_same_samples(run, expected)
    assert_few_steps_repeated(run)
    job.assert_nothing_left()
    return run


def recovered_briefly(launch, unbroken, *options, num_ranks=2, **keywords):
    """Do the same as `recovered` with a short job on few ranks."""
    return recovered(launch, unbroken, *options, arguments=SHORT, num_ranks=num_ranks, **keywords)


def occur_in_order(expected, seen) -> bool:
    """Return whether `seen` has all items of `expected` in this order, and perhaps others."""
    rest = iter(seen)
    return all(item in rest for item in expected)


CRASHES = ("kill", "segv", "exit:code=1", "exit:code=0", "raise")
HANGS = ("stop", "hang-in-python", "hang-holding-the-GIL")


@pytest.mark.parametrize(
    ("first_rank", "kinds"),
    [(0, (*CRASHES, *HANGS[:-1])), slow(2, CRASHES), slow(3, HANGS)],
)
def test_every_kind_of_fault_in_turn(launch, unbroken, first_rank, kinds):
    """Each fault hits the next rank, two steps after the last one."""
    injections = []
    for number, fault in enumerate(kinds):
        kind, _, extra = fault.partition(":")
        where = f"rank={(first_rank + number) % 4},step={2 + 2 * number}"
        injections.append(f"--inject={kind}:{where}" + (f",{extra}" if extra else ""))
    hung = [str((first_rank + kinds.index(kind)) % 4) for kind in kinds if kind in HANGS]
    options = (HANG, *injections) if hung else injections
    neutral = (NOISE,) * (first_rank == 2)
    run = recovered(launch, unbroken, *options, neutral=neutral, generations=1 + len(kinds))
    # A rank that hangs is asked to leave the generation before it is killed.
    num_asked = [4 if fault.startswith("hang") else 3 for fault in kinds]
    aborts = run.effects("AbortGeneration")
    assert occur_in_order(num_asked, [len(abort["workers"]) for abort in aborts]), aborts
    place = r"(?:is stopped \(SIGSTOP\)|[a-z ]+ main \(train_script\.py:\d+\) for \d+ s)"
    began = re.findall(rf"(?:s  +|  then: )rank (\d) {place}; ranks? .* waits? for it", run.stderr)
    num_false_alarms = run.generations - 1 - len(kinds)
    assert occur_in_order(hung, began) and len(began) <= len(hung) + num_false_alarms, run.text()
    if "raise" in kinds:
        failed = run.events("WorkerFailed")
        (raised,) = (event for event in failed if "injected fault" in event["error"]["text"])
        gone = {tuple(event["worker"]) for event in run.events("WorkerExited") if event["status"]}
        assert tuple(raised["worker"]) not in gone, "the process that raised enters again"


@pytest.mark.parametrize(("first", "last"), [slow("kill", "raise"), slow("raise", "kill")])
def test_faults_in_the_first_step_and_in_the_last(launch, unbroken, first, last):
    injections = f"--inject={first}:rank=1,step=0", f"--inject={last}:rank=1,step=11"
    neutral = (NOISE,) * (first == "raise")
    recovered_briefly(launch, unbroken, *injections, neutral=neutral, num_ranks=3, generations=3)


def test_killed_inside_and_after_the_optimizer_step(launch, unbroken):
    places = ((0, "optimizer"), (3, "after-step"), (3, "optimizer"), (0, "after-step"))
    injections = [
        f"--inject=kill:rank={rank},step={4 + 4 * number},at={at}"
        for number, (rank, at) in enumerate(places)
    ]
    recovered(launch, unbroken, *injections, neutral=(NOISE,), generations=5)


@pytest.mark.slow
def test_killed_in_a_logged_loss_after_the_optimizer_step(launch, unbroken):
    """Every survivor has made its optimizer step, so only a copy has the checkpoint."""
    injections = [f"--inject=kill:rank=2,step={step},at=after-step" for step in (0, 1, 10)]
    neutral = ("--logged-loss",)
    recovered_briefly(launch, unbroken, *injections, neutral=neutral, num_ranks=3, generations=4)


@pytest.mark.slow
def test_killed_after_a_section_with_a_collective(launch, unbroken):
    neutral = ("--section-every", "5", NOISE)
    run = recovered_briefly(launch, unbroken, "--inject=kill:rank=1,step=6", neutral=neutral)
    assert_few_steps_repeated(run, 6)


@pytest.mark.slow
def test_a_slow_rank_is_named_and_gets_a_new_process(launch, unbroken):
    """The rank becomes slower and slower, and the job trains until it has named the rank.

    A fixed delay can be smaller than the variation between healthy steps on a busy machine.
    """
    delays = [f"--inject=slow:rank=2,generation=0,step={5 * n},seconds=0.04" for n in range(1, 30)]
    job = launch("--slow-ranks=replace", *delays, arguments=("--steps", "0"), num_ranks=3)
    job.wait_until(job.out.exists, "the start")
    wait_while_written(
        lambda: job.ended() or " is slow: " in job.output(), [job.out], job.output, job.process.warm
    )
    job.wait_until(lambda: len(list(job.out.glob("samples-*"))) >= 4, "the new process")
    (job.out / "hurry").touch()
    run = job.wait()
    assert run.code == 0 and run.generations == 2, run.text()
    line = r"step (\d+): rank 2 on \S+ is slow: \d+ ms .* \(mostly computing\)\n"
    named = re.search(line, run.stderr)
    assert named and int(named[1]) > 5, run.text()
    for said in (
        "new process",
        "3 ranks continue",
    ):
        assert said in run.stderr, run.text()
    assert incident_rows(run.stderr)[0].cause.startswith("rank 2 was slow"), run.text()
    num_steps = 1 + max(int(path.name.removeprefix("after-")) for path in run.out.glob("after-*9"))
    assert_same_state(run, unbroken("--steps", str(num_steps), num_ranks=3))


@pytest.mark.slow
@pytest.mark.parametrize("ranks", [(1, 2), (0, 1, 3)], ids=["as spares", "more than spares"])
def test_several_ranks_at_once(launch, unbroken, ranks):
    """Somebody has stopped the spares, which must run again to replace the ranks."""
    job = at_gate(launch, "--spares=2", arguments=SHORT)

    def num_ready() -> int:
        return sum(line.get("event", {}).get("type") == "WorkerReady" for line in job.journal())

    job.wait_until(lambda: num_ready() == 6, "two spares")
    of_ranks = set(job.process.pids().values())
    zygote = next(
        pid for pid in descendants_of(job.process.pid) if of_ranks < set(children_of(pid))
    )
    spares = set(children_of(zygote)) - of_ranks - set(store_processes(job.process.pid).values())
    assert len(spares) >= 2
    for spare in spares:
        os.kill(spare, signal.SIGSTOP)
    kill_at_once(job, *ranks)
    run = open_gate(job)
    assert run.code == 0, run.text()
    assert run.generations == 2, run.text()
    assert_same_state(run, unbroken(*SHORT))
    assert_same_samples(run, unbroken(*SHORT))


@pytest.mark.slow
def test_no_spare(launch, unbroken):
    options = "--spares=0", "--inject=kill:rank=1,step=6"
    assert_few_steps_repeated(recovered_briefly(launch, unbroken, *options, neutral=(NOISE,)), 6)


@pytest.mark.slow  # each process imports torch
def test_started_by_spawn(launch, unbroken):
    recovered_briefly(launch, unbroken, "--start-method=spawn", "--inject=kill:rank=1,step=6")


@pytest.mark.parametrize("rank", [slow(0), slow(3)])
def test_a_survivor_dies_while_the_generation_ends(launch, unbroken, rank):
    """The second fault during a recovery: before the survivor's report, and after it."""
    run = recovered_briefly(
        launch,
        unbroken,
        "--spares=2",
        "--inject=kill:rank=1,step=4",
        f"--inject=kill:rank={rank},generation=0,at=stopping",
        "--inject=kill:rank=1,step=8",
        f"--inject=kill:rank={rank},generation=1,at=waiting",
        neutral=(NOISE,) * (rank == 3),
        num_ranks=4,
        # The waiting rank may be gone before the plan that counts on it, or just after.
        generations=(3, 4),
    )
    assert [event["status"] for event in run.events("WorkerExited")].count(-9) >= 4


BEGINNING = ("joining", "building", "restoring")
REPLACEMENT, SURVIVOR = 1, 2


def second_faults(kind: str, rank: int) -> list[tuple[str, int, str]]:
    return [(kind, rank, at) for at in BEGINNING if (kind, at) != ("raise", "joining")]


SECOND_FAULTS = {
    "replacement-killed": second_faults("kill", REPLACEMENT),
    "survivor-killed": second_faults("kill", SURVIVOR),
    "each-raises": second_faults("raise", REPLACEMENT) + second_faults("raise", SURVIVOR),
    # It takes ten seconds until a rank that was stopped in one of the first places is found.
    "survivor-stopped": second_faults("stop", SURVIVOR),
    "replacement-stopped": second_faults("stop", REPLACEMENT),
}


@pytest.mark.parametrize(
    "name",
    [
        "replacement-killed",
        slow("survivor-killed"),
        slow("each-raises"),
        slow("survivor-stopped"),
        slow("replacement-stopped"),
    ],
)
def test_second_faults_while_the_next_generation_begins(launch, unbroken, name):
    """Rank 1 is killed once for each second fault, which hits the generation that follows."""
    faults = SECOND_FAULTS[name]
    options = ["--spares=2", HANG, ENTER] if "stopped" in name else ["--spares=2"]
    for number, (kind, rank, at) in enumerate(faults):
        options.append(f"--inject=kill:rank={REPLACEMENT},step={1 + 3 * number}")
        options.append(f"--inject={kind}:rank={rank},generation={1 + 2 * number},at={at}")
    neutral, generations = (NOISE,) * name.startswith("replacement"), 1 + 2 * len(faults)
    recovered_briefly(
        launch, unbroken, *options, neutral=neutral, num_ranks=3, generations=generations
    )


@pytest.mark.parametrize("rank", [0, slow(2)])
def test_the_same_error_for_ever_stops_the_job(launch, device, rank):
    job = launch(f"--inject=raise:rank={rank},step=4,times=inf", num_ranks=3)
    run = job.wait()
    assert run.code == 1, run.text()
    moves = device == "cuda" and rank > 0  # after a new process, the rank tries another GPU
    assert run.generations == 3 + moves and not run.effects("ExcludeSlot")
    assert ("moved rank 2 from GPU 2" in run.stderr) == moves
    assert f"rank {rank}" in run.stderr and "step 4" in run.stderr, run.text()
    assert "Traceback" in run.stderr, run.text()
    job.assert_nothing_left()


@pytest.mark.slow
def test_a_rank_that_lost_its_device_gets_another_process(launch, unbroken):
    run = recovered_briefly(launch, unbroken, "--inject=lose-device:rank=1,step=6")
    assert re.search("rank 1 .*device: torch.AcceleratorError", run.stderr), run.text()
    assert ": waited" not in run.stderr, run.text()
    assert len(run.effects("StartWorker")) == 4  # the spare took its rank, and there is a new one
    assert run.events("WorkerExited")[0]["status"] == 71  # by itself: what it printed is written


@pytest.mark.slow
def test_a_rank_that_is_out_of_memory_once_keeps_its_process(launch, unbroken):
    run = recovered_briefly(launch, unbroken, "--inject=out-of-memory:rank=1,step=6")
    assert re.search("rank 1 .*out of memory", run.stderr), run.text()
    assert len(run.effects("StartWorker")) == 3


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["lose-device", "out-of-memory"])
def test_a_device_error_at_one_step_for_ever_stops_the_job(launch, device, kind):
    """In whichever process, and wherever it is seen. A full memory gets a try in new processes."""
    run = launch(f"--inject={kind}:rank=1,step=10,times=inf", num_ranks=2).wait()
    assert run.code == 1, run.text()
    assert run.generations == (3 if kind == "out-of-memory" or device == "cuda" else 2)
    assert "again at step 10" in run.stderr and "Traceback" in run.stderr, run.text()


@pytest.mark.parametrize("kind", [slow("memory"), "disk"])
def test_all_ranks_at_once_go_on_from_a_checkpoint(launch, unbroken, tmp_path, kind):
    """The random numbers of the dropout are those of each rank at the step of the checkpoint."""
    directory = tmp_path / "checkpoints"
    options = ["--memory-checkpoint-every=3"]
    if kind == "disk":
        options = [
            "--memory-checkpoint-every=0", f"--checkpoint-dir={directory}", "--checkpoint-every=10",
            "--checkpoint-keep=1", "--checkpoint-keep-every=10",
        ]  # fmt: skip
    job = at_gate(launch, *options, arguments=(NOISE,) * (kind == "disk"))
    if kind == "disk":
        only_one = {".claims", ".lock", "step-00000010"}  # the writer has removed its hidden files
        job.wait_until(lambda: set(os.listdir(directory)) == only_one, "a checkpoint")
    kill_at_once(job, 0, 1, 2, 3)
    run = open_gate(job)
    assert run.code == 0, run.text()
    assert run.generations == 2, run.text()
    (assert_same_but_for_noise if kind == "disk" else assert_same_state)(run, unbroken())
    assert_same_samples(run, unbroken())
    assert run.effects("PublishPlan")[1]["plan"]["resume_point"]["kind"] == kind
    assert ("from a memory checkpoint" in run.stderr) == (kind == "memory"), run.text()
    kept = sorted(path.name for path in directory.glob("step-*"))
    assert kept == (["step-00000010", "step-00000020"] if kind == "disk" else []), run.text()


@pytest.mark.slow
def test_a_slot_that_dies_three_times_is_excluded(launch, unbroken):
    """The world shrinks to three; the global batch and the sample order hold."""
    run = recovered(
        launch,
        unbroken,
        "--min-world-size=3",
        "--inject=kill:rank=1,step=6,times=3",
        arguments=STEADY,
        generations=4,
        tolerance=1e-4,
    )
    assert [e["slot"][1] for e in run.effects("ExcludeSlot")] == [1]
    assert run.plans()[-1].world_size == 3


@pytest.mark.slow
def test_replace_no_shrinks_at_once(launch, unbroken):
    run = recovered(
        launch,
        unbroken,
        "--replace=no",
        "--inject=kill:rank=0,step=4",
        "--inject=kill:rank=1,step=8",
        arguments=STEADY,
        generations=3,
        tolerance=1e-4,
    )
    assert [member.rank for member in run.plans()[-1].members] == [0, 1]


@pytest.mark.slow
def test_below_the_minimum_the_job_stops(launch):
    options = ("--replace=no", "--min-world-size=2", "--inject=kill:rank=1,step=4")
    run = launch(*options, num_ranks=2).wait()
    assert run.code == 70, run.text()
    assert "minimum" in run.stderr


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["raise", "stop", slow("kill"), "hang-in-python"])
def test_world_of_one(launch, unbroken, kind):
    """The job takes a checkpoint before step 10, which is the last one of its epoch."""
    options = (f"--inject={kind}:rank=0,step=15", *([HANG] if kind in HANGS else []))
    run = recovered(launch, unbroken, *options, num_ranks=1)
    assert 9 <= run.plans()[-1].resume_point.step <= 15, run.text()


@pytest.mark.slow
def test_a_finished_worker_waits_while_another_fails(launch, unbroken):
    """Rank 2 dies after its last step, when rank 0's function has already returned."""
    run = recovered_briefly(launch, unbroken, neutral=("--late-kill-rank=2",), num_ranks=3)
    after = (run.out / "after-main.txt").read_text().split("\n")[:-1]
    assert len(after) == 3 and all(line.endswith("False") for line in after), after


@pytest.mark.parametrize("signum", [signal.SIGTERM, slow(signal.SIGINT)])
def test_asked_to_stop_and_started_again(launch, launcher, unbroken, tmp_path, signum):
    """A health check warns at each start, before there is a leader."""
    check = tmp_path / "fans.sh"
    check.write_text("#!/bin/sh\necho the fans are slow\nexit 1\n")
    check.chmod(0o755)
    options = (f"--checkpoint-dir={tmp_path / 'c'}", "--checkpoint-every=1000")
    options += (f"--health-check={check}",)
    first = at_gate(launch, *options)
    first.signal(signum)
    first.wait_until(lambda: first.process.events("DrainRequested"), "the agent is asked to stop")
    run = open_gate(first, 15)
    assert run.code == 75 and run.stderr.count("asked to stop") == 1, run.text()
    first.assert_nothing_left()

    run = launch(*options).wait()
    assert run.code == 0, run.text()
    step = run.plans()[0].resume_point.step
    assert step >= GATE, "started from the beginning"
    assert f"done: 20 steps, the last {20 - step} in " in run.stderr, run.text()
    (missing,) = History(find_journal(str(run.out / "logs"))).read().missing
    assert f"step {step}," in missing
    text = summary_text(History(find_journal(str(gather_journals(launcher.base)))).read())
    assert text.startswith("done: 20 steps in ") and "missing" not in text, text
    assert not causes_in(text) and "\npaused for " in text, text
    assert "the fans are slow" in text
    assert_same_state(run, unbroken())


@pytest.mark.slow
@pytest.mark.parametrize("num_lost", [1, slow(2)])
def test_asked_to_stop_while_ranks_are_replaced(launch, unbroken, tmp_path, num_lost):
    """Their random numbers, which no other rank has, are in the checkpoint all the same."""
    options = (f"--checkpoint-dir={tmp_path / 'c'}", "--checkpoint-every=1000")
    first = at_gate(launch, *options)
    pids = first.process.pids()
    for rank in range(1, 1 + num_lost):
        os.kill(pids[rank], signal.SIGKILL)
    first.signal(signal.SIGTERM)
    first.wait_until(lambda: first.process.events("DrainRequested"), "the agent is asked to stop")
    run = open_gate(first, 30)
    assert run.code == 75, run.text()
    run = launch(*options).wait()
    assert run.code == 0, run.text()
    assert "lacks the state of" not in run.text()
    assert_same_state(run, unbroken())


def test_agent_killed_leaves_nothing(launch):
    job = at_gate(launch, arguments=("--num-workers", "2"))
    # the zygote, four ranks with two data workers each, two stores, and a spare
    job.wait_until(lambda: len(descendants_of(job.process.pid)) >= 16, "a spare")
    job.signal(signal.SIGKILL)
    assert job.wait().code == -signal.SIGKILL
    job.assert_nothing_left()


@pytest.mark.slow
def test_with_data_workers(launch, unbroken):
    neutral = ("--num-workers", "2")
    recovered_briefly(launch, unbroken, "--inject=kill:rank=1,step=6", neutral=neutral)


@pytest.mark.slow
def test_a_job_of_four_ranks_goes_on_with_three(launch, unbroken, tmp_path):
    """The global batch stays that of the first start, though three ranks cannot share 64 evenly."""
    base = (*STEADY, "--default-replicas")
    options = (f"--checkpoint-dir={tmp_path / 'c'}",)
    first = launch(*options, arguments=(*base, "--steps", "6")).wait()
    assert first.code == 0, first.text()
    # Without --checkpoint-every, the last step is on disk when the job has ended.
    assert f"latest checkpoint: {tmp_path / 'c' / 'step-00000006'}\n" in first.stderr, first.text()
    run = launch(*options, arguments=base, num_ranks=3).wait()
    assert run.code == 0, run.text()
    assert run.effects("PublishPlan")[0]["plan"]["resume_point"]["step"] == 6
    assert_same_state(run, unbroken(*base), tolerance=1e-4)
