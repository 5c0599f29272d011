"""Turns Ray's list of draining nodes into a command for `--notice`.

Only a process of Ray can read this list, and it takes seconds to start one. So a thread of the task
that runs the agent asks, and keeps the answer in a small shell script.
"""

import shlex
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

EVERY_S = 1.0


def deadline_of_node() -> float | None:
    """Return when Ray takes this node away, in seconds since the epoch. 0: it has set no time."""
    import ray

    # Ray has no public call for this, and Ray Train uses the same one.
    deadlines_ms = ray._private.state.state.get_draining_nodes()
    deadline_ms = deadlines_ms.get(ray.get_runtime_context().get_node_id())
    return None if deadline_ms is None else float(deadline_ms) / 1000


@contextmanager
def notice_command(ask: Callable[[], float | None], otherwise: str | None) -> Iterator[str]:
    """Yield a command that announces the deadline of `deadline_of_node`.

    Args:
        otherwise: the user's own command, which decides as long as Ray has no notice.
    """
    is_over = threading.Event()

    def write(text: str) -> None:
        (unfinished := path.with_suffix(".new")).write_text(f"{text}\n")
        unfinished.replace(path)

    def watch() -> None:
        while not is_over.wait(EVERY_S):
            with suppress(OSError):  # the directory is removed at the end
                write(_script(ask, otherwise))

    with tempfile.TemporaryDirectory(prefix="resilient-ray-", ignore_cleanup_errors=True) as name:
        path = Path(name, "notice")
        write(otherwise or "exit 1")
        threading.Thread(target=watch, name="resilient-draining", daemon=True).start()
        try:
            yield f". {shlex.quote(str(path))}"
        finally:
            is_over.set()


def _script(ask: Callable[[], float | None], otherwise: str | None) -> str:
    try:
        deadline_s = ask()
    except Exception as error:  # the agent warns of a command that fails
        problem = shlex.quote(f"Ray does not tell its draining nodes: {error!r}")
        return f"({otherwise or 'false'}\n) || {{ echo {problem} >&2; exit 2; }}"
    if deadline_s is None:
        return otherwise or "exit 1"
    return f"echo {max(deadline_s - time.time() - EVERY_S, 0):.1f}" if deadline_s else "exit 0"
