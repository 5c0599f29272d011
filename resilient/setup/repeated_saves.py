"""Keeps code that runs again from replacing its files with a newer model.

After a fault, the code between `job.protect` and the batches of the current epoch runs a second
time, with the restored model. It may save the result of a first phase, or the best model at the top
of an epoch. Every rank has run this code to its end before, so its files are already as they should
be. A save to a new path is carried out, because the script may read it again.
"""

from __future__ import annotations

import os
import sys
from contextlib import ExitStack
from typing import Any

from resilient.patches import around, patch

_SAVERS = (
    ("torch", "save", "f"),
    ("safetensors.torch", "serialize_file", "filename"),
    ("torch.distributed.checkpoint", "save", "checkpoint_id"),
)
"""The module and the name of each function, and the name of its argument for the path."""


def skip(*, until: ExitStack) -> set[str]:
    """Leave out each save that would replace a file, until the stack is closed. This includes a
    save to a temporary file that is renamed afterwards.

    Returns:
        A set that gets the absolute path of each file that is not replaced.
    """
    saved: set[str] = set()
    skipped: set[str] = set()

    def skipping(argument: str) -> Any:
        def save(below: Any, *args: Any, **kwargs: Any) -> Any:
            path = args[1] if len(args) > 1 else kwargs.get(argument)
            path = path or getattr(kwargs.get("storage_writer"), "path", None)
            if isinstance(path, str | os.PathLike):
                saved.add(os.path.abspath(path))  # also a temporary file that a fault has left
                if _is_written(path):
                    skipped.add(os.path.abspath(path))
                    return None
            return below(*args, **kwargs)

        return around(save)

    def rename(below: Any, src: Any, dst: Any, **kwargs: Any) -> None:
        if os.path.abspath(src) in saved and os.path.isfile(dst):
            skipped.add(os.path.abspath(dst))
            os.remove(src)
        else:
            below(src, dst, **kwargs)

    for module, name, argument in _SAVERS:
        if hasattr(sys.modules.get(module), name):
            patch(sys.modules[module], name, skipping(argument), until=until)
    patch(os, "replace", around(rename), until=until)
    patch(os, "rename", around(rename), until=until)
    return skipped


def _is_written(path: Any) -> bool:
    """Return whether a path has a saved state. `tempfile` creates an empty file before the save."""
    if os.path.isfile(path):
        return os.path.getsize(path) > 0
    # All ranks must find the same, and a distributed checkpoint gets this file last.
    return os.path.isfile(os.path.join(path, ".metadata"))
