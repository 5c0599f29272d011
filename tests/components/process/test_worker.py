"""The generation loop with real processes: what a worker answers, and that the result is exact."""

import os
import signal
import sys
from pathlib import Path

import pytest

from resilient.core.protocol import events as ev
from resilient.core.protocol import startup, wire
from resilient.core.protocol.model import StateCopy
from resilient.core.protocol.storage import (
    CheckpointOptions,
    Persist,
    Persisted,
    ScanCheckpoints,
    StorageSettings,
)
from tests.components.harness import Agent, Worker, memory, run_alone
from tests.support import commands
from tests.support.forms import slow
from tests.support.references import References
from tests.support.waiting import wait_until
from tests.support.warm import WarmServer

TOY = Path(__file__).with_name("toy.py")
STEPS = 12


def lines(directory: Path, name: str) -> list[list[str]]:
    path = directory / name
    return [line.split() for line in path.read_text().splitlines()] if path.exists() else []


@pytest.fixture
def unbroken(references: References, warm: WarmServer) -> str:
    """Digest of the final parameters of a run in which nothing happens."""
    finals = lines(references(TOY, lambda directory: run_unbroken(directory, warm)), "final")
    assert len(finals) == 4 and len({final[2] for final in finals}) == 1
    return finals[0][2]


def run_unbroken(directory: Path, warm: WarmServer) -> None:
    with Agent(directory, warm) as agent:
        workers = agent.launch(TOY, 4, OUT=str(directory))
        agent.start(0, workers)
        reports = agent.wait_all(ev.WorkerFinished, 0, workers)
        assert [report.step for report in reports] == [STEPS] * 4
        for worker in workers:
            kinds = [
                type(message) for _, message in worker.messages if isinstance(message, ev.Event)
            ]
            assert kinds == [
                ev.WorkerReady,
                ev.WorkerJoined,
                ev.WorkerRestored,
                ev.WorkerStepped,
                ev.WorkerFinished,
            ]
            assert worker.of(ev.WorkerStepped)[0].step == 1
            assert worker.of(wire.NetworkVariables)[0].values["NCCL_IB_HCA"] == "mlx5"
        agent.close()


def finish(
    agent: Agent, generation: int, ranks: list[Worker], directory: Path, expected: str
) -> None:
    """Waits until all have finished, closes, and compares the parameters."""
    agent.wait_all(ev.WorkerFinished, generation, ranks)
    agent.close()
    finals = {final[0]: final[1:] for final in lines(directory, "final")}
    assert finals == {str(rank): [str(STEPS), expected] for rank in range(len(ranks))}
    assert sorted(pid for (pid,) in lines(directory, "after")) == sorted(
        str(worker.pid) for worker in ranks
    )


def resume_point_of(reports: list[ev.WorkerInterrupted], ranks: list[Worker], new: list[Worker]):
    """As the coordinator does: the newest checkpoint, and who holds it."""
    step = max(state_copy.step for report in reports for state_copy in report.state_copies)
    source_ranks = [
        new.index(worker)
        for worker, report in zip(ranks, reports, strict=True)
        if any(state_copy.step == step for state_copy in report.state_copies)
    ]
    return memory(step, *sorted(source_ranks))


@pytest.mark.slow
def test_a_waiting_worker_looks_at_the_disk_when_it_is_asked(
    tmp_path: Path, warm: WarmServer
) -> None:
    """What was written since it was ready, by ranks that may be gone with their node."""
    directory = tmp_path / "checkpoints"
    with Agent(tmp_path, warm) as agent:
        checkpoints = CheckpointOptions(str(directory), 0)
        settings = StorageSettings(checkpoints=checkpoints).into(startup.WorkerSettings())
        environment = {"OUT": str(tmp_path), **startup.as_variable(settings)}
        rank, spare = agent.launch(TOY, 2, **environment)
        assert spare.of(ev.WorkerReady)[0].durable_step is None
        agent.tell(ScanCheckpoints(wire.SELF), spare)
        agent.wait(lambda: spare.of(Persisted), "an answer")
        assert spare.of(Persisted)[0].step is None
        agent.start(0, [rank])
        agent.wait_all(ev.WorkerFinished, 0, [rank])
        agent.tell(Persist(wire.SELF, STEPS, rank.of(ev.WorkerFinished)[0].state_copies), rank)
        agent.wait(lambda: rank.of(Persisted), "a checkpoint")
        assert rank.of(Persisted)[0].step == STEPS
        agent.tell(ScanCheckpoints(wire.SELF), spare)
        agent.wait(lambda: len(spare.of(Persisted)) == 2, "another answer")
        assert spare.of(Persisted)[1].step == STEPS
        agent.close()


