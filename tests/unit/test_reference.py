"""The generated pages in docs/reference are up to date, and leave out no public name.
The other pages explain each exit code and fault, and quote only messages that exist."""

import ast
import re
import runpy
from pathlib import Path

import pytest

import resilient
from resilient.ext.inject.injections import KINDS, POINTS
from resilient_run.core.exit_codes import EXIT_CODES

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
    steps = "".join(re.findall(r"^### Upgrading$(.*?)(?=^#|\Z)", changes, re.M | re.S))
    gone = set(reference["NAMES"].read_text().split()) - names
    assert [name for name in gone if not re.search(rf"{re.escape(name)}[`( ]", steps)] == []


def test_every_exit_code_and_injected_fault_is_explained() -> None:
    troubleshooting = (DOCS / "operate/troubleshooting.md").read_text()
    assert [code for code in EXIT_CODES.values() if f"\n| {code} |" not in troubleshooting] == []
    injection = (DOCS / "operate/fault-injection.md").read_text()
    assert [word for word in (*KINDS, *POINTS) if f"`{word}`" not in injection] == []


def test_a_newcomer_can_finish_the_manual() -> None:
    pages = [its for its in DOCS.rglob("*.md") if its.parent.name not in ("reference", "internals")]
    num_words = sum(len(page.read_text().split()) for page in (*pages, DOCS.parent / "README.md"))
    assert pages and num_words <= 30_000


@pytest.mark.slow
def test_the_messages_that_troubleshooting_quotes_exist() -> None:
    paths = [*(DOCS.parent / "resilient").rglob("*.py"), *(DOCS.parent / "launcher").rglob("*.py")]
    strings = "\n".join(
        node.value
        for path in paths
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
    )
    cells = re.findall(r'^\| (".*?) \|', (DOCS / "operate/troubleshooting.md").read_text(), re.M)
    quoted = [text for cell in cells for text in re.findall(r'"(.*?)"', cell)]
    assert quoted and [text for text in quoted if text not in strings] == []
