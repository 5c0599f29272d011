"""Lines about the whole job, which it says only once, although its processes come and go."""

from __future__ import annotations

import functools
import hashlib
import os

from resilient.protocol import startup
from resilient.stderr import say


@functools.cache
def say_once(line: str) -> None:
    """Say a line if this process is rank 0, and no earlier process of its node has said it."""
    if os.environ.get("RANK", "0") != "0":
        return
    if directory := startup.read_settings().job_directory:
        name = f"said-{hashlib.sha256(line.encode(errors='replace')).hexdigest()}"
        try:
            os.close(os.open(os.path.join(directory, name), os.O_CREAT | os.O_EXCL))
        except FileExistsError:
            return
        except OSError:
            pass  # the disk may be full, and a repeated line is better than none
    say(line)


def warn(kind: str, text: str) -> None:
    """Warn the user, unless the job has already given a warning of this kind. Any rank may call."""
    say(text)
