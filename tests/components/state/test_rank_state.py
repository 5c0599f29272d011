"""Each rank gets its own small state back, in the objects that scripts have."""

import argparse
import enum
import logging
import random
import select
import socket
import tracemalloc
from collections import Counter, defaultdict, deque, namedtuple
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from functools import partial, reduce
from pathlib import Path

import numpy
import pytest
import torch
from torch import nn

import resilient
from resilient.core.protocol.model import LostRecords, ResumeKind, ResumePoint, StateCopy, Version
from resilient.core.protocol.node_memory.images import NodeMemory
from resilient.core.protocol.node_memory.loose import LooseImages
from resilient.core.protocol.record_transfer import RecordSender
from resilient.core.state.encoding import encode
from resilient.core.state.manifest import Metadata
from resilient.core.state.objects.attributes import Attributes
from resilient.core.state.objects.values import _KIND, Converter
from resilient.core.state.protect import Protected
from resilient.core.state.small_state import comparison
from resilient.core.state.small_state.rank_state import RankSnapshot, RankState, RecordsLost
from resilient.core.state.small_state.record import (
    MAX_FIELD_BYTES,
    Outline,
    RankRecord,
    by_sections,
    outline_of,
    record_of,
)
from resilient.core.state.snapshot import StateSnapshot
from resilient.errors import ConfigError
from resilient.ext.script_checks.state import resize_warning
from tests.components.ranks import run_ranks
from tests.components.state.writing import checkpoint_step
from tests.support.waiting import wait_until


class Meter:
    def __init__(self) -> None:
        self.total, self.values = 0.0, []


@dataclass(slots=True)
class Slots:
    total: float = 0.0


class Mode(enum.Enum):
    WARM, COLD = 1, 2


Pair = namedtuple("Pair", "first second")


def attached(
    objects: dict, rank: int = 0, world_size: int = 2, notes: list | None = None, others=()
):
    state = RankState(print if notes is None else notes.append)
    state.attach(objects, others, rank, (world_size,))
    state.begin()
    return state


def commit(state: RankState, step: int) -> RankSnapshot:
    """Read and store the record of a step, as a checkpoint does."""
    of_rank = state.read(0, step=step)
    state.records.store(StateCopy(step), of_rank.record)
    return of_rank


def committed(state: RankState, step: int = 5) -> StateSnapshot:
    record, fields, tensors = commit(state, step)
    metadata = Metadata(record=encode(record), fields=fields)
    return StateSnapshot(step, metadata, others={k: t.clone() for k, t in tensors.items()})


def restored(make, change):
    """Return an object that was changed, and a new one into which its state was restored."""
    old, new = make(), make()
    before = attached({"x": old})
    change(old)
    snapshot = committed(before)
    attached({"x": new}).restore(snapshot, before.records.find(Version(5)))
    return old, new


@pytest.mark.parametrize(
    "value",
    [
        True, float("inf"), 2**80, "text", None, [1, (2.0, "3")], {1: {"a"}}, deque([1, 2], 2),
        Counter("aab"), Path("best.pt"), Mode.COLD, Pair(1, [2]), Slots(3.0), numpy.float32(0.5),
        {"loss": Slots(1.0)}, defaultdict(list, a=[1]),
    ],
    ids=repr,
)  # fmt: skip
def test_a_value_comes_back_with_its_type(value):
    _, new = restored(lambda: resilient.State(x=0), lambda old: setattr(old, "x", value))
    assert new.x == value and type(new.x) is type(value)


def nested(num_levels, wrap=lambda inner: [inner]):
    return reduce(lambda inner, _: wrap(inner), range(num_levels), 0)


def with_cycle():
    value = {}
    value["self"] = [value]
    return value


@pytest.mark.parametrize(
    "make",
    [
        lambda: -(10**5000),
        lambda: nested(64),
        lambda: nested(64, Slots),
        lambda: [2**64, *range(100)],
        lambda: [0.5] * 2_000_000,
        lambda: {"text": bytes(17 << 20)},
    ],
    ids=["integer", "deep list", "deep object", "integers", "long list", "bytes"],
)
def test_a_value_of_an_unusual_size_comes_back_with_a_record_that_fits(make):
    old, new = resilient.State(x=0), resilient.State(x=0)
    before = attached({"stats": old})
    old.x = make()
    snapshot = committed(before)
    attached({"stats": new}).restore(snapshot, before.records.find(Version(5)))
    is_same = new.x == make()  # pytest would print the values
    assert is_same and len(before.records.find(Version(5))) < MAX_FIELD_BYTES


