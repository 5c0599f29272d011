"""With `--rehearse`, a replacement compiles nothing, and the bits stay the same."""

import json
from pathlib import Path

import pytest

from tests.gpu import emulator
from tests.jobs.launcher.harness import event_of
from tests.jobs.recovery.harness import Launch, Run, assert_same_state, open_gate, read_journal
from tests.jobs.recovery.nodes import Nodes
from tests.support.waiting import wait_until

SCRIPT = Path(__file__).with_name("rehearsal_script.py")
OTHER_BITS = ("exact", "stream", "fsdp", "mesh", "tensor", "pipeline", "shapeless")
ENDED = "rehearsal has ended"


def calls_of(job: Launch | Nodes | Run) -> list[dict]:
    path = job.out / "calls.jsonl"
    return [json.loads(line) for line in path.read_text().split("\n")[:-1]] if path.exists() else []


def start(launch, habit: str, *arguments: str) -> Launch:
    arguments = ("--kill=1", f"--habit={habit}", *arguments)
    return launch(
        "--rehearse", "--hang-timeout=off", script=SCRIPT, arguments=arguments, num_ranks=2
    )


def kill_after_rehearsal(launch, unbroken, habit: str, *arguments: str) -> Run:
    """Kill a rank when a spare has rehearsed, and compare the result with an unbroken run.

    The back end of the script changes no bit, so the unbroken run needs no compilation.
    """
    other_bits = [f"--habit={habit}"] if habit in OTHER_BITS else []
    expected = unbroken(*other_bits, script=SCRIPT, num_ranks=2)
    job = start(launch, habit, *arguments)
    job.wait_until(lambda: calls_of(job), "a spare has rehearsed")
    run = open_gate(job)
    assert run.code == 0 and calls_of(run)[0]["is_rehearsal"], run.text()
    assert [call["is_rehearsal"] for call in calls_of(expected)] == [False, False]
    assert_same_state(run, expected)
    return run


def calls_of_spare(run: Run) -> list[tuple[int, int]]:
    """Return the rank and the number of compiled graphs for each call of the first spare."""
    calls = calls_of(run)
    return [(its["rank"], its["num_graphs"]) for its in calls if its["pid"] == calls[0]["pid"]]


@pytest.mark.slow
@pytest.mark.parametrize("habit", ["inside", "outside", "exact", "stream", "fsdp", "pipeline"])
def test_the_replacement_compiles_nothing(launch, unbroken, habit):
    rank = 0 if habit == "fsdp" else 1  # the spare rehearses with the other shard
    run = kill_after_rehearsal(launch, unbroken, habit, "--compile", f"--kill={rank}")
    assert run.generations == 2 and ENDED not in run.stderr, run.text()
    assert calls_of_spare(run) == [(1, 1), (rank, 0)]
    metrics = b"".join(path.read_bytes() for path in run.out.glob("logs/*/metrics/*"))
    assert b"trained" in metrics and b"rehearsed" not in metrics


@pytest.mark.slow
def test_code_that_was_compiled_for_the_rehearsed_rank_is_not_used(launch, unbroken):
    run = kill_after_rehearsal(launch, unbroken, "tensor", "--compile", "--kill=0")
    assert run.generations == 2 and ENDED not in run.stderr, run.text()
    assert calls_of_spare(run) == [(1, 1), (0, 1)]


@pytest.mark.slow
def test_a_recovery_ends_a_rehearsal_that_hangs_in_the_compiler(launch, unbroken):
    job = start(launch, "hang", "--compile")
    job.wait_until((job.out / "hangs").exists, "the rehearsal hangs")
    run = open_gate(job)
    assert run.code == 0 and run.generations == 2 and not run.events("WorkersHung"), run.text()
    assert_same_state(run, unbroken(script=SCRIPT, num_ranks=2))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("habit", "text"), [("gloo", "no other rank"), ("shapeless", "PipelineStage")]
)
def test_an_error_in_a_rehearsal_prints_one_line(launch, unbroken, habit, text):
    """A new gloo group would wait for the other ranks for ever, so it must fail. So must a stage
    that asks another one for its shapes."""
    run = kill_after_rehearsal(launch, unbroken, habit)
    rehearsals = [call for call in calls_of(run) if call["is_rehearsal"]]
    assert 1 <= run.stderr.count(ENDED) <= len(rehearsals)
    assert text in run.stderr.partition(ENDED)[2].splitlines()[0]
    assert "Traceback" not in run.stderr and run.generations == 2, run.text()


