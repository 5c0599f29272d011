"""Streams: each item of each shard once, from any place, however the shard gets there."""

from __future__ import annotations

import gc
import random
import signal
import subprocess
import sys
import textwrap
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psutil
import pytest
import torch

from resilient.data import sources as shards_module
from resilient.data.sources import MAX_DEATHS, Shards, decode_state, encode_state
from resilient.data.stream import Stream
from resilient.errors import ConfigError, Interrupted
from tests.forms import slow
from tests.worker.ranks import run_ranks
from tests.worker.sources import KINDS, KINDS_WITH_WORKERS, MICROBATCH, make_source, num_items
from tests.worker.test_data import PATIENT, is_running, wait_until

torch.set_num_threads(1)
pytestmark = [
    pytest.mark.filterwarnings("ignore:'set_vital' is deprecated"),
    pytest.mark.filterwarnings("ignore:This DataLoader will create"),
]


class Hooks:
    """Of a protected stream; records what it is told."""

    protected = True

    def __init__(self) -> None:
        self.calls: list[Any] = []
        self.passed = 0
        self.aborted = False

    def ask(self) -> None:
        self.calls.append("ask")

    def microbatch(self, *what: Any) -> None:
        self.calls.append(what)

    def begin_microbatches(self, *what: Any) -> None:
        self.calls.append(("begin", *what))

    def progress(self) -> None:
        self.passed += 1

    def check_interrupted(self) -> None:
        if self.aborted:
            raise Interrupted


class Making:
    """make() of a kind of source, which counts its calls and keeps what it made."""

    def __init__(self, kind: str = "generator", harm: Any = None) -> None:
        self.kind, self.harm = kind, harm
        self.made: list[Any] = []

    def __call__(self, shard: int, num_shards: int, epoch: int) -> Any:
        source = make_source(self.kind, shard, epoch, self.harm)
        self.made.append(source)
        return source


def stream(making: Any, hooks: Hooks | None = None, **options: Any) -> Stream:
    shards = options.pop("shards", None) or Shards()
    options = {
        "rank": 0,
        "world_size": 1,
        "num_microbatches": 3,
        "epochs": 2,
        "state_every": 4,
    } | options
    return Stream(making, job_hooks=hooks or Hooks(), claim=lambda: shards, **options)


def as_lists(batches: Stream, num_steps: int | None = None) -> list[list[Any]]:
    """By step: its parts, of this rank."""
    seen: list[list[Any]] = []
    while num_steps is None or len(seen) < num_steps:
        batch = next(batches, None)
        if batch is None:
            break
        microbatches = [microbatch.tolist() for microbatch in batch]
        assert len(microbatches) == len(batch)
        seen.append(microbatches)
    return seen


OTHERS: set[int] = set()  # processes that were there before the test: servers of other tests


def children() -> list[psutil.Process]:
    """What this test has started."""
    return [child for child in psutil.Process().children() if child.pid not in OTHERS]


@pytest.fixture(autouse=True)
def no_process_is_left():
    OTHERS.clear()
    OTHERS.update(child.pid for child in children())
    yield
    gc.collect()
    wait_until(lambda: not children(), f"no children {children()}")


@pytest.fixture(scope="module")
def expected() -> list[list[Any]]:
    return as_lists(stream(Making()))


# ---------------------------------------------------------------- order and ends


