"""Every item once, in the order of an unbroken run, whatever happens to the world.

Real ranks and nodes, real faults; what each rank was given is written down batch by batch, and so
is what was drawn at random for it (see `given`).
"""

import signal
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.components.data.sources import MICROBATCH, num_items
from tests.jobs.recovery.harness import Run
from tests.jobs.recovery.loops import given
from tests.jobs.recovery.nodes import Nodes
from tests.support.forms import slow

SCRIPT = Path(__file__).with_name("data_script.py")
NUM_REPLICAS, NUM_EPOCHS = 12, 3
Unbroken = Callable[..., given.GlobalBatches]


@pytest.fixture(scope="session")
def unbroken_batches(unbroken: Callable[..., Run]) -> Unbroken:
    """Return a function that returns what the ranks of an unbroken run are given."""

    def get(*arguments: str, num_ranks: int = 4) -> given.GlobalBatches:
        return batches_of(unbroken(*arguments, script=SCRIPT, num_ranks=num_ranks).out)

    return get


def batches_of(*outs: Path) -> given.GlobalBatches:
    batches = given.global_batches_of(given.read(*outs), NUM_REPLICAS)
    assert batches, "no rank has noted a batch"
    return batches


def map_style(*more: str) -> tuple[str, ...]:
    return ("--epochs", str(NUM_EPOCHS), *more)


def streamed(source: str, *more: str) -> tuple[str, ...]:
    """Twelve shards of unlike lengths."""
    return ("--source", source, "--epochs", str(NUM_EPOCHS), *more)


MAPS = [
    map_style("--num-workers", workers, *last)
    for workers in ("0", "2")
    for last in ((), ("--keep-last",))
]
JOINED = streamed("samples")
"""A stream of samples, whose script steps after each batch. So a rank joins those of its shards."""
SOURCES = ("generator", "object", "stateful-0", "loader-1", "stateful-2")
STREAMS = [*map(streamed, SOURCES), JOINED]
ids = " ".join


def often(*few: tuple[str, ...], of: list[tuple[str, ...]]) -> list[object]:
    """Return these cases, and the others of them as slow ones."""
    return [c if c in few else slow(c) for c in of]


def worlds(run: Run) -> list[int]:
    return [plan.world_size for plan in run.plans()]


# ---------------------------------------------------------------- the unbroken run itself


@pytest.mark.parametrize("arguments", often(MAPS[0], of=MAPS), ids=ids)
def test_map_style_data_each_sample_once_an_epoch(unbroken_batches, arguments):
    """One sample is used twice, because `DistributedSampler` pads the twelve shards."""
    batches = unbroken_batches(*arguments)
    steps = 9 if "--keep-last" in arguments else 8
    assert sorted(batches) == list(range(NUM_EPOCHS * steps))
    orders = set()
    for epoch in range(NUM_EPOCHS):
        of_epoch = range(epoch * steps, (epoch + 1) * steps)
        order = [item for step in of_epoch for item in batches[step]]
        assert (len(order), len(set(order))) == ((204, 203) if steps == 9 else (192, 192))
        orders.add(tuple(order))
    assert len(orders) == NUM_EPOCHS
    assert batches == unbroken_batches(*map_style("--num-workers", "0", *arguments[4:]))


