"""Runs at the start of each Python in the command of `resilient adapt`.

Such a Python may belong to another tool, and may have any release. So this file does nothing until
torch is imported, and needs only the standard library until then.
"""

import contextlib
import importlib.machinery
import importlib.util
import os
import sys

_STAND_IN = "resilient_run.commands.adapt.stand_in"


class _BeforeTorch:
    """A finder that finds nothing. It only notices the first search for torch."""

    has_begun = False

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        if name == "torch" and not self.has_begun:
            self.has_begun = True
            if importlib.util.find_spec("resilient_run") is None:
                line = "resilient: {} has torch, but not resilient, so it can start no job with "
                line += "recovery: install resilient where the training program is installed\n"
                with contextlib.suppress(OSError):
                    os.write(2, os.fsencode(line.format(sys.executable)))
            else:
                importlib.import_module(_STAND_IN).begin()


def _replace_main_module() -> None:
    """Run the stand-in in place of `python -m torch.distributed.run`, which is not imported."""
    words = list(getattr(sys, "orig_argv", ()))
    if words and sys.argv[:1] == ["-m"] and words[-len(sys.argv)] == "torch.distributed.run":
        words[-len(sys.argv)] = _STAND_IN
        os.execv(sys.executable, [sys.executable, *words[1:]])


def _run_hidden_module() -> None:
    """Run the module of the same name that this one hides, if there is one."""
    others = [entry for entry in sys.path if os.path.abspath(entry) != os.path.dirname(__file__)]
    spec = importlib.machinery.PathFinder.find_spec(__name__, others)
    if spec is not None and spec.loader is not None:
        module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)


if __name__ == "sitecustomize":
    _replace_main_module()
    sys.meta_path.insert(0, _BeforeTorch())
    _run_hidden_module()
