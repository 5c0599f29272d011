"""Our patches and those of other libraries leave each other alone, and a page lists all of ours."""

import ast
import math
import pickle
import re
import traceback
import weakref
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from resilient.core.patches import patch
from resilient.errors import ConfigError
from tests.jobs.recovery.setup.patches_page import OTHER_INTERVENTIONS, ROOT, listed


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


def test_a_patched_builtin_is_pickled_by_its_name_and_never_bound() -> None:
    with ExitStack() as set_up:
        patch(math, "floor", lambda below: lambda number: -below(number), until=set_up)
        data, holder = pickle.dumps(math.floor), type("Holder", (), {"round": math.floor})()
        assert holder.round(1.5) == pickle.loads(data)(1.5) == -1
    assert holder.round(1.5) == 1 and pickle.loads(data) is math.floor


def test_a_missing_name_is_refused() -> None:
    with pytest.raises(ConfigError, match=r"^weakref\._gone"):
        patch(weakref, "_gone", adding("ours"))


# ---------------------------------------------------------------- docs/internals/patches.md

INTERVENTIONS = re.compile(
    r"register_at_fork|register_(module|optimizer)_\w+_hook|signal|set_wakeup_fd|mallopt|Library"
    r"|set_code_exec_strategy|_push_on_torch_function_stack|settrace|setprofile|addaudithook"
)


def modules_of_a_rank() -> dict[str, Path]:
    package = ROOT / "resilient"
    found = {
        str(path.relative_to(package)).removeprefix("core/"): path for path in package.rglob("*.py")
    }
    return found | {
        "zygote/bootstrap.py": ROOT / "launcher/resilient_run/core/zygote/bootstrap.py",
        "restarts/unfinished.py": ROOT / "launcher/resilient_run/core/restarts/unfinished.py",
        "launch/by_value.py": ROOT / "launcher/resilient_run/commands/launch/by_value.py",
    }


def calls_in(text: str) -> list[ast.Call]:
    is_worth_parsing = "patch(" in text or INTERVENTIONS.search(text)
    nodes = ast.walk(ast.parse(text)) if is_worth_parsing else ()
    return [node for node in nodes if isinstance(node, ast.Call)]


def test_the_page_lists_each_patch_and_each_other_intervention() -> None:
    """If a variable names the attribute, only a real job can show that none is missing."""
    rows, modules = listed(), modules_of_a_rank()
    assert len(rows) > 100 and {row.module for row in rows} <= modules.keys()
    for module, path in modules.items():
        calls = calls_in(text := path.read_text())
        own = [row for row in rows if row.module == module]
        others = {row.name for row in own if row.section == OTHER_INTERVENTIONS}
        attributes = {row.name.split(".")[-1] for row in own if row.section != OTHER_INTERVENTIONS}
        names = [call.args[1] for call in calls if ast.unparse(call.func) == "patch"]
        constant = {name.value for name in names if isinstance(name, ast.Constant)}
        has_variables = not all(isinstance(name, ast.Constant) for name in names)
        assert constant <= attributes, f"the page lacks a patch of {module}"
        assert has_variables == bool(attributes - constant), f"the rows of {module} are wrong"
        called = {ast.unparse(call.func).split(".")[-1] for call in calls}
        made = set(filter(INTERVENTIONS.fullmatch, called))
        assert made == set(filter(INTERVENTIONS.fullmatch, others)), module
        assert all(name in text for name in others), module
