"""The command `resilient-srun`, which runs a job in a batch script of Slurm.

`resilient-srun` calls `srun` in a batch script. Plain `srun` ends with the highest exit code of all
nodes, which makes a job fail that has survived the loss of a node. So each agent that sees the end
of the whole job writes its exit code to stderr, where `resilient-srun` reads it. A wrapper around
the agent cannot do this, because Slurm may signal only the process that it has started.
The agents name their machine file in the same way, so that a requeued job can avoid its machines.
"""

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from resilient.core.protocol.model import Outcome
from resilient.core.stderr import write
from resilient.errors import ConfigError
from resilient_run.core.exit_codes import EXIT_CODES, of_status
from resilient_run.slurm_step import NEXT_JOB, ask

SRUN_OPTIONS = ("--ntasks-per-node=1", "--no-kill", "--kill-on-bad-exit=0", "--wait=0")
"""The last three options keep the other nodes running when one is down, has failed, or has left."""
MARGIN_S = 5
"""The time for the processes of a job to end after they have done their work."""
STOPPED = (EXIT_CODES[Outcome.DRAINED], 128 + signal.SIGTERM)
REQUEUE_TRIES = 12
"""A busy controller may not answer for a while. The tries are `MARGIN_S` apart."""
_END = re.compile(
    rb"resilient-run: the job (ends|has ended with code (?P<code>\d+)(?P<stop> after a stop)?)\n"
)
_MACHINE_FILE = re.compile(rb"resilient-run: the machine file is (.*)\n")
_USABLE = ("idle", "mix", "alloc", "comp", "plnd")
"""The states in which a node can get a job, now or later."""


def main() -> int:
    """Run `resilient-run` with the same arguments on each node of the allocation.

    If the first argument is `adapt`, run `resilient adapt` instead. Requeue a batch job that was
    asked to stop. Return the exit code of the whole job.
    """
    arguments, job = sys.argv[1:], _own_job()
    # Slurm also signals the agents. This process stays, because it must wait for their end.
    for signum in (signal.SIGTERM, signal.SIGINT):
        signal.signal(signum, lambda signum, frame: None)
    try:
        if job is None:
            raise ConfigError(
                "use this command in a batch script of Slurm, with the options of resilient-run"
            )
        code, was_stopped, path = _run_step(arguments)
    except ConfigError as error:
        write(f"resilient-srun: error: {error}")
        return EXIT_CODES[Outcome.MISCONFIGURED]
    # A stop that could not write its last step continues from the checkpoint before.
    is_late = was_stopped and code == EXIT_CODES[Outcome.NOT_SAVED]
    if (code in STOPPED or is_late) and "RESILIENT_JOIN" not in os.environ:
        # A requeue signals all processes of the job, and would end the commands that follow it.
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        for _ in range(REQUEUE_TRIES):
            try:
                _requeue(job)
                break
            except ConfigError as error:
                write(f"resilient-srun: the job is not requeued yet: {error}")
                time.sleep(MARGIN_S)
        try:
            _avoid(job, _listed_machines(path))
        except ConfigError as error:
            write(f"resilient-srun: the next start may get excluded machines: {error}")
    return code


def _listed_machines(path: str) -> list[str]:
    """Return the machines in a machine file. "": the agents have named none."""
    if not path:
        return []
    from resilient_run.ext.machines.health import machine_file

    return machine_file.listed(path)


def _own_job() -> str | None:
    """Return the name of this batch job for `scontrol`, or None outside of a job.

    One task of each array has the number of the array, and this number stands for all tasks.
    """
    if "SLURM_ARRAY_TASK_ID" in os.environ:
        return "{SLURM_ARRAY_JOB_ID}_{SLURM_ARRAY_TASK_ID}".format_map(os.environ)
    return os.environ.get("SLURM_JOB_ID")


def _fields_of(job: str) -> dict[str, str]:
    """Return what Slurm knows of a job.

    The first value of a name counts, because free texts follow, such as the comment of the job.
    """
    return dict(reversed(re.findall(r"(\w+)=(\S*)", ask("scontrol", "show", "job", job))))