def test_microbatch_p_is_what_shard_p_gives_next(expected):
    """Three shards of 14, 9 and 11 items: the second ends after five parts, in both epochs."""
    lengths = [
        [-(-num_items(shard, epoch) // MICROBATCH) for shard in range(3)] for epoch in (0, 1)
    ]
    assert len(expected) == sum(max(of_epoch) for of_epoch in lengths)
    step = 0
    for epoch, of_epoch in enumerate(lengths):
        for index in range(max(of_epoch)):
            there = [shard for shard in range(3) if index < of_epoch[shard]]
            assert [microbatch[0] for microbatch in expected[step]] == [
                [s, epoch, MICROBATCH * index] for s in there
            ]
            step += 1
    items = Counter(
        tuple(item)
        for microbatches in expected
        for microbatch in microbatches
        for item in microbatch
    )
    assert set(items.values()) == {1}
    assert len(items) == sum(num_items(s, e) for s in range(3) for e in (0, 1))


def test_what_a_batch_says_and_the_hooks_are_told():
    hooks = Hooks()
    batches = stream(Making(), hooks, epochs=1)
    seen = [(batch.step, len(batch), batch.num_samples, len(list(batch))) for batch in batches]
    # 14, 9 and 11 items in parts of 2
    assert seen == [
        *[(step, 3, 6, 3) for step in range(4)],
        (4, 3, 5, 3),
        (5, 2, 3, 2),
        (6, 1, 2, 1),
    ]
    sixth = hooks.calls[hooks.calls.index((2, True, 1, 3, 2)) - 2 :][:3]
    assert sixth == [("begin", 3, 2, [0]), (0, False, 2, 3, 0), (2, True, 1, 3, 2)]


def test_a_batch_can_be_iterated_again_and_gives_the_same():
    for batch in stream(Making(), epochs=1):
        assert all(a is b for a, b in zip(batch, batch, strict=True))


def test_max_steps_and_a_stream_without_end(expected):
    assert as_lists(stream(Making(), max_steps=5)) == expected[:5]
    assert as_lists(stream(Making(), epochs=None, max_steps=15))[:9] == expected[:9]
    with pytest.raises(ConfigError, match="max_steps"):
        stream(Making(), epochs=None)


@pytest.mark.parametrize("kind", [*KINDS[1:-1], "stateful-2"])
def test_every_kind_of_source_gives_the_same(kind, expected):
    if kind == "stateful-2":  # two data workers take turns with their own items
        seen = as_lists(stream(Making(kind)))
        items = Counter(
            tuple(item)
            for microbatches in seen
            for microbatch in microbatches
            for item in microbatch
        )
        assert set(items.values()) == {1}
        assert len(items) == sum(num_items(s, e) for s in range(3) for e in (0, 1))
    else:
        assert as_lists(stream(Making(kind))) == expected


# ---------------------------------------------------------------- from any place


@pytest.mark.parametrize("state_every", [slow(1), 3, slow(100)])
@pytest.mark.parametrize("kind", KINDS)
def test_another_process_goes_on_from_any_step(kind, state_every, expected):
    """With a state the sources are loaded, without one they are read from their beginning."""
    options: dict[str, Any] = {"state_every": state_every}
    if kind == "ready-0":
        expected = as_lists(stream(Making(kind), **options))
    for stop in range(len(expected) + 1):
        first = stream(Making(kind), **options)
        assert as_lists(first, stop) == expected[:stop]
        hooks = Hooks()
        again = stream(Making(kind), hooks, **options)
        again.load_state_dict(decode_state(encode_state(first.state_dict(), "stream")))
        assert as_lists(again) == expected[stop:]
        if state_every == 1 and kind in ("object", "stateful-0"):
            assert hooks.passed <= 3  # nothing but the last part, of each shard


@pytest.mark.slow
@pytest.mark.parametrize("state_every", [1, slow(100)])
@pytest.mark.parametrize("kind", [KINDS_WITH_WORKERS[0], *map(slow, KINDS_WITH_WORKERS[1:])])
def test_another_process_goes_on_with_data_workers(kind, state_every):
    """Two shards; the data workers of each end one after the other, and their data sets go back to
    their beginning then."""
    options: dict[str, Any] = {"state_every": state_every, "num_microbatches": 2, "epochs": 1}
    whole = as_lists(stream(Making(kind), **options))
    items = Counter(
        tuple(item) for microbatches in whole for microbatch in microbatches for item in microbatch
    )
    assert set(items.values()) == {1}
    assert len(items) == num_items(0, 0) + num_items(1, 0)
    for stop in range(1, len(whole) + 1):
        first = stream(Making(kind), **options)
        assert as_lists(first, stop) == whole[:stop]
        again = stream(Making(kind), **options)
        again.load_state_dict(first.state_dict())
        assert as_lists(again) == whole[stop:]


@pytest.mark.parametrize("kind", [*KINDS, slow("stateful-2")])
def test_a_survivor_keeps_its_sources_and_the_microbatch_that_was_not_committed(kind):
    """Committed up to some step, one more batch handed out: that one is given again."""
    whole = as_lists(stream(Making(kind)))
    for stop in (1, 5, 7, 12):
        making, shards = Making(kind), Shards()
        batches = stream(making, shards=shards)
        as_lists(batches, stop)
        state = batches.state_dict()
        assert as_lists(batches, 1) == whole[stop : stop + 1]
        made = len(making.made)
        again = stream(making, shards=shards)
        again.load_state_dict(state)
        assert as_lists(again, 1) == whole[stop : stop + 1]
        if stop not in (5, 7):  # where a shard ends, or an epoch begins
            assert len(making.made) == made
        assert as_lists(again) == whole[stop + 1 :]


def test_a_survivor_that_was_left_behind_reads_on(expected):
    making, shards = Making(), Shards()
    batches = stream(making, shards=shards)
    as_lists(batches, 2)
    ahead = stream(Making())
    as_lists(ahead, 4)
    again = stream(making, shards=shards)
    again.load_state_dict(ahead.state_dict())
    assert as_lists(again, 1) == expected[4:5]
    assert len(making.made) == 3


def test_a_fault_in_the_first_step_of_an_epoch_reads_nothing_again(expected):
    making, shards = Making(), Shards()
    batches = stream(making, shards=shards)
    as_lists(batches, 7)
    state = batches.state_dict()
    as_lists(batches, 1)
    made = len(making.made)
    again = stream(making, shards=shards)
    again.load_state_dict(state)
    assert as_lists(again) == expected[7:]
    assert len(making.made) == made


def microbatches_of_dicts(shard: int, num_shards: int, epoch: int) -> Any:
    for number in range(6):
        yield {"x": torch.tensor([[float(number)], [shard]]), "name": f"{shard}:{number}"}


def write(microbatch: dict[str, Any]) -> None:
    microbatch["x"].add_(1)


def take_out(microbatch: dict[str, Any]) -> None:
    microbatch.pop("name")


def want_gradient(microbatch: dict[str, Any]) -> None:
    microbatch["x"].requires_grad_()
    microbatch["x"].sum().backward()


@pytest.mark.parametrize("change", [write, take_out, want_gradient])
def test_a_microbatch_that_the_loop_has_changed_is_given_again_as_it_was(change):
    shards = Shards()
    batches = stream(microbatches_of_dicts, shards=shards, num_microbatches=2)
    for _ in range(3):
        next(batches)
    state = batches.state_dict()
    for microbatch in next(batches):
        change(microbatch)
    again = stream(microbatches_of_dicts, shards=shards, num_microbatches=2)
    again.load_state_dict(state)
    for shard, microbatch in enumerate(next(again)):
        assert microbatch["x"].tolist() == [[3.0], [shard]] and microbatch["name"] == f"{shard}:3"
        assert not microbatch["x"].requires_grad and microbatch["x"].grad is None


def test_an_unprotected_one_begins_anew():
    class Unprotected(Hooks):
        protected = False

    shards = Shards()
    seen = [as_lists(stream(Making(), Unprotected(), shards=shards), 4) for _ in range(2)]
    assert seen[0] == seen[1]


# ---------------------------------------------------------------- several ranks


def of_rank(rank: int, world_size: int, kind: str, state: Any, num_steps: int | None) -> Any:
    """(by step: the parts of this rank, by number; the state)"""
    batches = stream(Making(kind), rank=rank, world_size=world_size, num_microbatches=4)
    if state is not None:
        batches.load_state_dict(state)
    seen = []
    while num_steps is None or len(seen) < num_steps:
        batch = next(batches, None)
        if batch is None:
            break
        numbers = [microbatch.number for microbatch in batch.microbatches]
        seen.append(
            (batch.num_samples, dict(zip(numbers, (p.tolist() for p in batch), strict=True)))
        )
    return seen, batches.state_dict()


def together(answers: list[Any]) -> tuple[list[Any], Any]:
    """All ranks' parts of each step; they agree on all else."""
    steps = []
    for of_ranks in zip(*(seen for seen, _ in answers), strict=True):
        sizes, microbatches = zip(*of_ranks, strict=True)
        assert len(set(sizes)) == 1
        merged = {
            number: microbatch for of_rank in microbatches for number, microbatch in of_rank.items()
        }
        assert len(merged) == sum(map(len, microbatches))
        assert sum(map(len, merged.values())) == sizes[0]
        steps.append([merged[number] for number in sorted(merged)])
    assert all(state == answers[0][1] for _, state in answers)
    return steps, answers[0][1]


@pytest.mark.parametrize("kind", ["generator", "stateful-0"])
def test_worlds_that_change_see_the_same(tmp_path, kind):
    whole = as_lists(stream(Making(kind), num_microbatches=4))
    state, seen = None, []
    for world_size, num_steps in ((4, 5), (3, 2), (2, 1), (1, 3), (5, 2), (4, None)):
        answers = run_ranks(tmp_path, world_size, of_rank, world_size, kind, state, num_steps)
        steps, state = together(answers)
        seen += steps
    assert seen == whole
    assert state["consumed"] == len(whole)


# ---------------------------------------------------------------- random numbers


def draws(shard: int, num_shards: int, epoch: int) -> Any:
    for number in range(6):
        yield torch.tensor([[shard, number, torch.rand(()), random.random()]])


def test_what_is_drawn_depends_on_the_microbatch_and_the_training_is_left_alone():
    torch.manual_seed(3)
    random.seed(3)
    expected = torch.rand(2).tolist(), random.random()
    torch.manual_seed(3)
    random.seed(3)
    whole = as_lists(stream(draws))
    assert (torch.rand(2).tolist(), random.random()) == expected
    first = stream(draws)
    as_lists(first, 4)
    again = stream(draws)
    again.load_state_dict(first.state_dict())
    assert as_lists(again) == whole[4:]
    drawn = {
        value
        for microbatches in whole
        for microbatch in microbatches
        for value in microbatch[0][2:]
    }
    assert len(drawn) == 2 * 2 * 3 * 6
    assert as_lists(stream(draws, seed=1)) != whole


# ---------------------------------------------------------------- data workers


@pytest.mark.usefixtures("torch_never_looks")
@pytest.mark.parametrize("kind", [KINDS_WITH_WORKERS[0], *map(slow, KINDS_WITH_WORKERS[1:])])
@pytest.mark.parametrize("how", ["kill", "exit"])
def test_a_dead_data_worker_is_replaced(kind, how, tmp_path, caplog):
    handler = signal.getsignal(signal.SIGCHLD)
    whole = as_lists(stream(Making(kind), num_microbatches=2))
    marker = str(tmp_path / "deaths")
    assert as_lists(stream(Making(kind, (how, marker, 1)), num_microbatches=2)) == whole
    assert ("signal 9" if how == "kill" else "exit code 3") in caplog.text
    assert signal.getsignal(signal.SIGCHLD) is handler


def test_a_dead_data_worker_of_a_loader_without_state_is_an_error_after_some(tmp_path):
    batches = stream(
        Making("loader-1", ("kill", str(tmp_path / "deaths"), 1000)), num_microbatches=1
    )
    with pytest.raises(RuntimeError, match=f"died {MAX_DEATHS} times at microbatch .* of epoch 0"):
        as_lists(batches)
    # What it had loaded ahead may go with it: then it has also died over earlier parts.
    assert MAX_DEATHS <= len(list(tmp_path.glob("deaths-*"))) <= 4 * MAX_DEATHS


@pytest.mark.parametrize("kind", ["loader-0", "loader-2", "stateful-2"])
def test_an_exception_of_the_data_set_arrives(kind, tmp_path):
    making = Making(kind, ("raise", str(tmp_path / "raised"), 1))
    batches = stream(making, num_microbatches=1)
    with pytest.raises(ValueError, match="a bad item"):
        as_lists(batches)
    again = stream(making, num_microbatches=1)  # as the next entry would: nothing of it is left
    again.load_state_dict(batches.state_dict())
    whole = as_lists(stream(Making(kind), num_microbatches=1))
    assert as_lists(again) == whole[batches.state_dict()["consumed"] :]


@pytest.mark.usefixtures("torch_never_looks")
@pytest.mark.parametrize("kind", ["loader-1", "stateful-1"])
def test_an_abort_ends_the_wait_for_data_and_the_loader_lives_on(kind, tmp_path, monkeypatch):
    monkeypatch.setattr(shards_module, "_HANGS_S", 1000.0)  # no wait is long
    marker = str(tmp_path / "hangs")
    making, shards, hooks = Making(kind, ("hang until told", marker, 1)), Shards(), Hooks()
    whole = as_lists(stream(Making(kind), num_microbatches=1))
    batches = stream(making, hooks, shards=shards, num_microbatches=1)
    assert as_lists(batches, 3) == whole[:3]
    state = batches.state_dict()
    hooks.aborted = True
    with pytest.raises(Interrupted):
        next(batches)
    Path(marker + "-go").touch()
    again = stream(making, shards=shards, num_microbatches=1)
    again.load_state_dict(state)
    assert as_lists(again) == whole[3:]
    assert len(making.made) == 2  # one an epoch


@pytest.mark.usefixtures("torch_never_looks")
def test_a_data_worker_that_hangs_is_ended_at_once(tmp_path, monkeypatch):
    monkeypatch.setattr(shards_module, "_HANGS_S", 1000.0)
    making, shards, hooks = Making("loader-2", ("hang", str(tmp_path / "m"), 9)), Shards(), Hooks()
    batches = stream(making, hooks, shards=shards, num_microbatches=1)
    as_lists(batches, 2)
    hooks.aborted = True
    with pytest.raises(Interrupted):
        as_lists(batches)
    assert len(children()) == 2  # it was waited for only for a moment
    [pid, other] = [child.pid for child in children()]
    shards.close_all()
    assert not is_running(pid) and not is_running(other)


def test_what_was_waited_for_long_is_made_anew(tmp_path, monkeypatch):
    monkeypatch.setattr(shards_module, "_HANGS_S", 0.0)  # every wait is long
    hung = tmp_path / "m-0"
    making, shards = Making("loader-1", ("hang", str(tmp_path / "m"), 1)), Shards()
    whole = as_lists(stream(Making("loader-1"), num_microbatches=1))
    hooks = Hooks()
    batches = stream(making, hooks, shards=shards, num_microbatches=1)
    as_lists(batches, 3)
    state = batches.state_dict()
    wait_until(hung.exists, "the data worker hangs")
    hooks.aborted = True
    with pytest.raises(Interrupted):
        next(batches)
    again = stream(making, shards=shards, num_microbatches=1)
    again.load_state_dict(state)
    assert as_lists(again) == whole[3:]
    assert len(making.made) == 3


def test_shards_of_other_ranks_are_closed():
    shards = Shards()
    batches = stream(Making("loader-1"), shards=shards, num_microbatches=2)
    as_lists(batches, 2)
    assert len(children()) == 2
    shards.keep_only(range(1))
    assert len(children()) == 1


def test_one_loader_for_every_epoch_keeps_its_data_workers():
    dataset = [torch.tensor([number]) for number in range(8)]
    loader = torch.utils.data.DataLoader(
        dataset, batch_size=2, num_workers=1, persistent_workers=True, generator=torch.Generator()
    )
    batches = stream(lambda shard, num_shards, epoch: loader, num_microbatches=1)
    pids = set()
    seen = []
    for batch in batches:
        seen += [microbatch.flatten().tolist() for microbatch in batch]
        pids |= {child.pid for child in children()}
    assert seen == 2 * [[0, 1], [2, 3], [4, 5], [6, 7]]
    assert len(pids) == 1


@pytest.mark.slow  # test_data.py has the same for map-style data
def test_a_script_ends_at_once_though_its_data_workers_hang():
    script = PATIENT + textwrap.dedent(
        """
        import torch
        from tests.worker.test_streams import stream
        class Numbers(torch.utils.data.Dataset):
            def __len__(self): return 64
            def __getitem__(self, index):
                return index if index < 2 else hang()  # beyond the first part: read ahead
        def make(shard, num_shards, epoch):
            return torch.utils.data.DataLoader(Numbers(), batch_size=2, num_workers=2)
        batches = stream(make, num_microbatches=2)
        next(batches)
        """
    )
    done = subprocess.run(
        [sys.executable, "-W", "ignore", "-c", script],
        capture_output=True, text=True, timeout=110, check=False, cwd=Path(__file__).parents[2],
    )  # fmt: skip
    assert done.returncode == 0 and done.stderr == "", done.stderr


# ---------------------------------------------------------------- refused


def test_a_state_that_is_not_this_streams_is_refused_in_one_line():
    state = stream(Making()).state_dict()
    with pytest.raises(
        ConfigError, match=r"num_microbatches was 3 and is 4, .* use num_microbatches=3"
    ) as told:
        stream(Making(), num_microbatches=4).load_state_dict(state)
    assert "\n" not in str(told.value)
    with pytest.raises(ConfigError, match="seed was 0 and is 1"):
        stream(Making(), seed=1).load_state_dict(state)
    with pytest.raises(ConfigError, match="not a stream's"):
        stream(Making()).load_state_dict({"consumed": 3, "num_parts": 3})
    adopts = stream(Making(), num_microbatches=None, default_num_microbatches=8)
    adopts.load_state_dict(state)
    assert adopts.num_microbatches == 3


def give(*microbatches: Any) -> Callable[..., Any]:
    return lambda shard, num_shards, epoch: iter(list(microbatches))


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (lambda shard, num_shards, epoch: 7, "gave int for shard 0"),
        (give(), "no shard gave a microbatch in epoch 0"),
        (give({"x": 3}), "pass num_samples="),
        (give(torch.tensor(3.0)), "pass num_samples="),
        (give(torch.ones(0, 3)), "a microbatch of 0 samples"),
        (3, "needs make"),
    ],
)
def test_what_cannot_be_a_stream_is_refused(make, words):
    with pytest.raises(ConfigError, match=words):
        next(stream(make))


