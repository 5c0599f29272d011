"""The report of a job, made from its journal.

`journal` reads the lines, `summary` computes numbers from them, and `text` writes the numbers as
text. `cli` has the commands `report` and `status`, and `replay` repeats the decisions.

    from resilient.report import find_journal, read_journal, summarize, summary_text
    print(summary_text(summarize(read_journal(find_journal("logs")))))
"""

from __future__ import annotations

from resilient.report.journal import Journal, Record, find_journal, read_journal
from resilient.report.summary import Phases, Recovery, Summary, summarize
from resilient.report.text import summary_text

__all__ = [
    "Journal",
    "Phases",
    "Record",
    "Recovery",
    "Summary",
    "find_journal",
    "read_journal",
    "report_text",
    "summarize",
    "summary_text",
]


def report_text(directory: str) -> str:
    """Return the report of the newest job in a log directory, as several lines of text.

    Raises:
        ConfigError: there is no journal.
    """
    return summary_text(summarize(read_journal(find_journal(directory))))
