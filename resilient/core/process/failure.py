"""Describes the exception that has ended the train function, and frees what its frames refer to.

The traceback of the exception refers to the frames of the train function. Their variables keep the
model wrappers, gradients and process groups of the old generation. `clear` empties these frames, so
that the memory is free at once. A garbage collection would take longer than the rest of the
recovery.
"""

import os
import sys
import traceback
from typing import Any

import torch
from msgspec.structs import replace

from resilient.core.devices import groups, nccl
from resilient.core.devices.device import chain
from resilient.core.files.tracker import AbsentFileError
from resilient.core.imports import OWN_DIRECTORY, user_line
from resilient.core.loop import votes
from resilient.core.patches import around, patch
from resilient.core.protocol.model import BadBatch, ErrorInfo, Harm
from resilient.core.state.moving import transfer
from resilient.core.stderr import shortened
from resilient.core.torch_private import gloo, waits
from resilient.errors import CheckpointError, ConfigError

MAX_TEXT_CHARS = 16_000
"""Longer tracebacks are shortened, because the size of a message to the agent is limited."""
_MAX_NAME_CHARS = 500

_TORCH_DIRECTORY = os.path.dirname(os.path.abspath(torch.__file__)) + os.sep
_COLLECTIVE_PATHS = (
    os.path.join(_TORCH_DIRECTORY, "distributed") + os.sep,
    os.path.join(OWN_DIRECTORY, "core/gradients/allreduce.py"),
    *(str(module.__file__) for module in (gloo, groups, transfer, votes, waits)),
)


def describe(
    error: BaseException,
    harm: Harm = Harm.NONE,
    *,
    reentered: bool = False,
    batch: BadBatch | None = None,
) -> ErrorInfo:
    """Return the description of an error for the agent. `ErrorInfo` explains the arguments."""
    kind = ConfigError if isinstance(error, AbsentFileError) else type(error)
    try:
        text = "".join(traceback.format_exception(error))
    except Exception:  # the method __str__ of the script's exception has failed
        text = f"{kind.__module__}.{kind.__qualname__}\n"
    text = shortened(text, MAX_TEXT_CHARS)

    return ErrorInfo(
        f"{kind.__module__}.{kind.__qualname__}"[:_MAX_NAME_CHARS],
        _encodable(user_line(error)[-_MAX_NAME_CHARS:]),
        _encodable(text),
        harm,
        reentered,
        exit_code=exit_code_of(error.__context__),
        batch=batch and replace(batch, samples=_encodable(batch.samples[:MAX_TEXT_CHARS])),
    )


def is_of_checkpoint(error: BaseException | None) -> bool:
    """Return whether a stored checkpoint has caused the error, and not the script."""
    return isinstance(error, CheckpointError) and error.is_on_disk


def short_text(error: BaseException) -> str:
    """Return the message of an error in a form that a report can hold."""
    return _encodable(str(error)[:_MAX_NAME_CHARS])


def exit_code_of(error: BaseException | None) -> int:
    """Return the number that the script has passed to `sys.exit`; 0 for any other exception."""
    code = error.code if isinstance(error, SystemExit) else 0
    return code % 256 if isinstance(code, int) else 0


def strip_own_frames(error: BaseException) -> None:
    """Remove the outer frames of `resilient`, so that the traceback begins with the train
    function."""
    tb = error.__traceback__
    while tb is not None and tb.tb_frame.f_code.co_filename.startswith(OWN_DIRECTORY):
        tb = tb.tb_next
    if tb is not None:
        error.__traceback__ = tb


def hide_traceback(error: BaseException) -> None:
    """Print nothing if this error ends the script. The script can still catch it."""

    def show_others(hook: Any, kind: Any, raised: BaseException, frames: Any) -> None:
        if raised is not error:
            hook(kind, raised, frames)

    patch(sys, "excepthook", around(show_others))


def is_in_collective(error: BaseException, has_lost_connection: bool) -> bool:
    """Return whether a failed collective has caused the error, and not the code of the script.

    Args:
        has_lost_connection: whether a connection to another rank has ended. Then a RuntimeError
            counts as the error of a collective. The traceback alone does not always show this, for
            example if `work.wait()` or the autograd engine raises the error in C++.
    """
    if isinstance(error, torch.distributed.DistError) or nccl.is_failure(error):
        return True
    if not isinstance(error, RuntimeError):
        return False
    frames = traceback.extract_tb(error.__traceback__)
    return has_lost_connection or (
        bool(frames) and frames[-1].filename.startswith(_COLLECTIVE_PATHS)
    )


def clear(error: BaseException) -> None:
    """Clear the local variables in the frames of the error, and of all errors that have caused
    it."""
    for one in chain(error):
        traceback.clear_frames(one.__traceback__)


def _encodable(text: str) -> str:
    """Escape lone surrogates, which UTF-8 cannot encode."""
    return text.encode("utf-8", "backslashreplace").decode()