@pytest.mark.parametrize(
    ("make", "line"),
    [
        (lambda: bytes(300 << 20), "stats.x has 300 MiB of strings"),
        (lambda: {"lines": ["x" * 2**20] * 300}, "stats.x has 300 MiB of strings"),
        (lambda: nested(5000), "stats.x has 5,000 levels, and the limit for a protected value"),
        (lambda: nested(40, lambda its: [its, its]), f"has 40 levels with {2**40 - 1:,} parts"),
        (with_cycle, "stats.x.self.0 contains itself"),
    ],
    ids=["bytes", "strings", "deep", "shared", "cycle"],
)
def test_a_value_beyond_a_limit_is_refused_with_its_path_and_its_size(make, line):
    stats = resilient.State(x=0)
    state = attached({"stats": stats})
    stats.x = make()
    with pytest.raises(ConfigError, match=line):
        commit(state, 5)


def test_a_restored_value_beyond_the_limit_continues(monkeypatch):
    old, new = resilient.State(x=bytes(17 << 20)), resilient.State(x=0)
    before = attached({"stats": old})
    snapshot = committed(before)
    monkeypatch.setattr("resilient.core.state.objects.values.MAX_ENCODED_BYTES", 16 << 20)
    after = attached({"stats": new})
    after.restore(snapshot, before.records.find(Version(5)))
    assert len(committed(after, 6).metadata.fields["stats.x"]) == 17 << 20


