"""Starts a process on a host: `python enter.py HOST_INIT_PID COMMAND...`.

The one idea: what runs there is a child that was forked inside; this process stays outside, waits,
and ends as the child has ended. (nsenter would do, but it stops itself when its child is stopped,
and nobody wakes it.) Either one's end is the other one's.
"""

import ctypes
import os
import signal
import sys

CLONE_NEWTIME, CLONE_NEWNS, CLONE_NEWUTS = 0x80, 0x20000, 0x4000000
CLONE_NEWIPC, CLONE_NEWPID, CLONE_NEWNET = 0x8000000, 0x20000000, 0x40000000
KINDS = {
    "net": CLONE_NEWNET,
    "uts": CLONE_NEWUTS,
    "ipc": CLONE_NEWIPC,
    "time": CLONE_NEWTIME,
    "pid": CLONE_NEWPID,
    "mnt": CLONE_NEWNS,
}
_PR_SET_PDEATHSIG = 1


def die_with_parent() -> None:
    """The kernel kills this process when its parent dies; for preexec_fn, too."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


def set_namespace(fd: int, kind: int) -> None:
    """setns(2) for the calling thread. Raises OSError."""
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.setns(fd, kind) != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"setns: {os.strerror(number)}")


def enter(init_pid: int) -> None:
    """The namespaces of that process; of process numbers, children only. In a process of one
    thread.

    Raises:
        OSError: there is no such process, or this one may not.
    """
    files = {kind: os.open(f"/proc/{init_pid}/ns/{kind}", os.O_RDONLY) for kind in KINDS}
    ours = {kind: os.readlink(f"/proc/self/ns/{kind}") for kind in KINDS}
    theirs = {kind: os.readlink(f"/proc/{init_pid}/ns/{kind}") for kind in KINDS}
    for kind, fd in files.items():
        if ours[kind] != theirs[kind]:
            set_namespace(fd, KINDS[kind])
        os.close(fd)


def wait_and_end_like(pid: int) -> None:
    """Waits for the child, and ends this process as it has ended. Does not return."""
    _, status = os.waitpid(pid, 0)
    if os.WIFSIGNALED(status):
        signum = os.WTERMSIG(status)
        if signum != signal.SIGKILL:
            signal.signal(signum, signal.SIG_DFL)
        os.kill(os.getpid(), signum)
    os._exit(os.WEXITSTATUS(status))


def begin(init_pid: int) -> None:
    """Returns in a child on the host; this process stays outside."""
    die_with_parent()
    directory = os.getcwd()
    enter(init_pid)
    pid = os.fork()
    if pid:
        wait_and_end_like(pid)
    die_with_parent()
    os.setsid()
    os.chdir(directory)  # entering its mounts has led to the root


def run_agent(init_pid: int, argv: list[str]) -> int:
    """`resilient-run` on a host, for a process that is forked from the warm server."""
    from resilient_run.commands.run import main

    begin(init_pid)
    return main(argv)


def run_doctor(init_pid: int, argv: list[str]) -> int:
    """Do the same for `resilient doctor --node-test`."""
    from resilient_run.commands.doctor_nodes import main

    begin(init_pid)
    return main(argv)


def main() -> None:
    begin(int(sys.argv[1]))
    os.execvp(sys.argv[2], sys.argv[2:])


if __name__ == "__main__":
    main()