@pytest.mark.slow
def test_a_killed_rank_is_replaced(tmp_path: Path, warm: WarmServer, unbroken: str) -> None:
    with Agent(tmp_path, warm) as agent:
        workers = agent.launch(TOY, 5, OUT=str(tmp_path), TOY="wait:0:2:5")
        spare, ranks = workers[4], workers[:4]
        agent.start(0, ranks)
        victim = ranks[2]
        agent.wait(lambda: lines(tmp_path, "waits"), "the step after the checkpoint of step 5")
        agent.kill(victim)
        agent.abort(0)
        survivors = [ranks[0], ranks[1], ranks[3]]
        reports = answers(agent, 0, survivors)
        new = [ranks[0], ranks[1], spare, ranks[3]]
        agent.start(1, new, resume_point_of(reports, survivors, new))
        finish(agent, 1, new, tmp_path, unbroken)
        assert spare.of(ev.WorkerRestored, 1)


def answers(agent: Agent, generation: int, ranks: list[Worker]) -> list:
    """The one report of each: Interrupted, Failed or Finished."""
    kinds = (ev.WorkerInterrupted, ev.WorkerFailed, ev.WorkerFinished)

    def of(worker: Worker) -> list:
        return [report for kind in kinds for report in worker.of(kind, generation)]

    agent.wait(lambda: all(of(worker) for worker in ranks), f"reports on generation {generation}")
    found = [of(worker) for worker in ranks]
    assert all(len(reports) == 1 for reports in found), found
    return [reports[0] for reports in found]


@pytest.mark.slow
def test_an_exception_is_reported_and_the_same_process_goes_on(
    tmp_path: Path, warm: WarmServer, unbroken: str
) -> None:
    with Agent(tmp_path, warm) as agent:
        ranks = agent.launch(TOY, 4, OUT=str(tmp_path), TOY="raise")
        agent.start(0, ranks)
        (failed,) = agent.wait_all(ev.WorkerFailed, 0, [ranks[1]])
        agent.abort(0)
        reports = answers(agent, 0, ranks)
        assert failed.error.type_name == "builtins.ValueError"
        assert failed.error.frame.startswith(str(TOY)) and " in train" in failed.error.frame
        assert (
            "the toy's own" in failed.error.text
            and "resilient/core/process" not in failed.error.text
        )
        assert not failed.in_collective
        assert failed.step == 5 and failed.state_copies == (StateCopy(5, "live", 0),)
        agent.start(1, ranks, resume_point_of(reports, ranks, ranks))
        finish(agent, 1, ranks, tmp_path, unbroken)


@pytest.mark.slow
def test_an_error_that_ends_the_job_is_raised_out_of_main(tmp_path: Path, warm: WarmServer) -> None:
    with Agent(tmp_path, warm) as agent:
        ranks = agent.launch(TOY, 4, OUT=str(tmp_path), TOY="raise-always")
        agent.start(0, ranks)
        agent.wait_all(ev.WorkerFailed, 0, [ranks[1]])
        agent.abort(0)
        reports = answers(agent, 0, ranks)
        # If the abort is late, a closed connection can end the collective of another rank first.
        is_own = [isinstance(its, ev.WorkerFailed) and not its.in_collective for its in reports]
        assert is_own == [False, True, False, False], reports
        agent.tell(wire.EndScript(1, "the same error again"))
        agent.wait(lambda: not agent.alive, "the end of all")
        assert [worker.status for worker in ranks] == [1, 1, 1, 1]
        assert "ValueError: the toy's own" in ranks[1].log.read_text()
        others = [ranks[0], ranks[2], ranks[3]]
        assert all("Traceback" not in worker.log.read_text() for worker in others)