@pytest.mark.slow
def test_a_function_that_can_be_called_only_once_continues_in_a_new_process(launch, unbroken):
    run = kill_after_rehearsal(launch, unbroken, "once")
    errors = [event["error"]["text"] for event in run.events("WorkerFailed")]
    assert any("the function before" in text for text in errors), run.text()


@pytest.mark.slow
def test_the_next_spare_does_not_repeat_a_rehearsal_that_has_killed_a_spare(launch, unbroken):
    job = start(launch, "crash")

    def num_ready() -> int:
        return sum(line.get("event", {}).get("type") == "WorkerReady" for line in job.journal())

    job.wait_until(lambda: num_ready() == 4, "the second spare is ready")
    run = open_gate(job)
    assert [its["in_rehearsal"] for its in run.events("WorkerExited")[:2]] == [True, False]
    assert run.code == 0 and run.generations == 2, run.text()
    assert_same_state(run, unbroken(script=SCRIPT, num_ranks=2))


def with_standby(launcher, etcd, out: Path, *arguments: str, num_slots: int, spares: int) -> Nodes:
    """Start two nodes that train up to step 2, and a standby node. The first node leads."""
    options = "--nnodes=2:2", "--rehearse", "--hang-timeout=off", f"--spares={spares}"
    job = Nodes(
        launcher, etcd.endpoint, out, "--hold", *arguments,
        script=SCRIPT, options=options, num_slots=num_slots,
    )  # fmt: skip
    first = job.start()
    wait_until(lambda: "this node leads" in first.stderr, "the election", job.seen)
    job.start()
    wait_until(lambda: events_of(job, "WorkerStepped"), "the job trains", job.seen)
    job.start()
    return job


def replace_second_node(job: Nodes) -> Run:
    job.kill(job.agents[1])
    run = Run.of_agents(job.agents[::2], job.out)
    assert run.code == 0 and run.generations == 2, job.seen()
    return run


def events_of(job: Nodes, kind: str) -> list[dict]:
    events = map(event_of, read_journal(job.agents[0].directory))
    return [its for its in events if its["type"] == kind]


@pytest.mark.slow
@pytest.mark.any_device
def test_a_standby_node_compiles_nothing(launcher, etcd, unbroken, tmp_path, device, emulated_gpus):
    """On GPUs, each worker rehearses on its own one, and the spares of the other nodes on none."""
    has_gpus, habit = device != "cpu", "--habit=mesh"
    size = {"num_slots": 1 + has_gpus, "spares": int(has_gpus)}
    expected = unbroken(habit, script=SCRIPT, num_ranks=2 * size["num_slots"])
    job = with_standby(launcher, etcd, tmp_path / "out", habit, "--compile", **size)
    wait_until(lambda: len(calls_of(job)) >= job.num_slots, "the rehearsals", job.seen)
    rehearsals = calls_of(job)
    if emulated_gpus:

        def used_bytes() -> int:
            usages = dict(emulator.usages(emulated_gpus))
            return sum(sum(usages[its["pid"]].used_bytes) for its in rehearsals)

        wait_until(lambda: not used_bytes(), "the GPUs are empty again", used_bytes)
    run = replace_second_node(job)
    assert ENDED not in run.stderr, job.seen()
    assert [its for its in calls_of(run) if its["is_rehearsal"]] == rehearsals
    assert len({its["device"] for its in rehearsals}) == len(rehearsals) == job.num_slots
    for rehearsal in rehearsals:
        calls = [its for its in calls_of(run) if its["pid"] == rehearsal["pid"]]
        assert [its["num_graphs"] for its in calls] == [1, 0]
        assert calls[1]["device"] == rehearsal["device"]
    assert_same_state(run, expected)


@pytest.mark.slow
@pytest.mark.gpu
def test_a_rehearsal_that_breaks_its_context_costs_only_its_process(
    launcher, etcd, unbroken, tmp_path
):
    job = with_standby(launcher, etcd, tmp_path / "out", "--habit=assert", num_slots=1, spares=0)
    wait_until(lambda: len(events_of(job, "WorkerReady")) == 4, "the next worker", job.seen)
    assert [its["in_rehearsal"] for its in events_of(job, "WorkerExited")] == [True]
    assert_same_state(replace_second_node(job), unbroken(script=SCRIPT, num_ranks=2))
