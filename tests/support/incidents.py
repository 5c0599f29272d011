"""Reads the table of incidents in the text of a report."""

import re
import shutil
from pathlib import Path
from typing import NamedTuple

_ROW = re.compile(
    r"^\d+ +\d{4}-\d\d-\d\d \d\d:\d\d:\d\d  (\S+) +(.+?)  +([\d.]+ (?:m?s|min|h)) +(.*)"
    r"\n    remedy: (.*)",
    re.MULTILINE,
)


class IncidentRow(NamedTuple):
    step: str
    machine: str
    cost: str
    cause: str
    remedy: str


def incident_rows(text: str) -> list[IncidentRow]:
    return [IncidentRow(*cells) for cells in _ROW.findall(text)]


def causes_in(text: str) -> list[str]:
    """Return each incident in a form like "40: rank 2 died (SIGKILL)", with its step."""
    return [f"{row.step}: {row.cause}" for row in incident_rows(text)]


def gather_journals(base: Path) -> Path:
    """Return a log directory with the journals of all agents of a test, as if they shared it."""
    shared = base / "shared-logs"
    for journal in sorted(base.glob("*/logs/*/journal.jsonl")):
        (shared / journal.parent.name).mkdir(parents=True)
        shutil.copy2(journal, shared / journal.parent.name)
    return shared
