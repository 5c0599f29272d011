"""Messages and the journal's events: every one goes out and comes back, nothing else comes in."""

import socket
from typing import Any, get_args
from unittest.mock import Mock

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from resilient.core.protocol import events as ev
from resilient.core.protocol import installed, wire
from resilient.core.protocol.mesh.parallel import Parallel
from resilient.core.protocol.model import (
    ErrorInfo,
    Fault,
    FaultKind,
    Outcome,
    Phase,
    Plan,
    RankRun,
    ResumeKind,
    ResumePoint,
    Slot,
    StateCopy,
    Worker,
)
from resilient.core.protocol.storage import (
    BadCopy,
    ClaimStatus,
    LeaveRandom,
    MayPersist,
    Persist,
    Persisted,
    SaveEnded,
    SaveWanted,
    ScanCheckpoints,
)
from resilient.ext.inject.messages import InjectStart
from resilient.ext.machines.messages import (
    ClearMachine,
    CountFault,
    DistrustCheck,
    JudgeNode,
    ListMachine,
    MoveRanks,
    NameLinks,
    NodeStanding,
    RunNodeTest,
)
from resilient.ext.nan.messages import SkipSteps
from resilient.ext.services.messages import ExcuseRanks
from resilient.ext.trainings.messages import NextTraining, TrainingAsked
from resilient.ext.updates.messages import AnnounceUpdate, Update
from resilient_run.core.journal import flat_json
from resilient_run.core.journal.lines import Record
from resilient_run.core.workers.process import WorkerProcess
from resilient_run.report.journal import parse_record
from tests.unit.decisions.test_coordinator import EXAMPLES

STATE_COPIES = (StateCopy(40, "live"), StateCopy(39, "copy"))
ERROR = ErrorInfo("builtins.ValueError", "train.py:7 in main", "Traceback ...")
RESUME_POINT = ResumePoint.in_memory(40, (0, 2))

HAND_OVER = ev.HandOver(1, 0, ("h", 1), ResumePoint(ResumeKind.MEMORY, 40), True, 30.0)
FROM_WORKER: list[wire.Message] = [
    ev.StateKept(wire.SELF, 1, (StateCopy(40),)),
    ev.ScriptStepped(wire.SELF, 5, 1.5),
    ev.WorkerReady(wire.SELF, durable_step=3),
    ev.WorkerReady(
        wire.SELF, parallel=Parallel(tensor=(2, 1), shard_data=True, step_s=((1, 4, 2, 0.25),))
    ),
    ev.WorkerReady(wire.SELF),
    ev.WorkerJoined(wire.SELF, 1),
    wire.TrainsOn("cpu with ProcessGroupGloo of torch 2.13.0"),
    ev.WorkerRestored(wire.SELF, 1, 0.5),
    ev.WorkerRestored(wire.SELF, 1),
    ev.WorkerStepped(wire.SELF, 1, 41),
    ev.ReturnedEarly(wire.SELF, 1),
    ev.SizeFixed(wire.SELF, 1, "loader divides the data itself"),
    ev.WorkerInterrupted(wire.SELF, 1, 40, STATE_COPIES, 30),
    ev.WorkerFailed(wire.SELF, 1, 40, ERROR, True, STATE_COPIES),
    ev.WorkerFinished(wire.SELF, 1, 40, ()),
    SaveEnded(2, 40),
    Persisted(wire.SELF, 40),
    Persisted(wire.SELF, None, "disk full"),
    Persisted(wire.SELF, None, "not finite", 1, BadCopy(40, "model.weight")),
    ev.DrainRequested(15),
    TrainingAsked(wire.SELF, 1, "why"),
    wire.HandlesStop((15, 2)),
    wire.GotSigterm(),
    wire.Renew({"RANK": "1"}),
    wire.CollectiveFound("all_reduce"),
    wire.ConnectToNextNode(1),
    wire.Imported(("transformers", "transformers.models")),
    wire.NetworkVariables({"NCCL_IB_HCA": "mlx5"}),
    wire.CacheVariables({"TRITON_CACHE_DIR": "/scratch/triton"}),
]
FROM_AGENT: list[wire.Message] = [
    wire.Start(
        1,
        2,
        2,
        4,
        "127.0.0.1",
        29500,
        RESUME_POINT,
        {"RANK": "2"},
        6,
        extras=(InjectStart(("kill:rank=2,step=40",)),),
    ),
    wire.Start(1, 2, 2, 4, "127.0.0.1", 29500, RESUME_POINT, {}, mesh=(2, 1, 2), donors=(0, 3)),
    wire.Donate(1, 0, "127.0.0.1", 29500, RESUME_POINT),
    wire.Abort(1, "rank 2 was killed by signal 9"),
    wire.Pause(1),
    LeaveRandom(40),
    wire.NextNode(1),
    Persist(wire.SELF, 40, (StateCopy(40),)),
    ScanCheckpoints(wire.SELF),
    wire.FindCollective(),
    MayPersist(False),
    SaveWanted(2, 40),
    ClaimStatus(7, False, "another job uses it"),
    ev.GiveState(wire.SELF, HAND_OVER),
    ev.KeepState(wire.SELF, HAND_OVER, (3, 4), 2),
    wire.StopNotice(15),
    wire.Import(("transformers",)),
    wire.ReturnFromMain(),
    NextTraining({"NAME": "value"}),
    wire.EndScript(70, "no copy is left"),
]


