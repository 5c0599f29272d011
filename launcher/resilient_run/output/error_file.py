"""Writes the first failure of a job into the file that a scheduler reads."""

import json
import time
from typing import Any

from resilient.core.protocol.model import Fault
from resilient.core.stderr import write
from resilient_run.report.text.words import fault_text


def write_error_file(path: str, reason: str, cause: Fault | None = None, source: str = "") -> None:
    """Write why the job has failed to a file in torch elastic's format, for the scheduler.

    Args:
        path: the path of the file. "": no file is written.
        reason: why the job has ended.
        cause: the first failure.
        source: the error file of the worker that failed first. Its content is copied, as torchrun
            does. There is no such file if the worker was killed or ran on another node.
    """
    if not path:
        return
    content: Any
    message: Any
    try:
        with open(source) as file:
            content = json.load(file)
        message = content["message"]
    except OSError, ValueError, LookupError, TypeError:
        text = reason if cause is None else f"{fault_text(cause)}: {reason}"
        callstack = cause.error.text if cause is not None and cause.error is not None else text
        extra = {"py_callstack": callstack, "timestamp": str(int(time.time()))}
        message = {"message": text, "extraInfo": extra}
        content = {"message": message}
    if cause is not None and isinstance(message, dict):
        message["errorCode"] = cause.status or 1
    try:
        with open(path, "w") as file:
            json.dump(content, file)
    except OSError as error:
        write(f"resilient-run: TORCHELASTIC_ERROR_FILE cannot be written: {error}")
