"""Shows in `ps` and `top` which process is which rank."""

import ctypes
import sys

_ARG_START, _ARG_END = 45, 46  # fields of /proc/self/stat after the name of the process


def set_process_title(title: str) -> None:
    """Replace the command line that other processes see. `sys.argv` stays as it is.

    Linux reads the command line from the memory of the process, so the title is cut off where the
    original command line ends. Some sandboxes do not say where that is. Then nothing changes.
    """
    try:
        with open("/proc/self/stat") as file:
            fields = file.read().rpartition(")")[2].split()
    except OSError:
        return
    start, end = int(fields[_ARG_START]), int(fields[_ARG_END])
    if 0 < start < end:
        text = title.encode(errors="replace")[: end - start - 1]
        ctypes.memmove(start, text.ljust(end - start, b"\0"), end - start)


def title_of_rank(rank: int) -> str:
    """Return a title with the number of the rank in front of the command line of the script."""
    return f"rank {rank}: {' '.join(sys.argv)}"