@pytest.mark.slow
def test_a_swallowed_error_is_met_again(tmp_path: Path, warm: WarmServer, unbroken: str) -> None:
    """The job also has patches of libraries, and a torch that cannot put fills off."""
    habits = "swallow wait:0:3:5 libraries other-torch"
    with Agent(tmp_path, warm) as agent:
        workers = agent.launch(TOY, 5, OUT=str(tmp_path), TOY=habits)
        ranks = workers[:4]
        agent.start(0, ranks)
        agent.wait(lambda: lines(tmp_path, "waits"), "the step after the checkpoint of step 5")
        agent.kill(ranks[3])
        agent.wait(lambda: lines(tmp_path, "swallowed"), "an error to be swallowed")
        agent.abort(0)
        reports = answers(agent, 0, ranks[:3])
        assert all(isinstance(report, ev.WorkerInterrupted) for report in reports), reports
        swallowed = [rank for (rank,) in lines(tmp_path, "swallowed")]
        assert len(swallowed) == len(set(swallowed)), "a rank has got a further batch"
        new = [*ranks[:3], workers[4]]
        resume_point = resume_point_of(reports, ranks[:3], new)
        agent.start(1, new, resume_point)
        finish(agent, 1, new, tmp_path, unbroken)
    once = ["group", "late", "early"]
    assert sorted(lines(tmp_path, "calls")) == [[*once * count, "wait"] for count in (2, 2, 2, 1)]
    assert ranks[0].log.read_text().count("initialises the weights again") == 1


@pytest.mark.slow
@pytest.mark.parametrize("at", [slow("joining"), slow("building"), "restoring"])
def test_a_second_fault_during_recovery(
    tmp_path: Path, warm: WarmServer, unbroken: str, at: str
) -> None:
    """The replacement stops itself in each phase; the survivors come out, with their state."""
    with Agent(tmp_path, warm) as agent:
        workers = agent.launch(TOY, 6, OUT=str(tmp_path), TOY="gather-in-main wait:0:1:4")
        ranks = workers[:4]
        agent.start(0, ranks)
        # Without the victim's record of this step, the job would have to go further back.
        agent.wait(lambda: lines(tmp_path, "waits"), "the step after the checkpoint of step 4")
        agent.kill(ranks[1])
        agent.abort(0)
        survivors = [ranks[0], ranks[2], ranks[3]]
        reports = answers(agent, 0, survivors)
        new = [ranks[0], workers[4], ranks[2], ranks[3]]
        resume_point = resume_point_of(reports, survivors, new)
        injection = f"stop:rank=1,generation=1,at={at}"
        agent.start(1, new, resume_point, injections=[injection])
        agent.wait(lambda: workers[4].page.read().fault_ns, "the injection to strike")
        agent.abort(1, *survivors)
        again = answers(agent, 1, survivors)
        assert all(isinstance(report, ev.WorkerInterrupted) for report in again), again
        # One that was a step behind may not have got the cut's step yet; who had it has it still.
        held, holds = (
            [
                any(state_copy.step == resume_point.step for state_copy in report.state_copies)
                for report in its
            ]
            for its in (reports, again)
        )
        assert any(held) and all(kept for had, kept in zip(held, holds, strict=True) if had), again
        agent.kill(workers[4])
        new[1] = workers[5]
        agent.start(2, new, resume_point_of(again, survivors, new))
        finish(agent, 2, new, tmp_path, unbroken)


@pytest.mark.slow
def test_an_abort_before_the_entry_is_honoured(
    tmp_path: Path, warm: WarmServer, unbroken: str
) -> None:
    with Agent(tmp_path, warm) as agent:
        ranks = agent.launch(TOY, 4, OUT=str(tmp_path))
        for worker in ranks:
            os.kill(worker.pid, signal.SIGSTOP)
        agent.start(0, ranks)
        agent.abort(0)
        for worker in ranks:
            os.kill(worker.pid, signal.SIGCONT)
        reports = answers(agent, 0, ranks)
        assert all(isinstance(report, ev.WorkerInterrupted) for report in reports), reports
        assert all(report.state_copies == () and report.step == 0 for report in reports)
        agent.start(1, ranks)
        finish(agent, 1, ranks, tmp_path, unbroken)


ABORTED_WHILE_CONNECTING = """
import socket, sys
import resilient
from resilient.core.devices import groups
from tests.support.waiting import ENDLESS_S

def connect(host, port, check):
    client = sys._getframe(1).f_locals["client"]
    with socket.create_connection((host, port)) as connection:
        print("connecting", flush=True)
        client.wait_abort(0, ENDLESS_S)
        assert connection.recv(1) == b""
        print("rounds:", client._num_rounds, flush=True)
    check()

groups.connect = connect
resilient.train(lambda job: None)()
"""


