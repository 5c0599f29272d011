"""The script of a launched job. It calls the function, and leaves its result or its error."""

import os
import pickle
from contextlib import suppress
from pathlib import Path

import cloudpickle

from resilient_run.commands.launch import by_value

by_value.begin()
directory = Path(os.environ["RESILIENT_CALL"])
try:
    function, args = pickle.loads((directory / "call").read_bytes())
    result = function(*args)
    if os.environ.get("RANK") == "0":
        (directory / "result").write_bytes(cloudpickle.dumps(result))
except Exception as error:
    with suppress(Exception):  # the caller then gets only the text of the error
        (directory / f"error-{os.getpid()}").write_bytes(cloudpickle.dumps(error))
    raise
