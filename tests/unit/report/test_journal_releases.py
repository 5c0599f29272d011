"""The journals that earlier releases have written give their whole history.

Each folder in testdata has the name of the commit that wrote its files. Never write them again.
Only the name of the node, the paths and the tracebacks were changed.

* `stopped` has lost a rank at step 5 and stopped at step 10, and `continued` is the next start. A
  health check has warned at both starts, so both journals begin with `TookOver`.
* `second_training` has lost a rank at step 5. It begins with `TookOver`, too.
* `each_message.jsonl` has an example of each event and each effect.
"""

import re
import shutil
from pathlib import Path

import pytest

from resilient_run.report.history import History
from resilient_run.report.journal import read_journal
from resilient_run.report.text.whole import summary_text
from tests.support.incidents import causes_in

TESTDATA = Path(__file__).with_name("testdata")
OLDEST, RELEASES = "e51145ab", ("e51145ab", "1ac2c34e")
KILLED = "5: rank 1 died (SIGKILL)"


def copy(release: str, run: str, target: Path) -> Path:
    return Path(shutil.copytree(TESTDATA / release / run, target)) / "journal.jsonl"


def text_of(journal: Path) -> str:
    return summary_text(History(str(journal)).read())


@pytest.mark.parametrize("release", RELEASES)
def test_no_line_counts_as_damaged(release: str) -> None:
    paths = list((TESTDATA / release).rglob("*.jsonl"))
    assert len(paths) >= 3
    for path in paths:
        journal = read_journal(str(path))
        assert journal.records and not journal.damaged_lines, path


@pytest.mark.parametrize(("first", "second"), [(OLDEST, OLDEST), RELEASES, RELEASES[1:] * 2])
def test_a_health_warning_at_the_start_does_not_cut_the_history(
    tmp_path: Path, first: str, second: str
) -> None:
    copy(first, "stopped", tmp_path / "first")
    text = text_of(copy(second, "continued", tmp_path / "second"))
    assert text.startswith("done: 20 steps in ") and "missing" not in text, text
    assert causes_in(text) == [KILLED] and "\npaused for " in text and "the fans are slow" in text


def test_a_second_training_misses_no_journal(tmp_path: Path) -> None:
    text = text_of(copy("1ac2c34e", "second_training", tmp_path / "second"))
    assert text.startswith("done: 20 steps in ") and "missing" not in text, text
    assert causes_in(text) == [KILLED]


@pytest.mark.parametrize(
    ("pattern", "other", "is_alone"),
    [
        (r'"script":"train.py"', '"script":"other.py"', True),
        (r'step":10\b', 'step":11', True),
        (r'"seed":[1-9]\d*', '"seed":7', False),
    ],
    ids=["another script", "another step", "two candidates"],
)
def test_a_journal_without_names_is_not_joined_in_doubt(
    tmp_path: Path, pattern: str, other: str, is_alone: bool
) -> None:
    stranger = copy(OLDEST, "stopped", tmp_path / "stranger")
    stranger.write_text(re.sub(pattern, other, stranger.read_text()))
    if not is_alone:
        copy(OLDEST, "stopped", tmp_path / "first")
    summary = History(str(copy(OLDEST, "continued", tmp_path / "second"))).read()
    (missing,) = summary.missing
    assert "made step 10" in missing and not summary.recoveries