def test_an_abort_gives_a_rank_some_time_to_connect(tmp_path: Path, warm: WarmServer) -> None:
    """If the connection ends at once, torch tries again until the rank is killed as hanging."""
    (tmp_path / "script.py").write_text(ABORTED_WHILE_CONNECTING)
    with Agent(tmp_path, warm) as agent:
        (rank,) = agent.launch(tmp_path / "script.py")
        agent.start(0, [rank])
        wait_until(lambda: "connecting" in rank.log.read_text(), "it connects", rank.log.read_text)
        agent.abort(0)
        assert isinstance(answers(agent, 0, [rank])[0], ev.WorkerInterrupted)
        assert int(rank.log.read_text().partition("rounds:")[2].split()[0]) > 100


@pytest.mark.slow
def test_a_fault_after_the_loop_repeats_the_last_step(
    tmp_path: Path, warm: WarmServer, unbroken: str
) -> None:
    """Three ranks have returned from the train function, and wait for rank 1 to commit the step."""
    with Agent(tmp_path, warm) as agent:
        ranks = agent.launch(
            TOY, 4, OUT=str(tmp_path), TOY="wait-at-end", **agent.checkpoints(1000)
        )
        agent.start(0, ranks)
        agent.wait(lambda: len(lines(tmp_path, "final")) == 3, "three ranks return")
        agent.abort(0)
        reports = answers(agent, 0, ranks)
        assert all(isinstance(report, ev.WorkerInterrupted) for report in reports), reports
        resume_point = resume_point_of(reports, ranks, ranks)
        assert resume_point.step == STEPS - 1
        agent.start(1, ranks, resume_point)
        finish(agent, 1, ranks, tmp_path, unbroken)


def test_an_abort_in_a_finalizer_ends_the_section_silently(
    tmp_path: Path, warm: WarmServer
) -> None:
    with Agent(tmp_path, warm) as agent:
        (rank,) = agent.launch(TOY, OUT=str(tmp_path), TOY="finalizer")
        agent.start(0, [rank])
        agent.wait(lambda: lines(tmp_path, "waits"), "the finalizer")
        agent.abort(0)
        assert isinstance(answers(agent, 0, [rank])[0], ev.WorkerInterrupted)
        printed = rank.log.read_text()
        assert "Interrupted" not in printed and "the toy's own" in printed, printed


@pytest.mark.slow
def test_a_finished_rank_is_entered_again(tmp_path: Path, warm: WarmServer) -> None:
    """The first abort finds three ranks in the last vote, and the second one all finished."""
    with Agent(tmp_path, warm) as agent:
        ranks = agent.launch(TOY, 4, OUT=str(tmp_path), TOY="own-batches wait-at-end")
        agent.start(0, ranks)
        agent.wait(lambda: len(lines(tmp_path, "final")) == 3, "three ranks return")
        for generation, kind in enumerate([ev.WorkerInterrupted, ev.WorkerFinished]):
            agent.abort(generation)
            reports = answers(agent, generation, ranks)
            assert all(isinstance(report, kind) for report in reports), reports
            assert {report.step for report in reports} == {STEPS}
            agent.start(generation + 1, ranks, resume_point_of(reports, ranks, ranks))
            agent.wait_all(ev.WorkerFinished, generation + 1, ranks)
        agent.close()
        finals = [final[1:] for final in lines(tmp_path, "final")]
        assert finals == [[str(STEPS), finals[0][1]]] * (3 + 4 + 4)
        assert len(lines(tmp_path, "after")) == 4
        assert len({entry[0] for entry in lines(tmp_path, "entries")}) == 4


@pytest.mark.slow
def test_a_signal_is_reported_even_inside_a_collective(tmp_path: Path, warm: WarmServer) -> None:
    with Agent(tmp_path, warm) as agent:
        ranks = agent.launch(TOY, 4, OUT=str(tmp_path), TOY="stop-after-restore")
        agent.start(0, ranks)
        agent.wait_all(ev.WorkerRestored, 0, ranks)
        agent.kill(ranks[0], signal.SIGTERM)
        agent.kill(ranks[1], signal.SIGINT)
        agent.wait(lambda: ranks[0].of(wire.GotSigterm) and ranks[1].of(ev.DrainRequested), "both")
        assert not ranks[0].of(ev.DrainRequested)
        assert ranks[1].of(ev.DrainRequested) == [ev.DrainRequested(signal.SIGINT)]
        agent.abort(0, ranks[0], ranks[1], ranks[3])
        answers(agent, 0, [ranks[0], ranks[1], ranks[3]])
        agent.tell(wire.EndScript(75, "drained"), ranks[0], ranks[1], ranks[3])
        agent.kill(ranks[2])
        agent.wait(lambda: not agent.alive, "the end of all")
        assert [ranks[i].status for i in (0, 1, 3)] == [75, 75, 75]


