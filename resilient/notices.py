"""Warnings: the job gives each kind once, although any rank may warn, and processes come and go.

The first process of a node that gives a kind of warning appends it to a file in the temporary
directory of the job. The agent reads this file and reports to the leader, which writes the journal.
So a process needs no connection to warn: it may be a data worker, or be before its train function.

Only the node with rank 0 logs the warning. Otherwise a launcher that merges the output of 1,000
nodes would show it 1,000 times. If no process of this node gives it, the leader prints it.
"""

import hashlib
import json
import logging
import os
from contextlib import suppress

from resilient.core.protocol import startup
from resilient.core.stderr import log, logger, one_line, shortened

FILE_NAME = "warnings.jsonl"
"""Each line is a list with the fields of the event `Warned`."""
_MAX_KIND_CHARS, _MAX_TEXT_CHARS = 200, 4000

given: set[str] = set()
"""The kinds that this process has given."""


def warn(kind: str, text: str) -> None:
    """Warn the user, unless the job has already given a warning of this kind. Never raises.

    Args:
        kind: a few words that are the same on all ranks, such as "skipped checkpoint".
        text: what is wrong, and what the user can do.
    """
    if kind in given:
        return
    given.add(kind)
    must_log = True
    with suppress(Exception):  # the disk may be full, and a repeated warning is better than none
        must_log = _tell_agent(kind, text)
    if must_log:
        log(logging.WARNING, text)


def _tell_agent(kind: str, text: str) -> bool:
    """Pass on the node's first warning of this kind. Return whether this process must log it."""
    settings = startup.read_settings()
    if not (directory := settings.job_directory):
        return True
    mark = f"warned-{hashlib.sha256(kind.encode(errors='replace')).hexdigest()}"
    try:
        os.close(os.open(os.path.join(directory, mark), os.O_CREAT | os.O_EXCL))
    except FileExistsError:
        return False
    is_first_node = settings.max_nodes <= 1 or os.environ.get("GROUP_RANK") == "0"
    # Many scripts turn off all logging on most ranks. Only a level for our logger silences the job.
    is_logged = is_first_node and (
        logger.isEnabledFor(logging.WARNING) or logger.level > logging.WARNING
    )
    fields = one_line(kind)[:_MAX_KIND_CHARS], one_line(shortened(text, _MAX_TEXT_CHARS)), is_logged
    with open(os.path.join(directory, FILE_NAME), "ab", buffering=0) as file:
        file.write(json.dumps(fields).encode() + b"\n")
    return is_logged