def test_every_message_is_tried() -> None:
    assert {type(m) for m in FROM_WORKER} == set(get_args(installed.FromWorker))
    assert {type(m) for m in FROM_AGENT} == set(get_args(installed.FromAgent))


@pytest.mark.parametrize("message", FROM_WORKER, ids=lambda m: type(m).__name__)
def test_a_workers_message_comes_back_as_it_was(message: wire.Message) -> None:
    assert wire.decode_from_worker(wire.encode(message)) == message
    with pytest.raises(wire.WireError):
        wire.decode_from_agent(wire.encode(message))


@pytest.mark.parametrize("message", FROM_AGENT, ids=lambda m: type(m).__name__)
def test_an_agents_message_comes_back_as_it_was(message: wire.Message) -> None:
    back = wire.decode_from_agent(wire.encode(message))
    assert back == message
    if isinstance(back, wire.Start):
        assert isinstance(back.resume_point, ResumePoint) and isinstance(
            back.resume_point.kind, ResumeKind
        )
    with pytest.raises(wire.WireError):
        wire.decode_from_worker(wire.encode(message))


@pytest.mark.security
@settings(max_examples=300)
@given(st.binary(max_size=200), st.integers(0, len(FROM_WORKER) - 1), st.data())
def test_no_bytes_raise_anything_but_a_wire_error(
    noise: bytes, index: int, data: st.DataObject
) -> None:
    good = wire.encode(FROM_WORKER[index])
    at = data.draw(st.integers(0, len(good)))
    for text in (noise, good[:at], good[:at] + noise, good[:at] + noise + good[at + 1 :]):
        try:
            wire.decode_from_worker(text)
        except wire.WireError:
            pass


def test_a_worker_cannot_speak_for_another_one() -> None:
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with ours, theirs:
        process = WorkerProcess(Worker("n0", 3), None, Mock(), Mock(), ours)
        theirs.send(wire.encode(ev.WorkerJoined(Worker("n1", 7), 1)))
        assert process.receive() == ev.WorkerJoined(Worker("n0", 3), 1)


JOINED = {"type": "WorkerJoined", "worker": ["", -1]}
INTERRUPTED = {**JOINED, "type": "WorkerInterrupted", "generation": 1, "step": 2}


@pytest.mark.parametrize(
    "fields",
    [
        JOINED,
        {**JOINED, "generation": "1"},
        {**JOINED, "generation": 1.5},
        {**JOINED, "generation": 1, "worker": "n0"},
        {**INTERRUPTED, "state_copies": [{"step": "x"}]},
        {"type": "NodeLeft", "node": "n1"},
        {"type": "Nothing"},
        {"generation": 1},
        [1, 2],
        None,
    ],
    ids=str,
)
def test_fields_are_checked(fields: Any) -> None:
    with pytest.raises(wire.WireError):
        wire.decode_from_worker(msgspec.msgpack.encode(fields))


