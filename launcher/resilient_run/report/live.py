"""The page of a job: what it shows, and the file that shows it.

`resilient-run --dashboard` serves the page of a running job, and the page asks for new data every
second. `resilient report --html` writes the same page with the data inside.
"""

import json
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from resilient.core.protocol.model import Config
from resilient_run.core.journal.lines import VERSION, GrowingFile, Header
from resilient_run.report.as_json import summary_to_json
from resilient_run.report.journal import Journal, parse_header, parse_record
from resilient_run.report.metrics import Curve
from resilient_run.report.summarizer import Summarizer
from resilient_run.report.summary import Summary

MAX_SHOWN = 200
"""The live page shows so many of the newest incidents, and of the costliest machines."""
MAX_CURVE_NODES = 8
"""The live page averages the logged values over its own node, and so many of each start."""
_NO_DATA = '<script type="application/json" id="data">null</script>'


class Follower:
    """Reads the journal of a running job piece by piece.

    `read` takes in only what the job has written since the last call, so a long job does not make
    it slower.
    """

    def __init__(self, journal: str) -> None:
        self._journal = GrowingFile(journal)
        self._header: Header | None = None
        self._summarizer = Summarizer()

    def read(self, now_s: float) -> Summary:
        """Return the summary at this time of the agent's monotonic clock."""
        for line in self._journal.new_lines():
            if self._header is None:
                self._header = parse_header(line, self._journal.path)
            elif record := parse_record(line):
                self._summarizer.read(record)
        header = self._header or Header(VERSION, Config(), time.time(), now_s)  # it has not begun
        return self._summarizer.summary(Journal(self._journal.path, header), now_s)


def page_data(summary: Summary, max_rows: int | None = None) -> dict[str, Any]:
    """Return what the page shows of the past of a training. max_rows: see `summary_to_json`."""
    return {
        "title": summary.journal.header.script,
        **summary_to_json(summary, max_rows),
        "usual_step_s": summary.usual_step_s,
    }


def curves_data(curves: Iterable[Curve]) -> list[dict[str, Any]]:
    return [{"name": curve.name, "points": curve.points()} for curve in curves]


def page(data: Mapping[str, Any] | None = None) -> str:
    """Return the page as HTML. Without data, it asks its server for them."""
    text = Path(__file__).with_name("live.html").read_text(encoding="utf-8")
    if data is None:
        return text
    # "<" could end the script element. A line like "</script>" may be in the name of an exception.
    inside = json.dumps(data).replace("<", "\\u003c")
    return text.replace(_NO_DATA, _NO_DATA.replace("null", inside))
