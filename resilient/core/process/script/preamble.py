"""Gives the right rank to the *preamble*, the part of a script before its train function is called.

A worker runs the preamble as early as it can, often before it has a rank. But most scripts read
`RANK` there, and must never see a wrong value or none. So this module watches the environment:

* A worker with a slot, as on a standby node, waits at this line. It counts as ready, and continues
  with the variables of the generation that it is told to enter.
* A spare ends. A process that has its rank from the beginning can take its place after a fault.
* A worker that later gets another rank runs the script again (new_process.py).

The preamble may also call `init_process_group`. The first processes of a job meet there. A process
that starts later would wait for ever, so it gets a group without connections. Either group ends
when the train function is called. But NCCL reads its variables only once in a process, and all
ranks must agree on them. So a script that has imported `resilient` gets ours before that group.

The watcher begins only with the train function, because an unmodified script must get no further
thread. Until then, this module tells the agent when `pdb` waits for its user.

The module imports no torch, because it also runs in the interpreter of an unmodified script.
"""

import os
import sys
import threading
import time
from collections.abc import Callable, Collection
from contextlib import ExitStack, closing
from typing import Any

from resilient.core.imports import is_of_script, is_resilient_imported
from resilient.core.patches import around, patch
from resilient.core.protocol.activity import Sight
from resilient.core.protocol.model import NEEDS_RANK
from resilient.core.protocol.page import Page
from resilient.core.protocol.startup import Handover
from resilient.core.protocol.wire import Start
from resilient.core.stderr import write
from resilient.errors import ConfigError

_rank_read: int | None = None
"""The rank that the preamble has read; None if it has not read any."""

_variables_of_nccl: set[str] | None = None
"""The names in the environment when the preamble first used NCCL; None if it has not used it."""

_OS_MODULES = ("os", "collections.abc", "_collections_abc")
"""Modules through which `os.environ.get` and `os.getenv` read a variable."""

pg_options: Any = None
"""What the preamble has passed to `init_process_group`. Each generation's default group gets it."""

is_late = False
"""Whether this process has started after the first processes of its job."""

began_s = 0.0
"""The time of day at which this process has begun to run the script."""

_preamble = ExitStack()
_needs_rank: Callable[[str], None] | None = None  # see `begin`


def begin(handover: Handover, variables: Collection[str], wait: Callable[[], None]) -> None:
    """Watch the script until `end`.

    Args:
        variables: the names of the environment variables that depend on the rank.
        wait: waits until this worker has a rank, and sets these variables.
    """
    global _needs_rank, is_late, began_s
    is_late, began_s = handover.is_late, time.time()
    pid, lock = os.getpid(), threading.RLock()
    below, watched = type(os.environ), set(variables)

    def needs_rank(what: str) -> None:
        with lock:
            if "RANK" not in os.environ:
                if handover.local_rank is None or os.getpid() != pid:
                    write(
                        f"resilient-run: {what} before the train function, so spares cannot run "
                        "the script. Recoveries take longer. Do this in the train function instead"
                    )
                    os._exit(NEEDS_RANK)
                wait()

    _needs_rank = needs_rank

    class Environment(below):  # type: ignore[misc, valid-type]
        def __getitem__(self, key: str) -> str:
            if key in watched:
                frame = sys._getframe(1)
                while frame.f_back is not None and frame.f_globals.get("__name__") in _OS_MODULES:
                    frame = frame.f_back
                if is_of_script(frame):
                    needs_rank(f"{frame.f_code.co_filename}:{frame.f_lineno} reads {key}")
                    _note(key)
            return below.__getitem__(self, key)  # type: ignore[no-any-return]

    patch(os.environ, "__class__", lambda _: Environment)
    _preamble.callback(
        patch, os.environ, "__class__", lambda current: below if current is Environment else current
    )
    _preamble.callback(watched.clear)  # a library may have derived its own class from this one
    _report_debugger(handover.page_fd)
    _watch_nccl()
    if handover.is_late:
        _replace_init(needs_rank)


def end() -> None:
    """Stop watching, because the train function is called."""
    _preamble.close()


