"""The place of a call in its loop, and the end of this loop."""

import sys
from contextlib import closing, nullcontext

import pytest

from resilient.core.loop.between_steps.body import LoopBody
from resilient.core.loop.between_steps.call_sites import has_code_after, is_before, site_of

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
def test_code_after_a_call_is_a_later_line_of_the_same_loop(text, expected):
    (site,) = sites_of(text)
    assert has_code_after(site) == expected


def test_the_order_of_two_calls_is_that_in_their_common_function():
    first, second = sites_of("def late():\n    commit()\ncommit()\nlate()")
    assert is_before(first, second)
    assert not is_before(second, first) and not is_before(first, first)


SCRIPTS = {
    "for": ("for _ in range(2):\n    commit()\n    work()\nwork()", "cwcw|w"),
    "while": ("while len(seen) < 4:\n    work()\n    commit()\nwork()", "wcwc|w"),
    "last line": ("for _ in range(2):\n    commit()", "cc|"),
    "nested loops": (
        "for _ in range(2):\n    for _ in range(2):\n        commit()\n    work()\nwork()",
        "ccwccw|w",
    ),
    "break": (
        "while True:\n    commit()\n    if len(seen) > 2:\n        break\n    work()\nwork()",
        "cwc|w",
    ),
    "last lines before a break": (
        "while True:\n    commit()\n    if len(seen) > 1:\n        work()\n        break\nwork()",
        "cc|ww",
    ),
    "continue": (
        "for i in range(2):\n    commit()\n    if not i:\n        continue\n    work()\nwork()",
        "ccw|w",
    ),
    "else": ("for _ in range(2):\n    commit()\nelse:\n    work()", "cc|w"),
    "return from a helper": (
        "def fit():\n    while True:\n        commit()\n        if len(seen) > 1:\n"
        "            return\nfit()\nwork()",
        "cc|w",
    ),
    "step in a helper": (
        "def step():\n    commit()\n    work()\nfor _ in range(2):\n    step()\nwork()",
        "cwcw|w",
    ),
    "handler": (
        "for i in range(3):\n    try:\n        commit()\n        1 / (i - 1)\n"
        "    except ZeroDivisionError:\n        work()\nwork()",
        "ccwc|w",
    ),
    "code after a handler": (
        "for i in range(3):\n    commit()\n    try:\n        1 / (i - 1)\n"
        "    except ZeroDivisionError:\n        work()\n        continue\n    work()\nwork()",
        "cwcwcw|w",
    ),
    "handler in the last pass": (
        "for i in range(2):\n    commit()\n    try:\n        1 / (i - 1)\n"
        "    except ZeroDivisionError:\n        work()\n        work()\nwork()",
        "ccww|w",
    ),
    "handler around the loop": (
        "try:\n    for i in range(3):\n        commit()\n        1 / (i - 1)\n"
        "except ZeroDivisionError:\n    work()\nwork()",
        "cc!ww",
    ),
    "finally": (
        "try:\n    for _ in range(2):\n        commit()\nfinally:\n    work()",
        "cc|w",
    ),
    "with": ("with block():\n    for _ in range(2):\n        commit()\nwork()", "cc|w"),
    "two loops": (
        "for _ in range(2):\n    commit()\nwork()\nfor _ in range(2):\n    commit()\nwork()",
        "cc|wcc|w",
    ),
    "the same loop twice": (
        "def fit():\n    for _ in range(2):\n        commit()\n    work()\nfit()\nfit()",
        "cc|wcc|w",
    ),
    "two calls": ("for _ in range(2):\n    commit()\n    commit()\nwork()", "cccc|w"),
    "no loop": ("commit()\nwork()", "cw"),
}
"""Each script has its events: `commit` (c), `work` (w), and the end of a loop (|, or ! for
an error)."""


@pytest.mark.parametrize("name", SCRIPTS)
def test_the_end_of_a_loop_is_noticed_once_and_before_the_next_line(name):
    (text, expected), seen = SCRIPTS[name], []

    def commit():
        body.call_at_end(site_of(sys._getframe(1)), lambda is_error: seen.append("|!"[is_error]))
        seen.append("c")

    with closing(body := LoopBody()):
        names = {"seen": seen, "work": lambda: seen.append("w"), "block": nullcontext}
        exec(text, names | {"commit": commit})
    assert "".join(seen) == expected
    assert "resilient" not in map(sys.monitoring.get_tool, range(6))
