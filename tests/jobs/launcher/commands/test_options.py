"""The table of options is complete, and the help follows from it."""

import re
import subprocess
import sys

import pytest

from resilient.core import extensions
from resilient.errors import ConfigError
from resilient_run.commands import run
from resilient_run.options import OPTIONS, help_text

NAMES = [option.name for option in OPTIONS]


def test_each_option_has_one_row() -> None:
    options = [action for action in run.make_parser()._actions if action.option_strings]
    start_no_job = "help", "help_all", "print_completion"
    attributes = [action.dest for action in options if action.dest not in start_no_job]
    assert sorted(attributes) == sorted(option.attribute for option in OPTIONS)


def test_help_shows_the_common_options_and_help_all_shows_all(
    capsys: pytest.CaptureFixture[str],
) -> None:
    def shown_by(flag: str) -> list[str]:
        with pytest.raises(SystemExit) as ended:
            run.parse([flag])
        assert ended.value.code == 0
        text = capsys.readouterr().out
        assert "--help-all" in text
        return re.findall(r"^  (--[a-z-]+)", text, re.MULTILINE)

    common = shown_by("--help")
    assert len(common) < 15 and {"--adapt", "--max-restarts", "--hang-timeout"} <= set(common)
    assert shown_by("-h") == shown_by("--help")
    assert shown_by("--help-all") == NAMES


def test_the_help_begins_with_the_three_ways_of_running() -> None:
    ways = re.findall(r"^\d\. .*?train\.py$", help_text(shows_all=False), re.MULTILINE | re.DOTALL)
    for way, needed in zip(ways, ("--restart-args", "--adapt", "@resilient.train"), strict=True):
        assert needed in way


def test_the_help_does_not_wait_for_the_import_of_torch() -> None:
    command = [sys.executable, "-X", "importtime", "-m", "resilient_run", "--help"]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    imported = {line.rpartition("|")[2].strip() for line in done.stderr.splitlines()}
    assert "--nproc-per-node" in done.stdout
    assert "resilient_run.options" in imported and "torch" not in imported


def test_the_option_of_a_deleted_extension_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    others = {**extensions.installed(extensions.LAUNCHER)}
    del others["rehearsal"]
    monkeypatch.setattr(extensions, "installed", lambda package: others)
    with pytest.raises(ConfigError, match=r"--rehearse .*extension rehearsal"):
        run.parse(["--rehearse", __file__])