def call_at_end(function: Callable[[], object]) -> None:
    """Let `end` call this function."""
    _preamble.callback(function)


def read_rank(what: str) -> int:
    """Return the rank, on which the script depends from here on. This may wait, or end a spare."""
    global _rank_read
    if _needs_rank is not None:
        _needs_rank(what)
    _rank_read = int(os.environ["RANK"])
    return _rank_read


def is_stale(start: Start) -> bool:
    """Return whether the preamble must run again, because it has read another rank.

    If the number of ranks changes, those that have the state keep their processes. Otherwise some
    of them would read the new `WORLD_SIZE`, and the others would not.
    """
    if _rank_read in (None, start.rank):
        return False
    is_resized = os.environ.get("WORLD_SIZE") != str(start.world_size)
    return not is_resized or start.rank not in start.resume_point.source_ranks


def check(start: Start) -> None:
    """Raise ConfigError if the preamble has read another rank, and cannot run again.

    The script might choose its data by this rank, so it must not train on.
    """
    if is_stale(start):
        raise ConfigError(
            f"the script has read RANK={_rank_read} before the train function, but this process is "
            f"rank {start.rank} now, and cannot start again. Use job.rank in the train function"
        )


def check_nccl(variables: Collection[str]) -> None:
    """Raise ConfigError if the preamble has started NCCL before these variables were set."""
    if _variables_of_nccl is not None and not _variables_of_nccl.issuperset(variables):
        raise ConfigError(
            "the script creates a process group before it imports resilient, so NCCL lacks the "
            "settings that a recovery needs: move `import resilient` to the top of the script"
        )


def _watch_nccl() -> None:
    """Set the variables of NCCL before its first group, unless the script is unmodified. Note
    the options of the default group."""

    def create(init: Any, *args: Any, **kwargs: Any) -> None:
        global _variables_of_nccl
        if _variables_of_nccl is None:
            if is_resilient_imported():
                from resilient.core.devices import nccl

                nccl.set_up(nccl.READ_ONCE)
            _variables_of_nccl = set(os.environ)
        init(*args, **kwargs)

    def note_options(options: Any) -> None:
        global pg_options
        pg_options = options

    names = getattr(sys.modules.get("torch.distributed"), "__dict__", {})
    kinds = [kind for name, kind in names.items() if name.startswith("ProcessGroupNCCL")]
    for kind in kinds:
        patch(kind, "__init__", around(create), until=_preamble)
    if kinds:
        from resilient.core.torch_private.process_groups import watch_default_options

        watch_default_options(note_options, _preamble)


def _note(key: str) -> None:
    global _rank_read
    if key == "RANK" and _rank_read is None and os.environ["RANK"].isdigit():
        _rank_read = int(os.environ["RANK"])


def _report_debugger(page_fd: int) -> None:
    """Show on the progress page when the script is at the prompt of `pdb` or of a subclass."""
    import pdb

    pid = os.getpid()

    def interact(interaction: Any, *args: Any, **kwargs: Any) -> Any:
        if os.getpid() != pid:
            return interaction(*args, **kwargs)
        with closing(Page(os.dup(page_fd))) as page:
            page.show(Sight(time.monotonic(), is_debugged=True))
            try:
                return interaction(*args, **kwargs)
            finally:
                page.show(Sight())

    patch(pdb.Pdb, "interaction", around(interact), until=_preamble)


def _replace_init(needs_rank: Callable[[str], None]) -> None:
    """Let `init_process_group` create a group without connections, in whichever module."""
    from resilient.core.devices import groups

    def join(init: Any, *args: Any, **kwargs: Any) -> None:
        # The patch of a library may lead from one module to another, and so come here again.
        if kwargs.get("world_size") == 1 or args[:1] == ("unconnected",):
            init(*args, **kwargs)
            return
        needs_rank("the script calls init_process_group")
        _note("RANK")
        options = groups.note_arguments(*args, **kwargs)
        rank, world_size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
        groups.join_unconnected(init, rank, world_size, options)

    for module in groups.importers("init_process_group"):
        patch(module, "init_process_group", around(join), until=_preamble)