def test_what_a_socket_would_refuse_is_refused_here() -> None:
    with pytest.raises(wire.WireError, match="too large"):
        wire.encode(wire.Abort(1, "x" * wire.MAX_MESSAGE_BYTES))


def test_the_order_to_start_does_not_grow_with_the_ranks() -> None:
    """All but one of 100,000 ranks have the state, or all of their shards are lost."""
    in_memory = ResumePoint.in_memory(7, (rank for rank in range(100_000) if rank != 500))
    on_disk = ResumePoint(ResumeKind.DURABLE, 7, lost=((0, 99_999),), num_shards=100_000)
    for point in (in_memory, on_disk):
        start = wire.Start(1, 0, 0, 100_000, "host", 1, point, {})
        assert len(wire.encode(start)) < 500
        assert wire.decode_from_agent(wire.encode(start)) == start


# ---------------------------------------------------------------- journal


@pytest.mark.parametrize("event", EXAMPLES.values(), ids=lambda event: type(event).__name__)
def test_an_event_goes_through_the_journal_and_comes_back(event: ev.Event) -> None:
    record = parse_record(flat_json.encode(Record(0.0, event, Phase.RUNNING, ())))
    assert record is not None
    back = record.event
    assert back == event and type(back) is type(event)
    for name in ("worker", "slot"):
        if hasattr(event, name):
            assert type(getattr(back, name)) is type(getattr(event, name))


PLAN = Plan(1, (RankRun("n0", 0, 0, 1),), ("127.0.0.1", 1), RESUME_POINT)
CAUSE = Fault(FaultKind.RAISED, Worker("n0", 0), 0, 1, 40, 12.5, error=ERROR)
EFFECTS: list[ev.Effect] = [
    ev.OpenStore(1),
    ev.StartWorker(Worker("n0", 0), Slot("n0", 0)),
    ev.PublishPlan(PLAN),
    ev.AnnouncePlan(PLAN),
    ev.AbortGeneration(1, (Worker("n0", 0),), "why"),
    ev.PauseGeneration(1, (Worker("n0", 0),)),
    ev.ReportWaits(1, (Worker("n0", 0),)),
    ExcuseRanks(1),
    ev.DumpStacks((Worker("n0", 0),)),
    ev.TerminateWorker(Worker("n0", 0)),
    ev.KillWorker(Worker("n0", 0), "why"),
    ev.ExcludeSlot(Slot("n0", 0), "why"),
    DistrustCheck("disk", ("n0", "n1")),
    Persist(Worker("n0", 0), 40, (StateCopy(40),)),
    ev.GiveState(Worker("n0", 0), HAND_OVER),
    ev.KeepState(Worker("n0", 0), HAND_OVER, (3, 4), 2),
    ev.NotifyScripts(("n0", "n1")),
    ScanCheckpoints(Worker("n0", 0)),
    ev.Close((Worker("n0", 0),)),
    ev.Stop((Worker("n0", 0),), Outcome.DRAINED, "why"),
    ev.Finish(Outcome.TRAIN_FUNCTION_FAILED, CAUSE, "why"),
    ev.Release("n1", "asked to leave"),
    MoveRanks("moving rank 1"),
    NameLinks("no link is slow"),
    SkipSteps(((7, 7), (20, 24)), "a gradient was not finite"),
    ev.AnswerRelease("n1", "n0", 1, "it stays"),
    ListMachine("m1", "no link"),
    AnnounceUpdate(Update(7, "new", "n0", False, 20, 60.0, cause=CAUSE)),
    ClearMachine("m1"),
    CountFault("m1", ("m0", "m2")),
    RunNodeTest(7, ((("n0", "n1"),),), ("127.0.0.1", 1), 60.0, ("n0",)),
    JudgeNode("n1", NodeStanding.EXCLUDED, "why"),
]


@pytest.mark.parametrize("effect", EFFECTS, ids=lambda effect: type(effect).__name__)
def test_every_effect_can_be_written_to_the_journal(effect: ev.Effect) -> None:
    record = Record(0.0, ev.TimePassed(), Phase.RUNNING, (effect,))
    assert parse_record(flat_json.encode(record)) == record


def test_every_effect_is_tried() -> None:
    assert {type(effect) for effect in EFFECTS} == set(installed.Effect.__args__)
