"""Our patches and those of other libraries leave each other alone."""

from __future__ import annotations

import traceback
import weakref
from collections.abc import Callable
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any

import pytest

from resilient.errors import ConfigError
from resilient.patches import patch


def adding(word: str) -> Callable[[Any], Any]:
    return lambda below: lambda *args: f"{word} {below(*args)}"


def test_patches_of_libraries_run_under_and_over_ours_and_survive_it() -> None:
    owner = SimpleNamespace(call=adding("early")(lambda: "torch"))
    with ExitStack() as generation:
        patch(owner, "call", adding("ours"), until=generation)
        late = owner.call = adding("late")(owner.call)
        assert owner.call() == "late ours early torch"
    for word in ("second", "third"):
        assert owner.call is late and owner.call() == "late early torch"
        with ExitStack() as generation:
            patch(owner, "call", adding(word), until=generation)
            assert owner.call() == f"{word} late early torch"


def test_a_library_may_wrap_in_each_generation_what_it_has_found_in_the_first() -> None:
    owner, found = SimpleNamespace(call=lambda: len(traceback.extract_stack())), None
    results = set()
    for _ in range(3):
        with ExitStack() as generation:
            patch(owner, "call", adding("ours"), until=generation)
            found = found or owner.call
            owner.call = adding("library")(found)
            results.add(owner.call())
    (result,) = results  # it has the depth of the stack
    assert result.startswith("library ours ")


def test_each_level_of_a_recursion_runs_the_patch_once() -> None:
    owner = SimpleNamespace(call=lambda depth: owner.call(depth - 1) if depth else "torch")
    with ExitStack() as generation:
        patch(owner, "call", adding("old"), until=generation)
        owner.call = adding("library")(owner.call)
    with ExitStack() as generation:
        patch(owner, "call", adding("ours"), until=generation)
        assert owner.call(1) == "ours library ours library torch"


def test_an_ended_patch_leaves_nothing_behind() -> None:
    class Owner:
        def call(self) -> str:
            return "torch"

    owner, wrap = Owner(), adding("ours")
    with ExitStack() as generation:
        patch(owner, "call", wrap, until=generation)
        kept = owner.call
    assert not vars(owner) and kept() == "torch"
    weak_wrap, weak_owner = weakref.ref(wrap), weakref.ref(owner)
    del wrap
    assert weak_wrap() is None
    del owner, kept
    assert weak_owner() is None


def test_a_missing_name_is_refused() -> None:
    with pytest.raises(ConfigError, match=r"^weakref\._gone does not exist"):
        patch(weakref, "_gone", adding("ours"))
