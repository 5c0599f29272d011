"""The generated pages in docs/reference are up to date, and leave out no public name."""

from __future__ import annotations

import re
import runpy
from pathlib import Path

import resilient

DOCS = Path(__file__).resolve().parents[2] / "docs"


def test_the_generated_pages_are_up_to_date() -> None:
    pages = runpy.run_path(str(DOCS / "site/reference.py"))["pages"]()
    assert pages
    for path, text in pages.items():
        assert path.read_text() == text, "run python docs/site/reference.py"


def test_the_page_of_the_api_has_every_public_name() -> None:
    text = (DOCS / "reference/api.md").read_text()
    assert [
        name
        for name in resilient.__all__
        if f"## resilient.{name}\n" not in text and f"* `resilient.{name}(" not in text
    ] == []


def test_a_name_that_is_gone_has_an_upgrade_step() -> None:
    reference = runpy.run_path(str(DOCS / "site/reference.py"))
    names = reference["documented_names"]()
    assert {"job.loader", "job.rank", "KeptLoader", "--spares", "resilient_ranks"} <= names
    changes = (DOCS.parent / "CHANGELOG.md").read_text()
    steps = "".join(re.findall(r"^### Upgrading$(.*?)^#", changes, re.M | re.S))
    gone = set(reference["NAMES"].read_text().split()) - names
    assert [name for name in gone if not re.search(rf"{re.escape(name)}[`( ]", steps)] == []
