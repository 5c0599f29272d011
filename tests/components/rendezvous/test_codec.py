"""Records come back as they were, whatever they are; what is no record is refused."""

import enum
import random
import types
import zlib
from collections.abc import Mapping
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec import structs

from resilient.core.protocol import events as ev
from resilient.core.protocol import installed
from resilient.core.protocol.mesh.parallel import Parallel
from resilient.core.protocol.messages import Extra, extras
from resilient.core.protocol.model import (
    Config,
    Member,
    Plan,
    RankRun,
    ResumeKind,
    ResumePoint,
    Slot,
    StateCopy,
    Version,
    Worker,
    runs_of,
)
from resilient.core.protocol.ranks import MAX_RANKS, Spans, from_ranks, spans
from resilient.core.protocol.wire import WireError
from resilient.ext.machines.messages import Move
from resilient.ext.services.messages import ServiceUse
from resilient_run.core.decisions.cluster import log as ch
from resilient_run.core.decisions.cluster.job_store import JobStore
from resilient_run.core.decisions.job import failover
from resilient_run.core.decisions.job.coordinator import initial
from resilient_run.core.decisions.records import NodeRecords
from resilient_run.core.decisions.state import Durable
from resilient_run.core.rendezvous import codec
from tests.simulation.run import run

"""Without the bounds on wall time that hypothesis has: a busy machine exceeds them."""


def plan(num_nodes: int, per_node: int, generation: int = 7) -> Plan:
    members = tuple(
        Member(
            rank,
            Slot(f"node-{rank // per_node:04}.cluster", rank % per_node),
            Worker(f"node-{rank // per_node:04}.cluster", rank),
        )
        for rank in range(num_nodes * per_node)
    )
    source_ranks = tuple(range(0, len(members), 3))
    return Plan(
        generation, runs_of(members), ("10.1.2.3", 4711), ResumePoint.in_memory(12, source_ranks), 5
    )


def archive(num_nodes: int) -> Durable:
    nodes = [f"node-{number:04}.cluster" for number in range(num_nodes)]
    state = structs.replace(
        initial(Config(max_nodes=num_nodes)),
        nodes=dict.fromkeys(nodes, 8),
        incarnations={node: 1000 + index for index, node in enumerate(nodes)},
        deaths={Slot(node, 3): 1 for node in nodes[::5]},
        records=NodeRecords()
        .change(nodes[::7], num_losses=2)
        .with_faulty(Slot(node, 2) for node in nodes[::9]),
        errors_seen=frozenset({(4, "ValueError", "train.py:3 in main")}),
        resumed_from=((1, Version(5)), (2, Version(9, 1))),
        usual_step_s=0.25,
        committed_step=12,
    )
    return failover.archive(state)


def test_a_plan_of_a_thousand_nodes_is_small() -> None:
    big = plan(1000, 8)
    answered = {node: (1000 + index, 40) for index, node in enumerate(sorted(big.nodes))}
    incarnations = {node: number for node, (number, _) in answered.items()}
    record = ch.Published(big, answered, incarnations, archive(1000))
    data = codec.encode(record)
    assert codec.decode(data) == record
    assert len(data) < 200_000


def test_the_worst_order_of_ranks_is_small_too() -> None:
    """Ranks that were replaced one by one, in any order, so that no two of them are a run."""
    members = list(plan(1000, 8).members)
    numbers = list(range(10**6, 10**6 + len(members)))
    random.Random(3).shuffle(numbers)
    mixed = tuple(Member(m.rank, m.slot, Worker(m.worker.node, numbers[m.rank])) for m in members)
    record = ch.Published(structs.replace(plan(1, 1), runs=runs_of(mixed)))
    data = codec.encode(record)
    assert codec.decode(data) == record
    assert len(data) < 200_000


def seeds(num: int, num_short: int) -> list[Any]:
    """Seeds of random runs, as parameters of a test: after the first few they are slow ones."""
    return [*range(num_short), *(pytest.param(i, marks=pytest.mark.slow)
                                 for i in range(num_short, num))]  # fmt: skip


