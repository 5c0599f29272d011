"""Chooses the further arguments with which a worker starts the script.

Arguments without a pattern are added to each restart. Those with `{newest:PATTERN}` are added
whenever a file matches, also at the first start, because a requeued job must continue as well.

Rank 0 chooses the file, and tells the other ranks through the store. If each node looked for
itself, its cache of a network file system could let it resume from another step.
"""

import json
import os
import re
import shlex
from collections.abc import Sequence

from resilient.core.protocol.startup import RESUME_PATTERN, RESUMED_FROM
from resilient.core.stderr import write
from resilient_run.core.restarts import saved_files, unfinished

_NEWEST = re.compile(r"\{newest:([^{}]+)\}")
_KEY = "resilient/restart-args"


def read(text: str) -> tuple[str, ...]:
    """Return the words of the option, as a shell would split them, or raise ValueError."""
    words = tuple(shlex.split(text))
    patterns = _patterns_in(words)
    if len(patterns) > 1:
        raise ValueError("can have only one pattern, because two files may be of different steps")
    if any("{newest" in _NEWEST.sub("", word) for word in words):
        raise ValueError("needs a pattern as in {newest:out/*.pt}, in quotes if it has a space")
    return words


def of_this_worker(words: Sequence[str]) -> list[str]:
    """Return the arguments to add. Call this once, when the worker has its variables.

    Raises:
        SystemExit: files match, but none is complete.
    """
    if not (patterns := _patterns_in(words)):
        return list(words) if os.environ["TORCHELASTIC_RESTART_COUNT"] != "0" else []
    (pattern,) = patterns
    found = _choice_of_first_rank(pattern)
    os.environ[RESUMED_FROM] = found.path and os.path.abspath(found.path)
    os.environ[RESUME_PATTERN] = pattern
    if found.path:
        return [_NEWEST.sub(lambda _: found.path, word) for word in words]
    if found.incomplete:  # a new training would overwrite the other results of this one
        path = found.incomplete[0]
        state, cure = "is incomplete", ""
        if unfinished.is_marked(path):
            state = "was still being written when the script died"
            cure = f", or run `chmod -t {shlex.quote(path)}` if it is complete"
        raise SystemExit(
            f"--restart-args: {path} {state}, and no older match of {pattern} is complete. "
            f"Delete it to train from the beginning{cure}"
        )
    return []


def _patterns_in(words: Sequence[str]) -> set[str]:
    return {pattern for word in words for pattern in _NEWEST.findall(word)}


def _choice_of_first_rank(pattern: str) -> saved_files.Newest:
    from torch.distributed import TCPStore, default_pg_timeout

    address = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    store = TCPStore(*address, timeout=default_pg_timeout)
    if os.environ["RANK"] != "0":
        path, incomplete = json.loads(store.get(_KEY))
        return saved_files.Newest(path, tuple(incomplete))
    found = saved_files.newest(pattern, int(os.environ["WORLD_SIZE"]))
    store.set(_KEY, json.dumps(found))  # unlike msgspec, it accepts a name that is not UTF-8
    store.get(_KEY)  # the key has arrived before the connection is closed
    if found.path:
        skipped = "".join(f"; {path} is incomplete" for path in found.incomplete)
        write(f"resilient-run: the script continues from {found.path}{skipped}")
    elif not found.incomplete and os.environ["TORCHELASTIC_RESTART_COUNT"] != "0":
        write(f"resilient-run: no file matches {pattern}, so the script starts as it did at first")
    return found