@pytest.mark.parametrize("size", [1, 4, 1 << 19], ids=["one", "small", "large"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_tensors_come_back(size, dtype):
    old, new = restored(
        lambda: resilient.State(t=torch.zeros(size, 2, dtype=dtype)[:, 0]),
        lambda old: old.t.data.normal_(),
    )
    assert torch.equal(old.t, new.t) and new.t.dtype == dtype


@pytest.mark.parametrize(
    ("make", "draw"),
    [
        (random.Random, lambda its: its.gauss(0, 1)),
        (numpy.random.default_rng, lambda its: its.random()),
        (numpy.random.RandomState, lambda its: its.standard_normal()),
        (torch.Generator, lambda its: torch.rand((), generator=its).item()),
    ],
)
def test_a_generator_continues_alone_and_in_an_object(make, draw):
    old, new = restored(make, draw)
    assert draw(old) == draw(new)

    def make_owner():
        owner = Meter()
        owner.generator = make()
        return owner

    old, new = restored(make_owner, lambda its: draw(its.generator))
    assert draw(old.generator) == draw(new.generator)


def test_objects_are_filled_in_place():
    def change(old):
        old["loss"].values.append(1.0)
        old["accuracy"].total = 2.0

    old, new = defaultdict(Meter, loss=Meter()), defaultdict(Meter, loss=Meter())
    meter = new["loss"]
    before, values = attached({"x": old}), meter.values
    change(old)
    attached({"x": new}).restore(committed(before), before.records.find(Version(5)))
    assert new["loss"] is meter and meter.values is values and values == [1.0]
    assert (new["accuracy"].total, new["other"].total) == (2.0, 0.0)


class Reader:
    def __init__(self, rank: int) -> None:
        self.rank, self.position, self.open = rank, 0, open
        self.tokens = numpy.zeros(1 << 20)


def test_a_value_has_the_identity_that_it_would_have_without_the_fault():
    def make():
        counts, array, start, data = torch.zeros(2), numpy.zeros(2), {"loss": 9.0}, torch.ones(4)
        stats = resilient.State(counts=counts, array=array, first=start, last=start, batch=data[:2])
        return stats, counts, array, start, data

    (old, counts, array, *_), (new, *names) = make(), make()
    before = attached({"stats": old})
    counts += 1
    array += 2
    old.last, old.batch = {"loss": 1.0}, torch.zeros(2)
    attached({"stats": new}).restore(committed(before), before.records.find(Version(5)))
    counts, array, start, data = names
    assert new.counts is counts and new.array is array and (counts.sum(), array.sum()) == (2, 4)
    assert new.first is start and (start, new.last) == ({"loss": 9.0}, {"loss": 1.0})
    assert data.all() and not new.batch.any()


def test_references_to_other_protected_objects_stay():
    def make():
        model, average = nn.Linear(2, 2), Meter()
        average.pairs = [[its, its.clone()] for its in model.state_dict().values()]
        return model, average, attached({"average": average}, others=list(model.parameters()))

    (_, old, before), (model, new, after) = make(), make()
    weight = model.weight.detach().clone()
    old.pairs[0][1].zero_()
    after.restore(committed(before), before.records.find(Version(5)))
    assert new.pairs[0][0].data_ptr() == model.weight.data_ptr() and not new.pairs[0][1].any()
    assert torch.equal(model.weight, weight)


def test_a_plain_object_may_contain_objects_of_libraries():
    def make():
        owner = Meter()
        owner.options = argparse.Namespace(best=1.0)
        return owner

    _, new = restored(make, lambda old: setattr(old.options, "best", 0.5))
    assert new.options.best == 0.5


def test_only_changed_attributes_of_a_plain_object_are_kept():
    old, new = Reader(1), Reader(0)
    before = attached({"reader": old})
    old.position = 7
    snapshot = committed(before)
    assert len(before.records.find(Version(5))) < 20_000 and not snapshot.metadata.fields
    attached({"reader": new}).restore(snapshot, before.records.find(Version(5)))
    assert (new.rank, new.position) == (0, 7)
    old.tokens = numpy.ones(1 << 20)  # the next file
    attached({"reader": new}).restore(committed(before, 6), before.records.find(Version(6)))
    assert new.tokens.all()


def test_the_settings_of_a_module():
    def make():
        model = nn.Sequential(nn.Linear(2, 2), nn.Dropout(0.1))
        model.limit, model.cached_length, model.clip, model.mode = None, 0, 1.0, "soft"
        return model

    def change(model):
        model[0].bias.requires_grad_(False)
        model[1].p, model.limit, model.scale, model.cached_length = 0.5, 3, 2.0, 8
        model.clip, model.mode = None, "hard"
        model[1].eval()

    _, new = restored(make, change)
    assert [param.requires_grad for param in new.parameters()] == [True, False]
    assert (new[1].p, new.limit, new.scale, new.cached_length) == (0.5, 3, 2.0, 8)
    assert (new.clip, new.mode) == (None, "hard")
    assert [part.training for part in new] == [True, False]


def test_an_object_that_outlives_the_call_forgets_the_interrupted_step():
    meter, model = Meter(), nn.Dropout(0.1)
    state = attached({"meter": meter, "model": model})
    meter.values.append(1.0)
    meter.best, model.p = 2.0, 0.5
    state.fields.detach(resets=True)
    assert (vars(meter), model.p) == ({"total": 0.0, "values": []}, 0.1)


def test_a_saver_keeps_the_logger_and_the_threads_of_its_own_process():
    def make():
        saver = Meter()
        saver.log, saver.pool, saver.saving = logging.Logger("saver"), ThreadPoolExecutor(1), None
        saver.values.append(saver.log)
        return saver

    def save(saver):
        saver.log.addHandler(logging.StreamHandler())
        saver.saving = saver.pool.submit(saver.values.append, "best.pt")
        saver.pool.shutdown()

    _, new = restored(make, save)
    assert new.values == [new.log, "best.pt"] and new.saving is None and not new.log.handlers


@pytest.mark.parametrize("is_committed", [False, True])
def test_a_patch_is_left_out_only_if_it_outlasts_a_step(is_committed):
    state, model, owner = Protected(), nn.Linear(1, 1), Meter()
    objects = {"model": model, "sgd": torch.optim.SGD(model.parameters())}
    objects["x"] = Attributes({"0": owner})
    state.protect(objects, resume_point=ResumePoint(ResumeKind.INITIAL, 0), rank=0, world_size=1)
    checkpoint_step(state, 1)
    model(torch.ones(1)).backward()
    owner.forward = lambda: None
    if is_committed:
        checkpoint_step(state, 2)
    values = record_of(state.records.find(Version(1 + is_committed))).values
    assert ("x.(left out)" in values) == is_committed


def test_an_alias_of_a_parameter_or_a_buffer_follows_the_new_model():
    def make():
        model, owner = nn.BatchNorm1d(2), Meter()
        owner.sums = {model.weight: 0}
        return model, owner, attached({"model": model, "x": owner}, others=model.parameters())

    model, old, before = make()
    old.sums.update({model.weight: 1, id(model.bias): 2})
    old.values = [model.weight, model.bias.data, model.running_mean.detach(), model.running_var]
    model.running_var = torch.zeros(2)  # the old tensor is no alias any more
    model, new, after = make()
    after.restore(committed(before), before.records.find(Version(5)))
    for tensor in model.state_dict().values():
        tensor.fill_(7)
    assert new.sums == {model.weight: 1, id(model.bias): 2} and new.values[0] is model.weight
    assert [its[0].item() for its in new.values] == [7, 7, 7, 1]


def iterating():
    owner = Meter()
    owner.lines = iter([1, 2])
    return owner


@pytest.mark.parametrize(
    ("value", "words"),
    [
        (0.0, "resilient.State(x=...)"),
        (iterating(), "x.lines is an iterator"),
        ([nn.Linear(1, 1)], "x.0 is a Linear inside another object"),
        (resilient.State(call=print), "x.call"),
    ],
)
def test_what_cannot_be_restored_is_refused_at_once(value, words):
    with pytest.raises(ConfigError) as caught:
        attached({"x": value})
    assert words in str(caught.value)


def test_a_tensor_that_changes_its_shape_is_refused_at_its_commit():
    state = attached({"x": (tensor := torch.zeros(1))})
    tensor.data = torch.zeros(2)
    with pytest.raises(ConfigError, match=r"x has.*shape"):
        commit(state, 1)


@pytest.mark.parametrize("name", ["subprocess:Popen", "os:system", f"{__name__}:Path"])
def test_a_checkpoint_cannot_create_objects_of_libraries(name):
    with pytest.raises(ConfigError, match="script lacks"):
        Converter().from_plain({_KIND: name, "value": {}}, "x")


# ---------------------------------------------------------------- several ranks


class Ranks:
    """Ranks in one process. Each has a counter that all share, and a sum of its own."""

    def __init__(self, monkeypatch, world_size: int) -> None:
        self.notes: list[str] = []
        self.errors: list[tuple[LostRecords, list[str]]] = []
        self.stats = [resilient.State(count=0, total=0.0) for _ in range(world_size)]
        self.states = [
            attached({"stats": stats}, rank, world_size, self.notes)
            for rank, stats in enumerate(self.stats)
        ]
        self._monkeypatch = monkeypatch

    def together(self, collective) -> None:
        """Run a collective twice: first to learn what each rank sends."""
        self._monkeypatch.setattr(comparison.dist, "is_initialized", lambda: True)
        sent: list[bytes] = []

        def stop(data, group, merge):
            sent.append(data)
            raise InterruptedError

        def merged(data, group, merge):
            return [reduce(lambda one, other: merge([one, other]), sent)]  # as in a large group

        self._monkeypatch.setattr(comparison, "gather_merged", stop)
        for state in self.states:
            with pytest.raises(InterruptedError):
                collective(state, "group")
        self._monkeypatch.setattr(comparison, "gather_merged", merged)
        self.errors = []
        for state in self.states:
            try:
                collective(state, "group")
            except RecordsLost as error:
                self.errors.append((error.request, error.names))

    def step(self, step: int) -> list[StateSnapshot]:
        for rank, stats in enumerate(self.stats):
            stats.count += 1
            stats.total += 10.0**rank
        return [committed(state, step) for state in self.states]

    def restore(self, snapshot: StateSnapshot, records: list, **options) -> list[dict]:
        for state, record in zip(self.states, records, strict=True):
            state.restore(snapshot, record)
        self.together(partial(RankState.settle, **options))
        return list(map(vars, self.stats))


ALL = ("generators", "stats")


def trained(monkeypatch, world_size: int, *, compares: bool = True):
    old = Ranks(monkeypatch, world_size)
    old.step(1)
    if compares:
        old.together(RankState.compare)
    return old.step(2)[0], [state.records.find(Version(2)) for state in old.states]


@pytest.fixture
def store():
    with closing(NodeMemory.create()) as memory:
        yield LooseImages(memory)


def on_node(store: LooseImages | None, **options) -> RankState:
    state = RankState(print, store=store, **options)
    state.records.local_rank = 0
    return state


def test_what_a_rank_sends_does_not_grow_with_the_job(store):
    """Each checkpoint sends one record. Five are counted, as the next node receives them."""
    sent = {}
    for world_size in (256, 65535):  # MessagePack needs three bytes for both
        ours, theirs = socket.socketpair()
        state = on_node(store)
        state.attach({"stats": resilient.State(total=0.0)}, (), 1, (1, world_size, 1))
        state.records.sender = RecordSender(lambda ours=ours: ours)
        state.begin()
        wait_until(lambda theirs=theirs: select.select([theirs], [], [], 0)[0], "the connection")
        theirs.recv(1 << 20)
        sizes = []
        for step in range(1, 6):
            commit(state, step)
            sizes.append(len(theirs.recv(1 << 20, socket.MSG_DONTWAIT)))
        sent[world_size] = sizes
        state.records.end_sending()
        theirs.close()
    assert sent[256] == sent[65535] and 5000 < min(sent[256]) <= max(sent[256]) < 11_000


def test_each_rank_gets_its_own_values(monkeypatch):
    new = Ranks(monkeypatch, 2)
    found = new.restore(*trained(monkeypatch, 2))
    assert found == [{"count": 2, "total": 2.0}, {"count": 2, "total": 20.0}]
    assert new.notes == []


@pytest.mark.parametrize(("world_size", "compares"), [(2, True), (3, False)])
def test_a_rank_whose_state_is_gone_gets_only_equal_values(monkeypatch, world_size, compares):
    """With a third rank, the restore itself shows that the sums differ."""
    snapshot, records = trained(monkeypatch, world_size, compares=compares)
    new = Ranks(monkeypatch, world_size)
    found = new.restore(snapshot, [records[0], None, *records[2:]], handled=ALL)
    assert found[1] == {"count": 2, "total": 0.0} and not new.errors and not new.notes


@pytest.mark.parametrize("handled", [(), ("generators",), ("stats",)])
def test_all_ranks_go_back_for_a_loss_that_the_script_has_not_accepted(monkeypatch, handled):
    snapshot, records = trained(monkeypatch, 2)
    new = Ranks(monkeypatch, 2)
    new.restore(snapshot, [records[0], None], handled=handled)
    assert new.errors == [(LostRecords(2, ((1, 1),)), sorted({*ALL} - {*handled}))] * 2


@pytest.mark.parametrize("has_derived_random", [False, True])
def test_a_lost_record_is_not_lost_silently(has_derived_random):
    def begin() -> RankState:
        state = on_node(None, has_derived_random=has_derived_random)
        state.attach({"stats": stats}, (), 0, (1,))
        state.begin()
        return state

    stats = resilient.State(count=0)
    old, new = begin(), begin()
    stats.count = 5
    new.restore(committed(old), new.records.find(Version(5)))
    with pytest.raises(RecordsLost):
        new.settle(None)


def count_copies(num_bytes: int) -> tuple[int, int]:
    """Return how many blocks of this size Python has now, and at most since the last call."""
    now, peak = tracemalloc.get_traced_memory()
    tracemalloc.reset_peak()
    return round(now / num_bytes), round(peak / num_bytes)


@pytest.mark.slow
@pytest.mark.parametrize(("changes", "num_kept"), [(True, 3), (False, 1)])
def test_the_process_has_few_copies_of_the_values_and_none_at_its_end(
    request, store, changes, num_kept
):
    """Those that change are needed as they were at first, and after the last two steps."""
    values = {f"value_{index}": torch.zeros(250_000) for index in range(12)}
    num_bytes = 12_000_000
    request.addfinalizer(tracemalloc.stop)
    tracemalloc.start()
    state = on_node(store)
    state.attach({"stats": resilient.State(**values)}, (), 0, (1,))
    state.begin()
    for step in range(1, 11):
        torch._foreach_add_(list(values.values()), int(changes))
        commit(state, step)
    assert count_copies(num_bytes)[0] == num_kept
    (data,) = store.records_of(10)
    count_copies(num_bytes)
    assert outline_of(data).layout == (1,) and by_sections([data])[0] is data
    assert count_copies(num_bytes) == (num_kept + 1, num_kept + 1), "a look has copied the values"
    del data
    state.fields.detach(resets=False)
    state.free()
    assert count_copies(num_bytes)[0] == 0


def test_an_outline_has_the_first_fields_of_a_record():
    names = Outline.__struct_fields__
    assert RankRecord.__struct_fields__[: len(names)] == names
    assert names[:2] == ("generators", "values"), "`with_values_of` takes these by their places"


@pytest.mark.parametrize("world_size", [1, 3])
def test_another_number_of_ranks(monkeypatch, world_size):
    snapshot, records = trained(monkeypatch, 2)
    new = Ranks(monkeypatch, world_size)
    found = new.restore(snapshot, [*records, None][:world_size])
    assert found == [{"count": 2, "total": total} for total in (2.0, 20.0, 0.0)[:world_size]]
    line = resize_warning(new.states[0].differing_after_resize())
    assert "number of ranks" in line and ": stats.total." in line
    assert not new.errors


def test_a_large_value_that_is_lost_before_the_next_comparison_ends_the_job(monkeypatch):
    old, new = Ranks(monkeypatch, 2), Ranks(monkeypatch, 2)
    old.step(1)
    old.together(RankState.compare)
    old.stats[1].total = torch.zeros(1 << 19)
    snapshot = old.step(2)[0]
    with pytest.raises(ConfigError, match=r'"stats\.total" has differed'):
        new.states[1].restore(snapshot, old.states[1].records.find(Version(2)))


def test_a_value_that_begins_again_is_what_the_repeated_code_sets(monkeypatch):
    snapshot, records = trained(monkeypatch, 2)
    new = Ranks(monkeypatch, 2)
    new.restore(snapshot, [records[0], None], handled=ALL)
    new.stats[1].total, new.stats[1].count = 0.5, 0
    new.states[1].rewind_values(snapshot)
    assert vars(new.stats[1]) == {"count": 2, "total": 0.5}


def test_a_list_that_was_large_when_the_epoch_began():
    outputs = [torch.zeros(1 << 19)]
    state = attached({"outputs": outputs})
    start = state.read_epoch_start(0, {})
    outputs[:] = [1.0]
    state.repeat_epoch(start)
    assert outputs == [1.0]


def test_a_trained_tensor_keeps_its_identity():
    stats = resilient.State(weight=(weight := nn.Parameter(torch.zeros(2))))
    state = attached({"stats": stats})
    snapshot = committed(state)
    weight.data.add_(1)
    state.rewind_values(snapshot)
    assert stats.weight is weight and not weight.any()


class Counting(nn.Module):
    """A module with a buffer of each kind. Only a test writes to them."""

    def __init__(self) -> None:
        super().__init__()
        for name in ("own", "common", "late"):
            self.register_buffer(name, torch.zeros(3, dtype=torch.bfloat16))


def buffers_in_records(rank: int) -> list:
    """Return the names of the buffers in the record of each step, and what a new process gets from
    its own record and the snapshot of rank 0."""
    model, names = Counting(), []
    state = attached({"model": model}, rank)
    for step in range(1, 6):
        model.own += rank + 1
        model.common += step > 2
        if step == 4 and rank == 0:
            model.late.data += 5
        if step in (1, 2):
            state.compare(torch.distributed.group.WORLD)
        snapshot = committed(state, step)
        values = record_of(state.records.find(Version(step))).values
        names.append({key.split(".")[1].split()[0] for key in values})
    of_rank_0 = [snapshot, model.state_dict()]
    torch.distributed.broadcast_object_list(of_rank_0)
    (new := Counting()).load_state_dict(of_rank_0[1])
    attached({"model": new}, rank).restore(of_rank_0[0], state.records.find(Version(5)))
    return [names, [float(buffer[0]) for buffer in new.buffers()]]


def test_a_record_has_the_buffers_that_may_differ_between_the_ranks(tmp_path):
    for rank, (names, values) in enumerate(run_ranks(tmp_path, 2, buffers_in_records)):
        last = {"own", "common"} if rank else {"own", "common", "late"}
        assert names == [{"own"}, {"own"}, {"own", "common"}, last, last]
        assert values == [5 * (rank + 1), 3, 0 if rank else 5]


def large_and_differing(rank: int) -> list[str]:
    model, own = nn.Module(), torch.arange(1 << 19).roll(rank)
    model.register_buffer("mask", torch.ones(1 << 19))
    model.register_buffer("queue", own)
    model.register_buffer("angles", own.clone(), persistent=False)
    stats = resilient.State(
        rank=rank, own=own, equal=torch.ones(1 << 19), best=None if rank else own
    )
    notes: list[str] = []
    state = attached({"model": model, "stats": stats}, rank, notes=notes)
    found = state.compare(torch.distributed.group.WORLD)
    assert not notes
    return [key.partition(" #")[0] for key in found]


def test_all_ranks_learn_which_large_values_differ(tmp_path):
    expected = ["buffers of model.angles", "buffers of model.queue", "stats.best", "stats.own"]
    assert run_ranks(tmp_path, 2, large_and_differing) == [expected] * 2
