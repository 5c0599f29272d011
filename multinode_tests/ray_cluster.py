"""A real Ray cluster on hosts that are namespaces of this machine.

The host `head` runs the head node and the driver, and has no CPU for tasks. Each other host has
one. All programs of Ray stay in the foreground, so they end with their hosts.
"""

import secrets
import sys
from pathlib import Path

from multinode_tests.hosts import SCRATCH, Network
from multinode_tests.processes import Command
from multinode_tests.scheduled import Scheduler

RAY = Path(sys.executable).with_name("ray")


def why_not() -> str:
    """Return why there can be no cluster here, or ""."""
    return "" if RAY.exists() else "needs ray: run make test-ray"


class Ray(Scheduler):
    """The cluster. The constructor returns when the head node has started.

    Attributes:
        env: the environment of all programs on the cluster.
        address: the address of the head node, for `ray.init`.
    """

    def __init__(self, net: Network, **env: str) -> None:
        super().__init__(net.directory / "work")
        self.net = net
        self.env = {"HOME": str(self.work), "OUT": str(self.work), "RAY_TMPDIR": SCRATCH}
        self.env |= {"RAY_USAGE_STATS_ENABLED": "0", "RAY_DEDUP_LOGS": "0", **env}
        self.env |= {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": secrets.token_hex(32)}
        self._commands: list[Command] = []
        self._start("head", "--head", "--num-cpus=0", "--include-dashboard=false")
        self.address = f"{net.hosts['head'].address}:6379"

    def add_node(self) -> str:
        """Start a further node, and return its name when it is part of the cluster."""
        name = f"n{len(self.net.hosts)}"
        self._start(name, f"--address={self.address}", "--num-cpus=1")
        return name

    def _start(self, name: str, *options: str) -> None:
        known = [f"10.77.0.{number + 1} n{number}" for number in range(1, 20)]
        host = self.net.add(name, knows=["10.77.0.1 head", *known])
        own = (f"--node-ip-address={host.address}", "--object-store-memory=80000000")
        command = (RAY, "start", "--block", *own, *options)
        node = Command(host, name, command, self.work, env={**self.env, "PYTHONUNBUFFERED": "1"})
        self._commands.append(node)
        started = "Ray runtime started"
        self.wait_until(lambda: started in node.stdout or not node.is_running, f"{name} starts")
        assert node.is_running, node.seen()

    def drain(self, name: str) -> None:
        """Announce the preemption of a node, as the autoscaler does."""
        reason = "--reason=DRAIN_NODE_REASON_PREEMPTION", "--reason-message=spot"
        command = (RAY, "drain-node", *reason, "--deadline-remaining-seconds=120")
        env = {**self.env, "RAY_ADDRESS": self.address}
        self._commands.append(
            its := Command(self.net.hosts[name], "drain", command, self.work, env=env)
        )
        self.wait_until(lambda: not its.is_running, f"{name} is draining")

    def drive(self, program: str, *args: str) -> Command:
        """Start this Python program on the head node."""
        (self.work / "driver.py").write_text(program)
        command = (sys.executable, "-u", "driver.py", *args)
        self._commands.append(
            Command(self.net.hosts["head"], "driver", command, self.work, env=self.env)
        )
        return self._commands[-1]

    def seen(self) -> str:
        return "".join(command.seen() for command in self._commands) + f"\n{self.steps()[-4:]}"
