"""Reads docs/internals/patches.md, and finds the attributes that this process has replaced."""

import functools
import re
import sys
from pathlib import Path
from types import FunctionType
from typing import Any, NamedTuple

ROOT = Path(__file__).resolve().parents[4]
OTHER_INTERVENTIONS = "Other interventions"


class Listed(NamedTuple):
    """One attribute or call in a table of the page."""

    section: str
    module: str
    name: str
    when: str


def listed() -> list[Listed]:
    found, section = [], ""
    for line in (ROOT / "docs/internals/patches.md").read_text().splitlines():
        if line.startswith("## "):
            section = line[3:]
        elif line.startswith("| `"):
            module, names, when, why = line[2:-2].split(" | ")
            assert why.endswith("."), line
            found += [
                Listed(section, module.strip("`"), name, when)
                for name in re.findall(r"`([^`]+)`", names)
            ]
    return found


def replaced() -> list[str]:
    """Return the attributes of other packages that hold our code, without the help of `patch`.

    The attribute of a class is called "Class.name", and that of a module has its bare name.
    """
    found, classes = set(), {}
    for name, module in list(sys.modules.items()):
        if not name.startswith(("resilient", "__main__", "__mp_main__", "tests")):
            for key, value in list(getattr(module, "__dict__", {}).items()):
                if issubclass(type(value), type):
                    classes[id(value)] = value
                elif _is_ours(value) and getattr(value, "__globals__", {}).get(key) is not value:
                    found.add(key)  # else the module has only imported the function
    for kind in classes.values():
        if not str(vars(kind).get("__module__")).startswith("resilient"):
            found |= {f"{kind.__name__}.{key}" for key in vars(kind) if _is_ours(vars(kind)[key])}
    return sorted(found)


def _is_ours(value: Any) -> bool:
    value = value.fget if type(value) is property else value
    if type(value) is functools.partial:
        value = getattr(value.func, "__func__", value.func)
    package = value.__globals__.get("__name__", "") if type(value) is FunctionType else ""
    return package.startswith("resilient")


def assert_listed(found: list[str], *, on_gpus: bool) -> None:
    """Compare a result of `replaced` from a healthy step with the page, in both directions."""
    rows = [row for row in listed() if row.section == "In each step"]
    own, other = ("on GPUs", "on CPUs") if on_gpus else ("on CPUs", "on GPUs")

    def names_of(row: Listed) -> set[str]:
        return {row.name, row.name.rpartition(".")[2]}

    allowed = {name for row in rows if not row.when.startswith(other) for name in names_of(row)}
    # The warm server may have imported a framework.
    allowed |= {row.name for row in listed() if row.section == "In the frameworks"}
    assert not set(found) - allowed, f"the page lacks {sorted(set(found) - allowed)}"
    absent = [
        row.name for row in rows if row.when in ("always", own) and names_of(row).isdisjoint(found)
    ]
    assert not absent, f"the job lacks {absent}"