def test_one_object_for_two_shards_is_refused():
    source = iter([torch.ones(1)])
    with pytest.raises(ConfigError, match="the same object for shards 0 and 1"):
        next(stream(lambda shard, num_shards, epoch: source))


def test_a_source_that_gives_less_than_before_is_an_error():
    batches = stream(Making(), num_microbatches=1)
    as_lists(batches, 5)
    again = stream(lambda *_: iter([torch.ones(1)] * 2), num_microbatches=1)
    again.load_state_dict(batches.state_dict())
    with pytest.raises(
        RuntimeError, match="ended after 2 microbatches of epoch 0, but gave 5 before"
    ):
        next(again)


def test_samples_are_counted_as_the_user_says():
    batches = stream(
        give({"texts": ["a", "b"]}), num_samples=lambda microbatch: len(microbatch["texts"])
    )
    assert next(batches).num_samples == 6


def test_states_come_back_in_type_and_bits():
    shared = torch.arange(3)
    state = {
        "numbers": (1, 2.5, 1 << 70), 3: {"nested": [None, True, b"x"]},
        "tensors": [shared, shared, torch.ones(2, 2, dtype=torch.bfloat16), torch.tensor(4)],
        "empty": torch.ones(0, 2),
        "python": random.Random(1).getstate(),
    }  # fmt: skip
    back = decode_state(encode_state(state, "state"))
    assert back.keys() == state.keys() and back["numbers"] == state["numbers"]
    assert back["python"] == state["python"] and back[3] == state[3]
    assert back["empty"].shape == (0, 2)
    for a, b in zip(back["tensors"], state["tensors"], strict=True):
        assert a.dtype == b.dtype and a.shape == b.shape and torch.equal(a, b)
    with pytest.raises(ConfigError, match=r"state\.x \(builtins.object\)"):
        encode_state({"x": object()}, "state")
