"""The tours in docs/internals name only code that exists.

In these pages, a code span is a file if it ends with ".py". It is a name if it has only identifiers
and dots. A name belongs to the file that was named last before it. Other spans, such as calls of
the script and options, are not checked.
"""

import ast
import functools
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PRODUCT = ROOT / "resilient", ROOT / "launcher" / "resilient_run"
PACKAGES = *PRODUCT, *(package / "core" for package in PRODUCT)
PAGES = [ROOT / f"docs/internals/{name}.md" for name in ("batch", "sigkill", "tensor")]


@functools.cache
def names_in(path: Path) -> set[str]:
    """Return the functions and classes of a file, and its methods as "Class.method"."""
    kinds = ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef
    names = set()
    for node in ast.parse(path.read_text()).body:
        if isinstance(node, kinds):
            names.add(node.name)
        if isinstance(node, ast.ClassDef):
            names |= {f"{node.name}.{its.name}" for its in node.body if isinstance(its, kinds)}
    return names


def missing_in(text: str) -> list[str]:
    """Return the files and the names that a page mentions, and that do not exist."""
    missing, file, names = [], "no file", set()
    for span in re.findall(r"`([^`]+)`", re.sub(r"(?s)```.*?```", "", text)):
        if span.endswith(".py"):
            paths = [package / span for package in PACKAGES if (package / span).is_file()]
            file, names = span, names_in(paths[0]) if paths else set()
            if not paths:
                missing.append(span)
        elif re.fullmatch(r"[\w.]+", span) and span not in names:
            missing.append(f"{span} in {file}")
    return missing


def test_a_wrong_file_or_name_is_found() -> None:
    text = "`api/job.py`: `Job.protect`, `Job.gone`, `job.protect()`. `gone.py`: `Job`."
    assert missing_in(text) == ["Job.gone in api/job.py", "gone.py", "Job in gone.py"]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_every_file_and_name_exists(page: Path) -> None:
    assert ".py`" in page.read_text() and missing_in(page.read_text()) == []


def test_the_file_with_which_a_package_begins_exists() -> None:
    files = [
        path.parent / name
        for root in PRODUCT
        for path in root.rglob("__init__.py")
        for name in re.findall(r"Begin to read at (\S+\.py)", " ".join(path.read_text().split()))
    ]
    assert files and [file for file in files if not file.is_file()] == []
