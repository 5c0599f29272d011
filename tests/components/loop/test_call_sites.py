"""The place of a call in its loop."""

import sys
from contextlib import nullcontext

import pytest

from resilient.core.loop.between_steps.call_sites import has_tail, is_before, site_of

LOOPS = {
    "for _ in range(1):\n    work()\n    commit()\nwork()": False,
    "while not sites:\n    commit()\nwork()": False,
    "for _ in range(1):\n    with block():\n        commit()": False,
    "def step():\n    commit()\nfor _ in range(1):\n    step()\nwork()": False,
    "for _ in range(1):\n    with block():\n        commit()\nwork()": False,
    "for _ in range(1):\n    for _ in range(1):\n        commit()\nwork()": False,
    "for _ in [x for x in [0]]:\n    with block():\n        work()\n    commit()\nwork()": False,
    "for _ in range(1):\n    for _ in range(1):\n        commit()\n    work()": True,
    "def f():\n    for _ in [0]:\n        commit()\nfor _ in [0]:\n    f()\n    work()": True,
    "for _ in range(1):\n    commit()\n    work()": True,
    "for _ in range(1):\n    if not sites:\n        commit()\n    work()": True,
    "def step():\n    commit()\n    work()\nfor _ in range(1):\n    step()": True,
    "def step():\n    commit()\nfor _ in range(1):\n    step()\n    work()": True,
}


def sites_of(text):
    sites = []
    names = {"sites": sites, "work": bool, "block": nullcontext}
    exec(text, names | {"commit": lambda: sites.append(site_of(sys._getframe(1)))})
    return [tuple(frame for frame in site if frame[0].co_filename == "<string>") for site in sites]


@pytest.mark.parametrize(("text", "expected"), LOOPS.items())
def test_a_tail_is_a_later_line_of_the_same_loop(text, expected):
    (site,) = sites_of(text)
    assert has_tail(site) == expected


def test_the_order_of_two_calls_is_that_in_their_common_function():
    first, second = sites_of("def late():\n    commit()\ncommit()\nlate()")
    assert is_before(first, second)
    assert not is_before(second, first) and not is_before(first, first)