def _run_step(arguments: list[str]) -> tuple[int, bool, str]:
    """Return the exit code of the job, whether it was asked to stop, and its machine file or "". If
    no agent has seen the job end, the code is that of `srun`."""
    environ = {**os.environ, "RESILIENT_SRUN": "1"}
    # After a preemption or `scancel`, Slurm waits for KillWait between SIGTERM and SIGKILL.
    if wait := re.search(r"KillWait\s*= (\d+)", ask("scontrol", "show", "config")):
        environ.setdefault("TORCH_ELASTIC_SHUTDOWN_TIMEOUT", str(max(1, int(wait[1]) - MARGIN_S)))
    # Otherwise --ntasks of the allocation would count, and not --ntasks-per-node.
    num_tasks = f"--ntasks={environ['SLURM_JOB_NUM_NODES']}"
    is_program = arguments[:1] == ["adapt"]
    agent = str(Path(sys.argv[0]).with_name("resilient" if is_program else "resilient-run"))
    command = ("srun", num_tasks, *SRUN_OPTIONS, agent, *arguments)
    ends: list[tuple[int, bool]] = []
    num_finishing, path = 0, ""
    with subprocess.Popen(command, env=environ, stderr=subprocess.PIPE) as srun:
        # `srun` would wait for an agent that has lost its node or hangs.
        signal.signal(signal.SIGALRM, lambda signum, frame: srun.terminate())
        for line in srun.stderr or ():
            if end := _END.search(line):
                ends += [(int(end["code"]), bool(end["stop"]))] if end["code"] else []
                num_finishing += -1 if end["code"] else 1
                signal.alarm(0 if num_finishing else MARGIN_S)
            elif line.endswith(NEXT_JOB):
                num_finishing -= 1
                signal.alarm(0)
            elif named := _MACHINE_FILE.search(line):
                path = os.fsdecode(named[1])
            sys.stderr.buffer.write(
                _MACHINE_FILE.sub(b"", _END.sub(b"", line.removesuffix(NEXT_JOB)))
            )
            sys.stderr.flush()
        signal.alarm(0)
    if is_program:  # its rest runs on each node, and may fail there, or be lost with the node
        ends = [end for end in ends if end[0]] or ([] if num_finishing else ends)
    if ends:
        return *ends[0], path
    # A node that ends by itself has this code only after a stop.
    code = of_status(srun.returncode)
    return code, code == EXIT_CODES[Outcome.NOT_SAVED], path


def _requeue(job: str) -> None:
    """Have a batch job requeued exactly once, unless it was cancelled or must not be requeued."""
    fields = _fields_of(job)
    # BatchFlag is a counter, which Slurm raises after each failed launch.
    if fields["JobState"] != "RUNNING" or "0" in (fields["BatchFlag"], fields["Requeue"]):
        return
    if not fields.get("PreemptTime", "")[:1].isdigit():
        write("resilient-srun: the job was asked to stop, and is requeued")
        ask("scontrol", "requeue", job)
        return
    # If the job ended in its GraceTime, Slurm 22.05 would not requeue it. If it requeued itself,
    # Slurm 24.11 would requeue it once more.
    write("resilient-srun: the job was preempted, and waits until Slurm ends it")
    signal.sigwait([signal.SIGTERM])


def _avoid(job: str, listed: Sequence[str]) -> None:
    """Keep a requeued job away from these machines.

    Slurm accepts this only for a pending job. It does not start the job again while this script
    runs.
    """
    if not listed:
        return
    fields = _fields_of(job)
    is_bound = any(fields.get(key, "(null)") != "(null)" for key in ("ReqNodeList", "Reservation"))
    if fields["Restarts"] == os.environ.get("SLURM_RESTART_COUNT", "0") or is_bound:
        return  # the job was not requeued, or the user has chosen its nodes
    before = _hosts(fields["ExcNodeList"])
    nodes = ask(
        "sinfo", "--noheader", "--Node", f"--partition={fields['Partition']}",
        "--format=%N %t %c %m %G %f",
    )  # fmt: skip
    names = avoidable(listed, nodes, _hosts(os.environ["SLURM_JOB_NODELIST"]), before)
    if names:
        ask("scontrol", "update", f"JobId={job}", f"ExcNodeList={','.join(before + names)}")
        write(f"resilient-srun: the next start avoids {', '.join(names)}")


def avoidable(
    listed: Sequence[str], nodes: str, allocated: Sequence[str], excluded: Sequence[str]
) -> list[str]:
    """Return the listed machines that a job can avoid, and still find enough nodes like its own.

    Slurm refuses a name that it does not know, and lets a job with too few nodes wait for ever.

    Args:
        nodes: a line for each node of the partition, with its name, its state and its hardware.
        allocated: the nodes that the job has now.
        excluded: the nodes that it avoids already.
    """
    rows = [line.split(maxsplit=2) for line in nodes.splitlines()]
    kinds = {kind for name, _, kind in rows if name in allocated}
    usable = {name for name, state, _ in rows if state.rstrip("~#-") in _USABLE}
    alike = usable.intersection(name for name, _, kind in rows if kind in kinds) - {*excluded}
    wanted = {name.lower() for name in listed}
    known = sorted({name for name, _, _ in rows if name.lower() in wanted}.difference(excluded))
    # The nodes of this allocation come first, because Slurm is likely to choose them again.
    costly = sorted(alike.intersection(known), key=lambda name: (name not in allocated, name))
    needed = costly[max(len(alike) - len(allocated), 0) :]
    return [name for name in known if name not in needed]


def _hosts(hosts: str) -> list[str]:
    """Return the names in a host list of Slurm."""
    return [] if hosts in ("", "(null)") else ask("scontrol", "show", "hostnames", hosts).split()
