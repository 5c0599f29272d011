"""Runs another script of the tests, and causes a fault that only a GPU can have."""

import argparse
import os
import runpy
import signal
import sys
from pathlib import Path

import torch
from torch.distributed import distributed_c10d

from resilient import Job
from resilient.core.devices import groups, nccl_hooks
from resilient.core.torch_private.process_groups import backend_of
from tests.support.waiting import wait_at_gate

parser = argparse.ArgumentParser()
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--set", action="append", default=[], metavar="VARIABLE=VALUE")
parser.add_argument(
    "--creation",
    metavar="GROUP:HOW",
    help="rank 0 dies, raises or stops when the others create this communicator a second time",
)
parser.add_argument(
    "--full",
    choices=("communicator", "set-up", "first-step"),
    help="the GPU of a survivor is too full for this part of a recovery",
)
parser.add_argument("--bad-gpu", type=int, help="this GPU fails in each step from step 4 on")
parser.add_argument("script")
ARGS = parser.parse_args()
ballast: list[torch.Tensor] = []
members: list[int] = []  # of the group of --creation, until it has its communicator
targets: list[object] = []  # its back end, as soon as the group exists


def make_group(size, rank, ranks, *args, make=distributed_c10d._new_process_group_helper, **kwargs):
    is_member = not ranks or int(os.environ["RANK"]) in ranks
    if kwargs["group_desc"] != ARGS.creation.partition(":")[0] or not is_member:
        return make(size, rank, ranks, *args, **kwargs)
    members[:], targets[:] = ranks or range(size), ()
    group, store = make(size, rank, ranks, *args, **kwargs)
    targets.append(backend_of(group, "cuda"))
    return group, store


def create(is_aborting, backend, call, create=nccl_hooks._create) -> None:
    """Strike in the first call for the group. Gloo has connected its ranks by then."""
    how = ARGS.creation.partition(":")[2]
    if members and targets in ([], [backend]):
        others = [ARGS.out / f"creations-{rank}" for rank in members]
        members.clear()
        with open(ARGS.out / f"creations-{os.environ['RANK']}", "a") as file:
            file.write(".")
            is_second = file.tell() == 2
        if is_second and os.environ["RANK"] == "0":
            wait_at_gate(lambda: all(path.stat().st_size >= 2 for path in others))
            if how == "raise":
                raise OSError("struck while the communicator is created")
            os.kill(os.getpid(), signal.SIGKILL if how == "kill" else signal.SIGSTOP)
    create(is_aborting, backend, call)


def take_half(job: Job) -> None:
    """Take over half of what was free, and never free it. So a process can do this only once."""
    num_bytes = ballast[0].nbytes if ballast else int(0.6 * torch.cuda.mem_get_info()[0])
    ballast.append(torch.empty(num_bytes, dtype=torch.uint8, device=job.device))


def fail_from_step_4(job: Job) -> None:
    if job.step >= 4:
        raise RuntimeError("CUBLAS_STATUS_EXECUTION_FAILED")


def protect(job: Job, protect=Job.protect, **objects) -> None:
    job.mark_handled("ballast", "members", "targets")  # only the test reads these
    if ARGS.full == "set-up":
        take_half(job)
    if ARGS.bad_gpu is not None:
        job.mark_handled("model.<hooks>")
    protect(job, **objects)
    if ARGS.full == "first-step":
        take_half(job)
    if job.device.index == ARGS.bad_gpu:
        objects["model"].register_forward_pre_hook(lambda *_: fail_from_step_4(job), prepend=True)


def join(store, rank: int, world_size: int, device, pg_options, join=groups.join) -> None:
    """Leave 4 MiB free in a process that has trained before."""
    if torch.cuda.max_memory_allocated():
        num_bytes = torch.cuda.mem_get_info()[0] - (4 << 20)
        ballast.append(torch.empty(num_bytes, dtype=torch.uint8, device=device))
    join(store, rank, world_size, device, pg_options)


if ARGS.creation:
    distributed_c10d._new_process_group_helper, nccl_hooks._create = make_group, create
if ARGS.full == "communicator":
    groups.join = join
Job.protect = protect
os.environ.update(dict(setting.split("=", 1) for setting in ARGS.set), OUT=str(ARGS.out))
sys.argv = [ARGS.script, "--out", str(ARGS.out)]
runpy.run_path(ARGS.script, run_name="__main__")
