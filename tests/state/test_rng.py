"""Generators come back exactly, in this process and in another; unmoved ones are not read again."""

from __future__ import annotations

import random

import numpy
import pytest
import torch

from resilient.errors import CheckpointCorrupt
from resilient.state.encoding import encode, pack
from resilient.state.rng import RandomState, drawn_on, seed_all, variables_in
from tests.worker.harness import run_alone


def draws():
    return (
        random.random(),
        random.gauss(0, 1),
        float(numpy.random.standard_normal()),
        float(numpy.random.random()),
        float(torch.rand(())),
        float(torch.randn(())),
    )


def test_read_and_write():
    state = RandomState()
    random.gauss(0, 1)  # leaves a spare one behind
    numpy.random.standard_normal()
    data = state.read()
    first = draws()
    assert draws() != first
    state.write(data)
    assert state.read() == data
    assert draws() == first
    RandomState().write(data)
    assert draws() == first


def test_the_same_object_while_nothing_is_drawn():
    state = RandomState()
    data = state.read()
    assert state.read() is data


@pytest.mark.parametrize(
    "draw",
    [
        random.random,
        lambda: random.gauss(0, 1),
        lambda: random.shuffle([1, 2, 3]),
        lambda: random.seed(7),
        numpy.random.random,
        numpy.random.standard_normal,
        lambda: numpy.random.seed(5),
        lambda: random.getrandbits(624 * 32),  # the position is where it was
        lambda: numpy.random.bytes(624 * 4),
        lambda: torch.rand(()),
        lambda: torch.manual_seed(3),
        lambda: torch.randperm(5),
        lambda: torch.randn(()),
        lambda: torch.randn((), dtype=torch.float64),
        lambda: torch.normal(torch.zeros(1)),
        lambda: torch.rand(624),  # the position is where it was
        lambda: torch.rand(624 * 10),
        lambda: torch.nn.functional.dropout(torch.ones(100)),
        lambda: torch.set_rng_state(torch.Generator().manual_seed(9).get_state()),
    ],
)
def test_every_draw_is_seen(draw):
    state = RandomState()
    state.read()
    for _ in range(3):
        before = state.read()
        draw()
        after = state.read()
        fresh = RandomState().read()
        assert after == fresh, "what was read is not what is there"
        assert (after is before) == (after == before)


def test_many_draws_against_reading_anew():
    state, dice = RandomState(), random.Random(1)
    kinds = [
        lambda: None,
        random.random,
        lambda: random.gauss(0, 1),
        numpy.random.standard_normal,
        lambda: torch.rand(3),
    ]
    for _ in range(500):
        dice.choice(kinds)()
        assert state.read() == RandomState().read()


@pytest.mark.parametrize("seed", [0, 1, 2, 624, 2**63])
def test_whatever_the_seed_was(seed):
    """A small seed's bytes stand elsewhere in the generator too."""
    torch.manual_seed(seed)
    state = RandomState()
    for _ in range(5):
        before = state.read()
        torch.rand(1)
        assert state.read() != before
        state.write(before)
        assert state.read() == before == RandomState().read()


def test_the_quick_comparison_is_in_use():
    state = RandomState()
    state.read()
    assert state._python._view is not None and state._numpy._views is not None
    assert state._torch._views is not None


def test_another_numpy_generator():
    numpy.random.seed(1)
    state = RandomState()
    old = numpy.random.get_bit_generator()
    try:
        state.read()
        numpy.random.set_bit_generator(numpy.random.MT19937(5))
        first = state.read()
        numpy.random.random()
        assert state.read() != first
    finally:
        numpy.random.set_bit_generator(old)


def test_in_another_process(warm, tmp_path):
    torch.manual_seed(11)
    data = RandomState().read()
    (tmp_path / "rng").write_bytes(data)
    code = (
        "import random, sys, numpy, torch\n"
        "from resilient.state.rng import RandomState\n"
        "RandomState().write(open(sys.argv[1], 'rb').read())\n"
        "print(random.random(), numpy.random.random(), float(torch.rand(())))\n"
    )
    (tmp_path / "script.py").write_text(code)
    output = run_alone(warm, tmp_path / "log", tmp_path / "script.py", tmp_path / "rng")
    expected = f"{random.random()} {numpy.random.random()} {float(torch.rand(()))}"
    assert output.strip() == expected


def test_seeding_is_a_function_of_rank_and_step():
    seed_all(1, 40)
    first = draws()
    seed_all(1, 40)
    assert draws() == first
    seed_all(2, 40)
    assert draws() != first


def test_damaged_state():
    with pytest.raises(CheckpointCorrupt):
        RandomState().write(b"\xc1 no state")


def test_variables_of_a_rank_that_is_behind_a_step():
    """A counter that all ranks move together moves on. A sum that was read after the step stays."""

    def state(step: list[int], value: float) -> bytes:
        node = pack({"values": {"main": {"hits": value}}}, "", lambda path, tensor: path)
        return RandomState().read(encode([step, node]))

    course = [state([2, 0], 5.0), state([3, 0], 6.0)]
    for read_after, expected in ((2, 6.0), (3, 5.0)):
        followed = drawn_on(3, state([read_after, 0], 5.0), course)
        assert variables_in(followed)["values"]["main"]["hits"] == expected

    # A rank that dies just before it has read them after the code between two steps is behind, too.
    course = [state([3, 0], 6.0), state([3, 1], 7.0)]
    followed = drawn_on(3, state([3, 0], 6.0), course)
    assert variables_in(followed)["values"]["main"]["hits"] == 7.0


def test_a_variable_that_only_the_interrupted_rank_changes_is_named():
    """Only rank 0 sets `best` in the loop. `seed` differs, too, but the loop does not change it."""

    def state(step: int, seed: int, **in_loop: float) -> bytes:
        found = {"values": {"main": {**in_loop, "seed": seed}}, "in_batches": {"main": [*in_loop]}}
        return RandomState().read(encode([[step, 0], pack(found, "", lambda path, tensor: path)]))

    course = [state(20, 1, count=20), state(21, 1, count=21)]
    followed = drawn_on(21, state(20, 0, count=20, best=3.5), course)
    assert variables_in(followed)["behind"] == {"main": ["best"]}
