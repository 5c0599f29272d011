"""The generated pages in docs/reference are up to date, and leave out no public name."""

from __future__ import annotations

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
