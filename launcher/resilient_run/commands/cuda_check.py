"""Checks at the start of a node that CUDA can use the GPUs that the job was given."""

import errno
import os
from pathlib import Path

from resilient.core.protocol.model import Outcome
from resilient_run.core.exit_codes import CannotBegin
from resilient_run.core.forked import ask_in_fork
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
    if files and (problem := _problem_of_cuda(with_torch)) and not all(map(_is_withheld, files)):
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


def _problem_of_cuda(with_torch: bool) -> str:
    """Return why CUDA cannot start, or "". A driver that does not answer is left to the health
    checks, because it lets no script go on."""
    try:
        ask_in_fork(lambda: _start_cuda(with_torch), _ANSWER_TIMEOUT_S)
    except ValueError as error:
        return str(error).rstrip(". \n")
    except TimeoutError:
        pass
    return ""


def _start_cuda(with_torch: bool) -> None:
    from resilient.core import cuda_driver

    cuda_driver.call("cuInit", 0)  # its error names the missing library
    if with_torch:
        import torch

        torch.cuda.init()  # type: ignore[no-untyped-call]
