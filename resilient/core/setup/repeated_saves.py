"""Keeps code that runs again from replacing its files with a newer model.

After a fault, the code between `job.protect` and the batches of the current epoch runs a second
time, with the restored model. It may save the result of a first phase, or the best model at the top
of an epoch. Every rank has run this code to its end before, so its files are already as they should
be. A save to a new path is carried out, because the script may read it again.
"""

import os
import shutil
import sys
from contextlib import ExitStack
from typing import Any

import torch
import torch.distributed as dist

from resilient.core.files.operations import NATIVE
from resilient.core.patches import around, patch
from resilient.core.torch_private.process_groups import backend_of

_SAVERS = (
    *((native.module, native.name, native.keyword) for native in NATIVE if native.saves),
    ("torch.distributed.checkpoint", "save", "checkpoint_id"),
)
"""The module and the name of each function, and the name of its argument for the path."""


def skip(*, until: ExitStack) -> None:
    """Leave out each save that would replace a file, until the stack is closed. This includes a
    save to a temporary file that is renamed afterwards, and a copy of a file that was not replaced.
    """
    skipped: set[str] = set()
    saved: set[str] = set()

    def skipping(argument: str, is_collective: bool) -> Any:
        def save(below: Any, *args: Any, **kwargs: Any) -> Any:
            path = args[1] if len(args) > 1 else kwargs.get(argument)
            path = path or getattr(kwargs.get("storage_writer"), "path", None)
            if isinstance(path, str | os.PathLike):
                saved.add(os.path.abspath(path))  # also a temporary file that a fault has left
                is_written = _is_written(path)
                if _on_any_rank(is_written, kwargs) if is_collective else is_written:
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

    def copy(below: Any, src: Any, dst: Any, **kwargs: Any) -> Any:
        if os.path.abspath(src) in skipped and os.path.isfile(dst):
            skipped.add(os.path.abspath(dst))
            return dst
        return below(src, dst, **kwargs)

    for module, name, argument in _SAVERS:
        if hasattr(sys.modules.get(module), name):
            patch(
                sys.modules[module], name, skipping(argument, "distributed" in module), until=until
            )
    patch(os, "replace", around(rename), until=until)
    patch(os, "rename", around(rename), until=until)
    patch(shutil, "copyfile", around(copy), until=until)  # `copy` and `copy2` call it


def _on_any_rank(is_true: bool, options: dict[str, Any]) -> bool:
    """Let the ranks of a distributed save decide together, because their disks may differ."""
    if options.get("no_dist") or not dist.is_initialized():
        return is_true
    group = options.get("process_group") or dist.group.WORLD
    flag = torch.tensor(int(is_true), device="cpu" if backend_of(group, "cpu") else "cuda")
    dist.all_reduce(flag, dist.ReduceOp.MAX, group)
    return bool(flag)


def _is_written(path: Any) -> bool:
    """Return whether a path has a saved state. `tempfile` creates an empty file before the save."""
    if os.path.isfile(path):
        return os.path.getsize(path) > 0
    # A distributed checkpoint gets this file last.
    return os.path.isfile(os.path.join(path, ".metadata"))
