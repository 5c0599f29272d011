"""Checks at the start of a node that CUDA can use the GPUs that the job was given."""

import errno
import os
import select
import signal
from pathlib import Path

from resilient.core.protocol.model import Outcome
from resilient_run.core.exit_codes import CannotBegin
from resilient_run.core.visible_gpus import may_see_gpus

_DEVICES = Path("/dev")
_ANSWER_TIMEOUT_S = 60.0


def check_cuda(*, with_torch: bool) -> None:
    """Refuse a node on which a script would fall back to its CPUs, and keep its GPUs idle.

    This process must have no further thread.

    Args:
        with_torch: the script has the torch of this process. Otherwise only the driver is asked.

    Raises:
        CannotBegin: the job has been given NVIDIA GPUs, and CUDA does not work.
    """
    files = sorted(_DEVICES.glob("nvidia[0-9]*")) if may_see_gpus() else []
    if files and (problem := _ask_in_fork(with_torch)) and not all(map(_is_withheld, files)):
        raise CannotBegin(
            f"this node has NVIDIA GPUs, but CUDA does not work: {problem}. Check the driver, "
            "LD_LIBRARY_PATH and the build of torch. To train on CPUs, set CUDA_VISIBLE_DEVICES=-1",
            Outcome.UNFIT,
        )


def _is_withheld(file: Path) -> bool:
    """Return whether a cgroup denies this device, as Slurm does for a job without GPUs.
    Wrong permissions of the file give another error."""
    try:
        os.close(os.open(file, os.O_RDONLY))
    except OSError as error:
        return error.errno == errno.EPERM
    return False


def _ask_in_fork(with_torch: bool) -> str:
    """Return why CUDA cannot start, or "". Workers could not use it if their parent had started it.

    A driver that does not answer is left to the health checks, because it lets no script go on.
    """
    reader, writer = os.pipe()
    if not (pid := os.fork()):
        try:
            _start_cuda(with_torch)
        except Exception as error:
            os.write(writer, str(error).rstrip(". \n").encode(errors="replace")[: select.PIPE_BUF])
        finally:
            os._exit(0)
    os.close(writer)
    with open(reader, "rb") as answer:
        if not select.select([answer], [], [], _ANSWER_TIMEOUT_S)[0]:
            os.kill(pid, signal.SIGKILL)  # it may not end either, so nobody waits for it
            return ""
        problem = answer.read().decode(errors="replace")
    os.waitpid(pid, 0)
    return problem


def _start_cuda(with_torch: bool) -> None:
    from resilient.core import cuda_driver

    cuda_driver.call("cuInit", 0)  # its error names the missing library
    if with_torch:
        import torch

        torch.cuda.init()  # type: ignore[no-untyped-call]
