"""The fixture `launch(*argv)` starts resilient-run; when a test ends nothing of it may be left."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.jobs.launcher.harness import Launcher
from tests.support.warm import WarmServer


@pytest.fixture
def launch(warm: WarmServer, tmp_path: Path) -> Iterator[Launcher]:
    launcher = Launcher(warm, tmp_path)
    yield launcher
    assert launcher.clean_up() == {}
