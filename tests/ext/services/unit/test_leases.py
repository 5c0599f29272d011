"""The weights of an instance never change under an order, and every order gets its turn."""

import random

import pytest

from resilient_run.ext.services.leases import Turn, Turns
from tests.support.seeds import SEED


def ready(num_instances: int) -> Turns:
    turns = Turns(num_instances)
    for number in range(num_instances):
        turns.set_ready(number)
    return turns


def test_one_load_serves_all_orders_of_a_version_and_the_oldest_version_comes_first():
    turns = Turns(1)
    new, old, other, free = Turn("b", 5), Turn("a", 4), Turn("a", 4), Turn("", 0)
    for turn in new, old, other:
        turns.add(turn)
    assert not list(turns.take_due())
    turns.set_ready(0)
    assert list(turns.take_due()) == [old] and turns.is_loading(old)
    turns.add(free)
    assert not list(turns.take_due())
    turns.end_load(old)
    assert list(turns.take_due()) == [other, free]
    for turn in old, other, free:
        assert not list(turns.take_due())
        turns.end(turn)
    assert list(turns.take_due()) == [new] and turns.is_loading(new)


def test_the_instances_share_the_orders_and_inherit_those_of_a_lost_one():
    turns, given = ready(2), [Turn("a", 0) for _ in range(6)]
    for turn in given:
        turns.add(turn)
    assert [turn.number for turn in given] == [0, 1] * 3
    assert set(turns.take_due()) == set(given[:2])
    assert turns.lose(0) == {given[0]} and not turns.is_running(given[0])
    turns.end_load(given[1])
    assert set(turns.take_due()) == set(given[2:])


@pytest.mark.parametrize("seed", range(SEED, SEED + 5))
def test_a_random_history(seed):
    draw, turns = random.Random(seed), ready(3)
    has = dict.fromkeys(range(3))  # the weights that each instance really has
    waiting, running = set(), []
    for tick in range(3000):
        number, chance, is_open = draw.randrange(3), draw.random(), tick < 1000
        if is_open and chance < 0.4:
            step = tick // 50 + draw.randrange(3)
            waiting.add(turn := Turn(str(step), step))
            turns.add(turn)
        elif is_open and chance < 0.43:
            has[number] = None
            for turn in turns.lose(number):
                running.remove(turn)
                turns.end(turn)
        elif not turns.instances[number].is_ready:
            turns.set_ready(number)
        elif running and turns.is_loading(turn := draw.choice(running)):
            has[turn.number] = turn.version
            turns.end_load(turn)
        elif running:
            running.remove(turn)
            turns.end(turn)
        for turn in turns.take_due():
            waiting.remove(turn)
            running.append(turn)
            has[turn.number] = None if turns.is_loading(turn) else has[turn.number]
        assert all(turns.is_loading(turn) or has[turn.number] == turn.version for turn in running)
    assert not waiting and not running