@pytest.mark.parametrize("arguments", often(STREAMS[0], of=STREAMS), ids=ids)
def test_streams_each_item_once_an_epoch(unbroken_batches, arguments):
    batches, step = unbroken_batches(*arguments), 0
    for epoch in range(NUM_EPOCHS):
        shards = [num_items(shard, epoch) for shard in range(NUM_REPLICAS)]
        everything = [f"{s}:{epoch}:{n}" for s, count in enumerate(shards) for n in range(count)]
        steps = range(step, step + -(-max(shards) // MICROBATCH))
        if arguments[1] == "stateful-2":  # each data worker has an odd part at its end
            steps = range(
                step,
                step
                + max(-(-(c // 2) // MICROBATCH) - (-((c + 1) // 2) // MICROBATCH) for c in shards),
            )
        given.assert_each_once(batches, steps, everything)
        step = steps.stop
    assert sorted(batches) == list(range(step))
    if arguments[1] in ("object", "stateful-0", "loader-1", "samples"):
        assert batches == unbroken_batches(*streamed("generator"))


# ---------------------------------------------------------------- faults on one machine


@pytest.mark.parametrize("arguments", often(MAPS[0], of=[*MAPS, *STREAMS]), ids=ids)
def test_four_ranks_become_three_two_and_one(launch, unbroken_batches, arguments):
    injections = [
        f"--inject=kill:rank={rank},step={step}" for rank, step in ((1, 6), (2, 11), (0, 16))
    ]
    run = launch("--replace=no", *injections, script=SCRIPT, arguments=arguments).wait()
    assert run.code == 0, run.text()
    assert worlds(run) == [4, 3, 2, 1]
    assert batches_of(run.out) == unbroken_batches(*arguments)


PAIR = ("kill:rank=0,step=17,at=after-step", "kill:rank=3,step=17,at=after-step")
"""One of these faults can prevent the other one."""


@pytest.mark.slow
@pytest.mark.parametrize("arguments", [MAPS[3], *STREAMS], ids=ids)
def test_ranks_that_are_killed_frozen_or_raise_are_replaced(launch, unbroken_batches, arguments):
    """At every kind of place: first step, an epoch's first and last, in the optimizer, in pairs."""
    injections = (
        "kill:rank=3,step=0",
        "raise:rank=0,step=8",
        "kill:rank=1,step=9",
        "kill:rank=2,step=12,at=optimizer",
        "stop:rank=2,step=15",
        *PAIR,
        "kill:rank=1,step=20",
        "kill:rank=0,generation=7,at=restoring",
    )
    options = (
        "--hang-timeout=2",
        "--spares=2",
        *(f"--inject={injection}" for injection in injections),
    )
    run = launch(*options, script=SCRIPT, arguments=arguments).wait()
    assert run.code == 0, run.text()
    assert run.generations >= 9 and set(run.missed) < set(PAIR), run.text()
    assert batches_of(run.out) == unbroken_batches(*arguments)


# ---------------------------------------------------------------- nodes that come back


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments",
    [
        ("--num-workers", "2"),
        ("--keep-last",),
        ("--source", "generator"),
        ("--source", "stateful-0"),
        ("--source", "samples"),
    ],
    ids=ids,
)
def test_four_nodes_become_one_and_four_again(
    launcher, etcd, tmp_path, unbroken_batches, arguments
):
    nodes = Nodes(
        launcher, etcd.endpoint, tmp_path / "out", *arguments, script=SCRIPT, is_gated=True
    )
    for _ in range(4):
        nodes.start()
    nodes.wait_world(4)
    for world in (3, 2, 1):
        nodes.wait_steps(2)
        nodes.kill(nodes.alive[world % len(nodes.alive)])
        nodes.wait_world(world)
    nodes.wait_steps(2)
    for _ in range(3):
        nodes.start()
    nodes.wait_world(4)
    nodes.wait_steps(2)
    assert not nodes.ended(), nodes.seen()
    codes = nodes.finish()
    assert codes == [0, 0, 0, 0], nodes.seen()
    sizes = {one.world_size for one in given.read(nodes.out)}
    assert sizes == {1, 2, 3, 4}
    expected = unbroken_batches(*arguments, f"--steps={nodes.step + 1}", num_ranks=1)
    assert batches_of(nodes.out) == expected


# ---------------------------------------------------------------- stopped and started again


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "worlds"),
    [
        (("--keep-last",), (4, 3, 5, 1, 2, 4)),
        *(
            (("--source", its), (4, 3, 1, 2, 5, 4))
            for its in ("generator", "stateful-0", "samples")
        ),
    ],
    ids=lambda value: ids(map(str, value)),
)
def test_stopped_anywhere_and_started_with_other_numbers_of_ranks(
    launch, unbroken_batches, tmp_path, arguments, worlds
):
    """By SIGTERM, and by SIGKILL of everything at once, in turns."""
    outs: list[Path] = []
    disk = tmp_path / "c"
    for turn, num_ranks in enumerate(worlds):
        done = max((one.step for one in given.read(*outs)), default=-1)
        kept = max(
            (int(path.name.removeprefix("step-")) for path in disk.glob("step-*")), default=0
        )
        stop_at, is_last = done + 3 + turn % 3, turn == len(worlds) - 1
        steps = (f"--steps={stop_at}",) if is_last else ()
        job = launch(
            f"--checkpoint-dir={disk}", "--checkpoint-every=2",
            script=SCRIPT, arguments=(*arguments, *steps), num_ranks=num_ranks,
        )  # fmt: skip
        if not is_last:
            job.wait_until(lambda: reached(job.out) >= stop_at, f"step {stop_at}")  # noqa: B023
            job.signal(signal.SIGKILL if turn % 2 else signal.SIGTERM)
        run = job.wait()
        job.assert_nothing_left()  # a writer could still complete a checkpoint
        outs.append(run.out)
        assert run.code == (0 if is_last else -9 if turn % 2 else 75), run.text()
        assert min(one.step for one in given.read(run.out)) == kept
        if turn % 2:  # the run before was asked to stop, and lost no step
            assert done <= kept <= done + 1, (kept, done)
    assert batches_of(*outs) == unbroken_batches(*arguments, *steps, num_ranks=1)


def reached(out: Path) -> int:
    return max((one.step for one in given.read(out)), default=-1)


@pytest.mark.slow
def test_a_stream_of_another_number_of_shards_is_refused_in_one_line(launch, tmp_path):
    option = f"--checkpoint-dir={tmp_path / 'c'}"
    arguments = streamed("generator", "--steps", "3")  # between two epochs, it may change
    run = launch(
        option, "--checkpoint-every=2", script=SCRIPT, arguments=arguments, num_ranks=2
    ).wait()
    assert run.code == 0, run.text()
    run = launch(
        option, script=SCRIPT, arguments=(*arguments, "--replicas", "6"), num_ranks=2
    ).wait()
    assert run.code == 2, run.text()
    (line,) = [
        line for line in run.stderr.splitlines() if "global_batch_size is 6 and was 12" in line
    ]
    assert "data_script.py" in line


# ---------------------------------------------------------------- sources that do harm


@pytest.mark.parametrize("harm", [slow("kill,1"), slow("exit,2")])
def test_a_data_worker_of_a_stream_that_dies_ends_no_generation(launch, unbroken_batches, harm):
    arguments = streamed("stateful-1")
    run = launch(script=SCRIPT, arguments=(*arguments, "--harm", harm)).wait()
    assert run.code == 0 and run.generations == 1, run.text()
    assert len(list(run.out.glob("harm-*"))) == int(harm.split(",")[1])
    assert batches_of(run.out) == unbroken_batches(*streamed("generator"))


@pytest.mark.slow
@pytest.mark.parametrize("source", ["stateful-0", "loader-1"])
def test_a_source_that_hangs_holds_no_recovery_up(launch, unbroken_batches, source):
    """In a data worker the wait is left; in the rank's own process, that is killed and replaced."""
    arguments = streamed(source)
    job = launch(
        "--hang-timeout=2", "--interrupt-timeout=1", script=SCRIPT,
        arguments=(*arguments, "--harm", "hang,1"),
    )  # fmt: skip
    run = job.wait()
    assert run.code == 0, run.text()
    assert run.generations in (2, 3), run.text()  # the short timer may give a false alarm
    assert (run.out / "harm-0").exists()
    assert batches_of(run.out) == unbroken_batches(*arguments)


@pytest.mark.slow
def test_a_source_that_raises_once_is_made_anew(launch, unbroken_batches):
    arguments = streamed("stateful-0")
    run = launch(script=SCRIPT, arguments=(*arguments, "--harm", "raise,1")).wait()
    assert run.code == 0 and run.generations == 2, run.text()
    assert batches_of(run.out) == unbroken_batches(*arguments)


# ---------------------------------------------------------------- what is drawn at random

SHRINK = ("--replace=no", "--inject=kill:rank=1,step=6", "--inject=kill:rank=2,step=16")
REPLACE = ("--inject=kill:rank=1,step=6", "--inject=raise:rank=2,step=16")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("faults", "more"),
    [
        slow(REPLACE, ("--num-workers", "2", "--max-batch-size=2")),
        (SHRINK, ("--num-workers", "2", "--exact")),
        slow(SHRINK, ("--num-workers", "0", "--exact")),
        slow(REPLACE, ("--num-workers", "0")),
        slow(REPLACE, ("--num-workers", "2")),
        slow(SHRINK, ("--source", "generator")),
        slow(SHRINK, ("--source", "generator", "--exact")),
    ],
    ids=lambda value: (
        "shrink" if value is SHRINK else "replace" if value is REPLACE else ids(value)
    ),
)
def test_augmentations_are_drawn_again_as_they_were(launch, unbroken_batches, faults, more):
    """On fewer ranks, this needs a stream or exact=True. Otherwise the numbers are those of each
    rank and of its data workers, as under torchrun."""
    arguments = map_style("--augment", *more)
    run = launch(*faults, script=SCRIPT, arguments=arguments).wait()
    assert run.code == 0 and run.generations == 3, run.text()
    expected = unbroken_batches(*arguments)
    assert batches_of(run.out) == expected
    items = [item for batch in expected.values() for item in batch]
    numbers = [number for item in items for number in item.split("/")[1:]]
    assert len(numbers) > 1000 and len(set(numbers)) > 0.99 * len(numbers)
    if "--num-workers" in more and "--exact" in more:  # where they are drawn makes no difference
        other = [word if word not in "02" else "20"["02".index(word)] for word in more]
        assert expected == unbroken_batches(*map_style("--augment", *other))