@pytest.mark.slow
def test_modules_that_main_initialises_itself(tmp_path: Path, warm: WarmServer) -> None:
    """They are built anew at each entry, and the trained weights survive it."""
    results = []
    for num_aborts in (0, 2):
        directory = tmp_path / str(num_aborts)
        directory.mkdir()
        with Agent(directory, warm) as agent:
            waits = [f"wait:{number}:0:{3 + 3 * number}" for number in range(num_aborts)]
            toy = " ".join(["own-init", *waits])
            ranks = agent.launch(TOY, 4, OUT=str(directory), TOY=toy)
            agent.start(0, ranks)
            for generation in range(num_aborts):
                wait_step(agent, ranks[0], 3 + 3 * generation)
                agent.abort(generation)
                reports = answers(agent, generation, ranks)
                agent.start(generation + 1, ranks, resume_point_of(reports, ranks, ranks))
            agent.wait_all(ev.WorkerFinished, num_aborts, ranks)
            agent.close()
            results.append({tuple(final[1:]) for final in lines(directory, "final")})
    assert len(results[0]) == 1 and results[0] == results[1]


def wait_step(agent: Agent, worker: Worker, step: int) -> None:
    agent.wait(lambda: worker.page.read().step >= step, f"step {step} of {worker.told()}")


def resources(worker: Worker) -> tuple[int, int]:
    """Open descriptors and threads."""
    base = Path(f"/proc/{worker.pid}")
    return len(list((base / "fd").iterdir())), len(list((base / "task").iterdir()))


def wait_connected(agent: Agent, ranks: list[Worker]) -> None:
    """Waits for five more steps: gloo opens a connection when a step first needs it."""
    goals = [(worker, worker.page.read().step + 5) for worker in ranks]
    agent.wait(lambda: all(w.page.read().step >= goal for w, goal in goals), "five more steps")


@pytest.mark.slow
def test_nothing_grows_over_many_generations(tmp_path: Path, warm: WarmServer) -> None:
    num_generations = 100
    with Agent(tmp_path, warm) as agent:
        ranks = agent.launch(TOY, 4, OUT=str(tmp_path), STEPS="100000", **agent.checkpoints(1000))
        resume_point, seen = None, []

        def has_not_grown() -> bool:
            """While all ranks train, since severed connections are held until then.

            gloo loses an operation in about one of 100 generations, and the group of a lost
            operation lives on for half an hour. What leaks in every generation adds up to more.
            """
            most = [tuple(map(max, *of_rank)) for of_rank in zip(*seen, strict=True)]
            pairs = zip(map(resources, ranks), most, strict=True)
            allowed = num_generations // 2
            return all(
                a <= b + allowed for now, before in pairs for a, b in zip(now, before, strict=True)
            )

        for generation in range(num_generations):
            agent.start(generation, ranks, *([resume_point] if resume_point else []))
            agent.wait_all(ev.WorkerStepped, generation, ranks)
            if 4 <= generation < 12:
                wait_connected(agent, ranks)
                seen.append([resources(worker) for worker in ranks])
            if generation == num_generations - 1:
                agent.wait(has_not_grown, f"no more than in {seen}")
            agent.abort(generation)
            resume_point = resume_point_of(answers(agent, generation, ranks), ranks, ranks)
            agent.stores.pop(generation)
        agent.tell(wire.EndScript(1, "enough"))
        agent.wait(lambda: not agent.alive, "the end of all")


# ---------------------------------------------------------------- without an agent


def test_without_any_launcher_one_rank_trains(tmp_path: Path, warm: WarmServer) -> None:
    environment = {"RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}
    printed = run_alone(warm, tmp_path / "log", TOY, OUT=str(tmp_path), **environment)
    assert printed.count("launched without resilient-run") == 1
    assert [final[:2] for final in lines(tmp_path, "final")] == [["0", str(STEPS)]]


def test_importing_the_package_does_not_import_torch() -> None:
    code = "import sys, resilient; sys.exit('torch' in sys.modules)"
    assert commands.run([sys.executable, "-c", code], timeout_s=60).returncode == 0
