"""A real Slurm cluster on hosts that are namespaces of this machine, and its batch jobs.

The host `ctl` runs the controller, and each other host runs `slurmd`. All daemons stay in the
foreground, so they end with their hosts. The hosts share the cgroups of the machine, so Slurm uses
none. Each node has one GPU, which is only a device file that Slurm counts.
"""

import os
import re
import shutil
import stat
import subprocess
import sys
import sysconfig

import psutil

from multinode_tests.hosts import Network
from multinode_tests.processes import Command, environment
from multinode_tests.scheduled import SCRIPT, WAIT_S, Scheduler, documented
from tests.support import commands
from tests.support.waiting import wait_until
from tests.support.warm import ROOT

NODES = ("n1", "n2", "n3", "n4", "n5")
PROGRAMS = ROOT / ".venv-slurm"
LIBRARIES = PROGRAMS / "usr/lib" / sysconfig.get_config_var("MULTIARCH")
PATH = (
    f"{PROGRAMS}/usr/bin:{PROGRAMS}/usr/sbin:{os.path.dirname(sys.executable)}:{os.environ['PATH']}"
)

# A requeued job waits for `cred_expire`. One munged serves all hosts, because its socket is a file.
_CONFIGURATION = """\
ClusterName=test
SlurmctldHost=ctl
SlurmUser=root
PluginDir={libraries}/slurm-wlm
AuthInfo=socket={root}/munge.socket,cred_expire=10
StateSaveLocation={root}/ctl
SlurmctldPidFile={root}/ctl/slurmctld.pid
SlurmdSpoolDir={root}/%n/spool
SlurmdPidFile={root}/%n/slurmd.pid
SlurmdLogFile={root}/%n/slurmd.log
SlurmdParameters=config_overrides
TmpFS={root}
MailProg=/bin/true
MpiDefault=none
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_Core
SchedulerParameters=sched_interval=1,batch_sched_delay=0
GresTypes=gpu
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
NodeName=n[1-5] CPUs=2 RealMemory=4000 Gres=gpu:1
PartitionName=usual Nodes=ALL Default=YES PriorityTier=1
PartitionName=grace Nodes=ALL PriorityTier=1 GraceTime=30
PartitionName=urgent Nodes=ALL PriorityTier=2 PreemptMode=OFF
"""


def why_not() -> str:
    """Return why there can be no cluster here, or ""."""
    return "" if (PROGRAMS / ".programs").exists() else "needs Slurm: run make test-slurm"


class Slurm(Scheduler):
    """The cluster. The constructor returns when all nodes are idle.

    Attributes:
        work: the directory in which the commands of the user run. It has train.py and job.sh.
        env: the environment of the user.
    """

    def __init__(self, net: Network) -> None:
        self.net, root = net, net.directory
        names = ("ctl", *NODES)
        known = [f"10.77.0.{number} {name}" for number, name in enumerate(names, start=1)]
        self.hosts = {name: net.add(name, knows=known) for name in names}
        super().__init__(root / "work")
        shutil.copy(SCRIPT, self.work / "train.py")
        (self.work / "job.sh").write_text(documented("slurm", "#!/bin/bash"))
        (root / "slurm.conf").write_text(_CONFIGURATION.format(root=root, libraries=LIBRARIES))
        (root / "gres.conf").write_text(f"Name=gpu File={root}/gpu0\n")
        (root / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")  # or slurmd would look
        os.mknod(root / "gpu0", stat.S_IFCHR | 0o600, os.stat(os.devnull).st_rdev)
        (root / "munge.key").touch(0o600)
        (root / "munge.key").write_bytes(os.urandom(128))
        self.env = {"PATH": PATH, "SLURM_CONF": str(root / "slurm.conf"), "HOME": str(self.work)}
        self.env |= {"OUT": str(self.work), "TMPDIR": str(root / "ctl/tmp")}
        self.env["LD_LIBRARY_PATH"] = f"{LIBRARIES}:{LIBRARIES}/slurm-wlm"
        files = [f"--{kind}-file={root}/munge.{kind}" for kind in ("key", "pid", "seed")]
        self._start("ctl", "munged", "-F", "--force", f"--socket={root}/munge.socket", *files)
        wait_until((root / "munge.socket").exists, "munged listens")
        self.controller = self._start("ctl", "slurmctld", "-D")
        for name in NODES:
            (root / name / "spool").mkdir()
            self._start(name, "slurmd", "-D", "-d", f"{PROGRAMS}/usr/sbin/slurmstepd")
        idle = "sinfo --noheader --responding --partition=usual --states=idle --format=%D"
        self.wait_until(lambda: self.run(idle).stdout.strip() == "5", "all nodes are idle")

    def _start(self, host: str, *command: str) -> Command:
        directory = self.net.directory / host
        return Command(self.hosts[host], command[0], command, directory, env=self.env)

    def run(self, line: str) -> subprocess.CompletedProcess[str]:
        """Run a line of the shell as the user, on the host of the controller."""
        return commands.run(
            [*self.hosts["ctl"].enter_command(), "bash", "-c", line],
            cwd=self.work,
            env={**environment(), **self.env},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout_s=WAIT_S,
        )

    def ask(self, line: str) -> str:
        """Return the output of a line that must succeed."""
        done = self.run(line)
        assert done.returncode == 0, f"{line}: {done.stderr}{self.seen()}"
        return done.stdout.strip()

    def seen(self) -> str:
        """Return the output of all jobs and of the controller, for the message of a failure."""
        outputs = [f"\n--- {path.name}\n{path.read_text()}" for path in self.work.glob("*.out")]
        return "".join(outputs) + f"\n{self.steps()[-4:]}\n{self.controller.stderr[-3000:]}"

    # ------------------------------------------------------------ jobs

    def submit(self, line: str = "sbatch job.sh") -> str:
        """Run an `sbatch` command with one GPU for each node, and return the id of the job."""
        return self.ask(line.replace("sbatch", "sbatch --parsable --gpus-per-node=1"))

    def job(self, job: str) -> dict[str, str]:
        """Return what Slurm knows of the job."""
        return dict(re.findall(r"(\w+)=(\S*)", self.ask(f"sleep 0.2; scontrol show job {job}")))

    def wait_ended(self, job: str) -> tuple[str, str, int]:
        """Return the final state of the job, its exit code, and how often it was requeued."""
        going_on = ("PENDING", "RUNNING", "COMPLETING", "REQUEUED")
        self.wait_until(lambda: self.job(job)["JobState"] not in going_on, f"job {job} ends")
        fields = self.job(job)
        return fields["JobState"], fields["ExitCode"], int(fields["Restarts"])

    def agent_on(self, host: str) -> psutil.Process:
        """Return the `resilient-run` that Slurm has started on this node."""
        processes = map(psutil.Process, self.hosts[host].pids())
        (agent,) = (its for its in processes if its.name() == "resilient-run" and _is_task(its))
        return agent

    def power_off(self, host: str) -> None:
        """Cut the node off first, so that nobody hears of its end, and mark it as down.

        Slurm would mark it by itself after `SlurmdTimeout`, with the same effect.
        """
        self.net.forward(self.hosts[host], is_on=False)
        self.hosts[host].kill()
        self.ask(f"scontrol update nodename={host} state=down reason=test")


def _is_task(process: psutil.Process) -> bool:
    parent = process.parent()
    return parent is not None and parent.name() == "slurmstepd"
