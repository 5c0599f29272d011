"""The source cache and the files of one node, and processes without torch that import from them."""

import os
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path

from resilient.ext.updates.source_cache import FIRST, SourceCache
from tests.support.commands import communicate

ROOT = Path(__file__).resolve().parents[4]
PROGRAM = """
import importlib, os, sys
from pathlib import Path
from resilient.ext.updates import comparison
from resilient.ext.updates.loading import CODE
sys.path[:] = [os.getcwd(), *(entry for entry in sys.path if entry not in ("", {root!r}))]
sys.dont_write_bytecode = False
CODE.begin({paths!r}, os.getcwd(), {digest!r})
{preamble}
CODE.reach_train_function()
{training}
"""


@dataclass
class Node:
    folder: Path
    cache: SourceCache = field(default_factory=SourceCache.create)
    lines: str = ""  # those of the last process

    @property
    def digest(self) -> str:
        return self.cache.text(FIRST, "")

    def write(self, files: dict[str, str]) -> None:
        for name, text in files.items():
            (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
            (self.folder / name).write_text(text)

    def run(self, preamble: str = "", training: str = "", digest: str = "") -> str:
        """Return the output of a new process."""
        parts = {"preamble": preamble, "training": training, "digest": digest}
        process = subprocess.Popen(
            [sys.executable, "-c", PROGRAM.format(root=str(ROOT), paths=self.cache.paths, **parts)],
            cwd=self.folder,
            env={**os.environ, "PYTHONPATH": str(ROOT)},
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        output, self.lines = communicate(process)
        assert process.returncode == 0, self.lines
        return output.strip()
