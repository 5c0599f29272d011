"""Generators come back exactly, in this process and in another."""

import random

import numpy
import pytest
import torch

from resilient.core.state.encoding import encode
from resilient.core.state.small_state.rng import Generators, RandomState, seed_all
from resilient.errors import CheckpointCorrupt
from tests.components.harness import run_alone
from tests.support.seeds import SEED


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
    random.seed(0), numpy.random.seed(0)  # an earlier test may have left spare values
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
        draw()
        after = state.read()
        fresh = RandomState().read()
        assert after == fresh, "what was read is not what is there"


def test_many_draws_against_reading_anew():
    state, dice = RandomState(), random.Random(SEED)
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


def test_another_numpy_generator():
    numpy.random.seed(1)
    state = RandomState()
    old = numpy.random.get_bit_generator()
    try:
        state.read()
        numpy.random.set_bit_generator(numpy.random.PCG64(5))
        first = state.read()
        numpy.random.random()
        assert state.read() != first
    finally:
        numpy.random.set_bit_generator(old)


def test_in_another_process(warm, tmp_path):
    torch.manual_seed(11)
    data = RandomState().read()
    (tmp_path / "rng").write_bytes(encode(data))
    code = (
        "import random, sys, numpy, torch\n"
        "from resilient.core.state import encoding\n"
        "from resilient.core.state.small_state import rng\n"
        "states = encoding.decode(open(sys.argv[1], 'rb').read())\n"
        "rng.RandomState().write(rng.Generators(*states))\n"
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
        RandomState().write(Generators(b"\xc1 no state"))
