"""Writes the values of `job.log` to a file. Each process has its own file."""

from __future__ import annotations

import json
import math
import os
import time
from collections.abc import Callable, Mapping
from typing import Any

from resilient.errors import ConfigError


class MetricsLog:
    """Appends lines of JSON with the keys "step", "generation", "rank" and "values".

    `report/metrics.py` reads them. Each line is written with a single call. So if the process is
    killed, only the last line can be incomplete.
    """

    def __init__(self, directory: str, note: Callable[[str], None]) -> None:
        """Create the log. The file is created when there is a first value.

        Args:
            directory: directory of the file; "": write nothing.
            note: function that shows a message to the user. It is called once if the file cannot be
                written.
        """
        self._directory, self._note = directory, note
        self._fd = -1

    def log(
        self, step: int, generation: int, rank: int, values: Mapping[str, Any]
    ) -> dict[str, float | None]:
        """Write the values of one call of `job.log`, and return them as numbers.

        Raises:
            ConfigError: a value is not a number.
        """
        numbers = {name: _number(name, value) for name, value in values.items()}
        if not self._directory:
            return numbers
        line = {"step": step, "generation": generation, "rank": rank, "values": numbers}
        data = json.dumps(line, separators=(",", ":")).encode() + b"\n"
        try:
            if self._fd < 0:
                os.makedirs(self._directory, exist_ok=True)
                # The time makes the name unique: an earlier process may have had the same number.
                name = f"{os.getpid()}-{time.time_ns()}.jsonl"
                flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC
                self._fd = os.open(os.path.join(self._directory, name), flags, 0o666)
            os.write(self._fd, data)
        except OSError as error:
            self._directory = ""
            self._note(f"the values of job.log() are no longer written: {error.strerror or error}")
        return numbers


def _number(name: str, value: Any) -> float | None:
    """Return the value, or None (JSON's null) if it is not finite."""
    try:
        # float() of a tensor that needs a gradient makes torch print a warning.
        number = float(value.detach() if hasattr(value, "detach") else value)
    except (TypeError, ValueError, RuntimeError):
        raise ConfigError(
            f"job.log({name}=...) takes a number, not {type(value).__name__}"
        ) from None
    return number if math.isfinite(number) else None