@pytest.mark.parametrize("seed", seeds(40, 3))
def test_everything_that_a_simulated_cluster_writes_comes_back(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen: list[Any] = []
    reported: list[Any] = []
    write, report = JobStore.write, JobStore.report

    def note_write(self: Any, lease: Any, term: int, record: Any) -> None:
        seen.append(record)
        write(self, lease, term, record)

    def note_report(self: Any, lease: Any, reports: Any) -> None:
        assert codec.decode_reports(codec.encode(reports)) == tuple(reports)
        reported.extend(reports)
        report(self, lease, reports)

    monkeypatch.setattr(JobStore, "write", note_write)
    monkeypatch.setattr(JobStore, "report", note_report)
    run(seed)
    assert seen and reported
    for record in seen:
        back = codec.decode(codec.encode(record))
        if isinstance(record, ch.Published) and record.archive is not None:
            assert back.archive == record.archive
        assert back == record


_text = st.text(max_size=20)
_number = st.integers(0, 2**40)
_worker = st.builds(Worker, _text, _number)
_slot = st.builds(Slot, _text, st.integers(0, 100))
_ranks = st.sets(st.integers(0, 50)).map(from_ranks).map(spans)
_resume_point = st.builds(
    ResumePoint,
    st.sampled_from(ResumeKind),
    _number,
    _ranks,
    _ranks,
    sharding_id=st.just(0) | _number,
)
_degrees = st.sets(st.integers(1, 8), min_size=1).map(sorted).map(tuple)
_parallel = st.builds(
    Parallel,
    _degrees,
    _degrees,
    st.booleans(),
    st.integers(1, 8),
    pipeline_microbatches=st.integers(1, 9),
)
_runs = st.lists(st.builds(RankRun, _text, _number, _number, st.integers(1, 9)), max_size=12).map(
    tuple
)
_plan = st.builds(
    lambda with_mesh, *fields: Plan(
        *fields[:5],
        (1, sum(run.length for run in fields[1]), 1) if with_mesh and fields[1] else None,
        *fields[5:],
    ),
    st.booleans(), _number, _runs, st.tuples(_text, st.integers(0, 65535)), _resume_point,
    _number,
    st.lists(_slot, max_size=3).map(tuple), st.none() | _parallel, st.just(()), st.booleans(),
)  # fmt: skip
_spans = st.sets(st.integers(0, 99)).map(from_ranks).map(spans)


def _any(hint: Any) -> st.SearchStrategy[Any]:
    """Any value of that type, by the hints of its fields."""
    origin, args = get_origin(hint), get_args(hint)
    known = {str: _text, int: _number, bool: st.booleans(), float: st.floats(0, 1e9), Plan: _plan,
             Worker: _worker, Slot: _slot, ResumePoint: _resume_point, Parallel: _parallel,
             Spans: _spans, type(None): st.none()}  # fmt: skip
    if hint in known:
        return known[hint]
    if hint is ev.Alike:
        copies = st.tuples(_any(StateCopy))
        groups = _spans.flatmap(
            lambda spans: st.tuples(*(st.tuples(st.just(s), copies) for s in spans))
        )
        return st.builds(ev.Alike, _any(ev.MemberEvent), _spans, st.none() | groups)
    if origin in (Union, types.UnionType):
        return st.one_of(*map(_any, args))
    if origin is tuple and args[-1] is not ...:
        return st.tuples(*map(_any, args))
    if origin is tuple:
        return st.lists(_any(args[0]), max_size=3).map(tuple)
    if origin is frozenset:
        return st.frozensets(_any(args[0]), max_size=3)
    if origin is Mapping:
        return st.dictionaries(*map(_any, args), max_size=3)
    if hint is Move:
        return st.builds(Move, _number, _slot, _slot)
    if hint is Version:
        return st.builds(Version, _number, _number)
    if origin is Literal:
        return st.sampled_from(args)
    if issubclass(hint, enum.Enum):
        return st.sampled_from(hint)
    if hint is ServiceUse:
        return st.builds(hint, _any(int), _any(int), _any(float), _any(int))
    assert issubclass(hint, msgspec.Struct), hint
    hints = get_type_hints(hint)
    return st.builds(hint, **{name: _field(hint, hints[name]) for name in hint.__struct_fields__})


def _field(holder: type, hint: Any) -> st.SearchStrategy[Any]:
    """Any value of a field. Of the extensions, only those add theirs that name this holder."""
    if hint != installed.Extras:
        return _any(hint)
    kinds = [kind for kind in installed.subclasses(Extra) if holder in kind.holders()]
    values = st.lists(st.one_of(*map(_any, kinds)), max_size=2) if kinds else st.just([])
    return values.map(lambda some: extras(*some))


_event = _any(installed.Event)
_closed = _any(ch.Closed)
_ordered = st.builds(
    ch.Ordered, _number, _number, st.lists(_any(installed.Effect), max_size=5).map(tuple),
    st.dictionaries(_text, _number, max_size=3), st.booleans(),
)  # fmt: skip
_published = st.builds(
    ch.Published, _plan, st.dictionaries(_text, st.tuples(_number, _number), max_size=3),
    st.dictionaries(_text, _number, max_size=3), st.none() | _any(Durable),
)  # fmt: skip


@pytest.mark.slow
@given(st.one_of(_closed, _ordered, _published))
def test_any_record_comes_back(record: Any) -> None:
    assert codec.decode(codec.encode(record)) == record


@given(st.lists(st.tuples(_number, _event), max_size=4).map(tuple))
def test_any_report_comes_back(reports: Any) -> None:
    assert codec.decode_reports(codec.encode(reports)) == reports


@pytest.mark.slow
@pytest.mark.parametrize("kind", [*get_args(installed.Event), *get_args(installed.Effect)])
def test_every_kind_of_event_and_effect_comes_back(kind: Any) -> None:
    @settings(max_examples=10)
    @given(_any(kind))
    def comes_back(value: Any) -> None:
        if kind in get_args(installed.Event):
            told = ((7, value),)
            assert codec.decode_reports(codec.encode(told)) == told
        else:
            order = ch.Ordered(1, 2, (value,))
            assert codec.decode(codec.encode(order)) == order

    comes_back()


def test_what_a_plan_knows_of_itself_is_not_written() -> None:
    """It is kept in the object; a plan that was asked about its nodes is the same plan."""
    asked = plan(3, 2)
    data = codec.encode(ch.Published(asked))
    assert asked.nodes and codec.encode(ch.Published(asked)) == data
    order = ch.Ordered(1, 1, (ev.AnnouncePlan(asked),))
    assert codec.decode(codec.encode(order)) == order


def test_a_text_with_what_is_no_character_is_told_all_the_same() -> None:
    event = ev.WorkerExited(Worker("n\udcff", 1), 1, note="cannot open \udc80.txt")
    ((number, told),) = codec.decode_reports(codec.encode([(3, event)]))
    assert number == 3
    assert told == ev.WorkerExited(Worker(r"n\udcff", 1), 1, note=r"cannot open \udc80.txt")
    state = structs.replace(archive(9), incarnations={"\udc80": 1})
    back: Any = codec.decode(codec.encode(ch.Published(plan(9, 2), archive=state)))
    assert back.archive == structs.replace(state, incarnations={r"\udc80": 1})


@pytest.mark.slow
def test_a_plan_for_the_largest_world_fits_into_one_request() -> None:
    members = list(plan(10_000, 8).members)
    random.Random(3).shuffle(numbers := list(range(10**6, 10**6 + len(members))))
    mixed = tuple(Member(m.rank, m.slot, Worker(m.worker.node, numbers[m.rank])) for m in members)
    big = structs.replace(plan(1, 1), runs=runs_of(mixed))
    incarnations = {node: 10**6 + number for number, node in enumerate(sorted(big.nodes))}
    answered = {node: (number, 40) for node, number in incarnations.items()}
    everybody = tuple(member.worker for member in mixed)
    for record in (
        ch.Published(big, answered, incarnations, archive(10_000)),
        ch.Ordered(4, 2, (ev.AbortGeneration(7, everybody, "a rank died"),), incarnations),
    ):
        data = codec.encode(record)
        assert len(data) < 1_000_000  # etcd takes 1.5 MiB
        assert codec.decode(data) == record
    starts = [ev.StartWorker(m.worker, m.slot) for m in mixed[:500]]
    order = ch.Ordered(4, 2, (ev.AnnouncePlan(big), *starts), incarnations)
    assert len(codec.encode(order)) < 1_000_000
    assert codec.decode(codec.encode(order)) == order


@pytest.mark.security
@settings(max_examples=300)
@given(st.binary(max_size=200), st.sampled_from([b"", b"1", b"2", b"3"]))
def test_what_is_no_record_is_refused(data: bytes, first: bytes) -> None:
    for decode in (codec.decode, codec.decode_reports):
        with pytest.raises(WireError):
            decode(first + data)


@pytest.mark.security
@given(st.one_of(_closed, _ordered, _published), st.data())
def test_a_record_that_was_tampered_with_is_one_or_none(record: Any, draw_from: Any) -> None:
    data = bytearray(codec.encode(record))
    for _ in range(draw_from.draw(st.integers(1, 3))):
        data[draw_from.draw(st.integers(0, len(data) - 1))] = draw_from.draw(st.integers(0, 255))
    for decode in (codec.decode, codec.decode_reports):
        try:
            decode(bytes(data))
        except WireError:
            pass


def _written(**record: Any) -> bytes:
    return b"2" + zlib.compress(msgspec.msgpack.encode(record), 9)


def _published_bytes(runs: Any, sources: Any = (), **more: Any) -> bytes:
    point = {"kind": "memory", "step": 0, "sources": sources}
    plan = {"generation": 1, "runs": runs, "store": ["h", 1], "resume_point": point, **more}
    return _written(type="Published", plan=plan)


@pytest.mark.security
def test_what_unpacks_to_more_than_memory_should_hold_is_refused() -> None:
    bomb = b"2" + zlib.compress(b"\x00" * (codec.MAX_UNPACKED_BYTES + 1), 9)
    with pytest.raises(WireError, match="more than"):
        codec.decode(bomb)
    bomb = b"2" + zlib.compress(b"\x00" * (codec.MAX_REPORTS_BYTES + 1), 9)
    with pytest.raises(WireError, match="more than"):
        codec.decode_reports(bomb)


@pytest.mark.security
def test_a_plan_that_cannot_be_is_refused() -> None:
    for lengths in ([0], [-1], [MAX_RANKS, 1]):
        with pytest.raises(WireError, match="impossible"):
            codec.decode(_published_bytes([["n", 0, 0, length] for length in lengths]))
    runs = [["n", 0, 0, 4]]
    assert codec.decode(_published_bytes(runs, mesh=[2, 1, 2])).plan.mesh == (2, 1, 2)
    wrong: list[Any] = [{"mesh": sizes} for sizes in ([2, 2, 2], [-1, -4, 1], [2, 2])]
    for fields in (*wrong, {"parallel": {"tensor": []}}, {"donors": [[["n", 9], 4]]}):
        with pytest.raises(WireError):
            codec.decode(_published_bytes(runs, **fields))


@pytest.mark.parametrize(
    "ranks", [[[1, 0]], [[-1, 0]], [[5, 6], [6, 7]], [[5, 6], [0, 1]], [[0, 2**62]]]
)
def test_sets_of_ranks_that_cannot_be_are_refused(ranks: Any) -> None:
    with pytest.raises(WireError, match="impossible"):
        codec.decode(_published_bytes([["n", 0, 0, 1]], ranks))
    alike = {"type": "Alike", "event": ev.WorkerJoined(Worker("n", 1), 1), "ranks": ranks}
    with pytest.raises(WireError, match="impossible"):
        codec.decode_reports(codec.encode([(1, alike)]))


@pytest.mark.security
@pytest.mark.parametrize("depth", [10, 100, 300, 480, 600, 900, 5000])
def test_what_is_nested_without_end_is_refused(depth: int) -> None:
    event: Any = {"type": "WorkerJoined", "worker": ["n", 1], "generation": 1}
    data = msgspec.msgpack.encode(event)
    for _ in range(depth):  # as the encoder would, which has a limit of its own
        data = b"\x83\xa4type\xa5Alike\xa5event" + data + b"\xa5ranks\x90"
    record = b"\x91\x92\x01" + data
    with pytest.raises(WireError):
        codec.decode_reports(b"1" + record)


def test_less_or_more_than_a_record_is_refused() -> None:
    for record in (ch.Closed("x" * 3), ch.Closed("x" * 10_000)):
        data = codec.encode(record)
        for size in range(len(data)):
            with pytest.raises(WireError):
                codec.decode(data[:size])
        for more in (b"\x00", b"\xc0", data):
            with pytest.raises(WireError):
                codec.decode(data + more)


def test_reports_are_no_record_and_a_record_no_reports() -> None:
    with pytest.raises(WireError, match="expected"):
        codec.decode(codec.encode([(1, ev.TimePassed())]))
    with pytest.raises(WireError, match="expected"):
        codec.decode_reports(codec.encode(ch.Closed("over")))
    with pytest.raises(WireError, match="expected"):
        codec.decode(codec.encode(ch.NodeGone("n0", 1)))
