"""The part of an agent that runs in a step of Slurm.

`srun resilient-run train.py` needs no options for the rendezvous. The nodes of the step meet at the
first of them, and `complete_options` fills in what each agent needs for this.

The functions `tell_*` write the lines that `resilient-srun` reads from stderr.
"""

import os
import re
import subprocess
from argparse import Namespace
from collections.abc import Mapping

from resilient.core.stderr import one_line, write
from resilient.errors import ConfigError

FIRST_PORT, NUM_PORTS = 20000, 9000
"""The job id selects one of these ports, because two jobs may share a node. They lie below the
ports of torchrun, and below those that Linux gives to outgoing connections."""
NEXT_JOB = b"resilient-run: the program starts its next job\n"


def complete_options(args: Namespace, environ: Mapping[str, str], *, has_nnodes: bool) -> None:
    """Fill in `--nnodes` and the rendezvous from the Slurm step, unless the user has given them.

    Args:
        args: the values of all options, after `options.read_values`.

    Raises:
        ConfigError: the step does not fit the options.
    """
    if "SLURM_STEP_NODELIST" not in environ or args.standalone:
        return
    num_nodes = int(environ["SLURM_STEP_NUM_NODES"])
    if not has_nnodes:
        if int(environ["SLURM_STEP_NUM_TASKS"]) > num_nodes:
            raise ConfigError(
                "srun has started several tasks on a node, but resilient-run starts the ranks "
                "itself: give srun --ntasks-per-node=1, and give resilient-run --nproc-per-node"
            )
        args.nnodes = f"{num_nodes}:{num_nodes}"
    is_given = args.rdzv_endpoint or args.master_addr != "127.0.0.1"
    if is_given or args.rdzv_backend not in ("static", "c10d") or args.nnodes == "1:1":
        return
    job, host = environ["SLURM_JOB_ID"], first_host(environ["SLURM_STEP_NODELIST"])
    if other := environ.get("RESILIENT_JOIN"):
        job, host = _running_job(other)
    elif int(args.nnodes.partition(":")[0]) > num_nodes:
        raise ConfigError(f"--nnodes {args.nnodes} needs more nodes than the {num_nodes} of srun")
    args.rdzv_backend = "c10d"
    args.rdzv_endpoint = f"{host}:{FIRST_PORT + int(job) % NUM_PORTS}"
    args.rdzv_id = f"slurm-{job}" if args.rdzv_id == "none" else args.rdzv_id
    is_host = not other and host == environ["SLURMD_NODENAME"]
    args.rdzv_conf = {"is_host": str(is_host), **(args.rdzv_conf or {})}


def switch() -> str:
    """Return the switches or the block above this node, or "" if Slurm knows no topology."""
    # The name of the node comes last, and may contain dots. The pattern is "switch.switch.node".
    depth = os.environ.get("SLURM_TOPOLOGY_ADDR_PATTERN", "").count(".")
    return ".".join(os.environ.get("SLURM_TOPOLOGY_ADDR", "").split(".")[:depth])


def first_host(hosts: str) -> str:
    """Return the first name in a host list of Slurm: "n07" for "n[07-09,12],m1"."""
    return re.sub(r"\[(\d+)[^]]*]", r"\1", hosts).partition(",")[0]


def _running_job(job: str) -> tuple[str, str]:
    """Return the number and the first host of the job with this number or name.

    For the number of an array, Slurm lists all of its tasks.
    """
    found = ask("squeue", "--noheader", "--states=RUNNING", "--format=%A %i %N", f"--jobs={job}")
    for number, name, hosts in map(str.split, found.splitlines()):
        if job in (number, name):
            return number, first_host(hosts)
    raise ConfigError(
        f"RESILIENT_JOIN={job}: this job does not run. Name it as squeue does, such as 1234, or "
        "1234_5 for a task of an array"
    )


def code_after_drain(code: int) -> int:
    """Return the exit code of an agent that `resilient drain` has taken out of its job.

    `srun` ends with the highest code of its tasks, and may kill all of them if one has not ended
    with 0. Other schedulers replace a node only if its code is not 0.
    """
    return 0 if "SLURM_STEP_NODELIST" in os.environ else code


def tell_machine_file(path: str) -> None:
    """Tell `resilient-srun` where the machine file is. "": there is none."""
    if "RESILIENT_SRUN" in os.environ and path:
        write(f"resilient-run: the machine file is {path}")


def tell_end(code: int | None = None, *, was_stopped: bool = False) -> None:
    """Tell `resilient-srun` that the whole job ends.

    An agent calls this twice: when it learns of the end, and with its exit code when it has
    finished its last work, such as an upload.
    """
    if "RESILIENT_SRUN" in os.environ:
        what = "ends" if code is None else f"has ended with code {code}"
        write(f"resilient-run: the job {what}" + " after a stop" * was_stopped)


def tell_next_job() -> None:
    """Tell `resilient-srun` that a job has ended, but not its script or its program."""
    if "RESILIENT_SRUN" in os.environ:
        write(NEXT_JOB.decode().rstrip())


def ask(*command: str) -> str:
    """Return the output of a command of Slurm. Raise ConfigError if it fails."""
    try:
        done = subprocess.run(command, capture_output=True, text=True, errors="replace")
    except OSError as error:
        raise ConfigError(f"{command[0]} cannot be run: {error.strerror}") from None
    if done.returncode:
        raise ConfigError(f"{' '.join(command)}: {one_line(done.stderr.strip())}")
    return done.stdout
