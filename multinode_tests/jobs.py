"""One job on several hosts: agents are started one by one, watched by their diaries, and judged.

The one idea: every test ends with `finished`, which asks all checkers; what a test itself asserts
is only what is special about its fault. Until then, the job trains only the steps that the waits of
the test allow, so it cannot end before its fault.
"""

import itertools
import json
import sys
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import Any

from multinode_tests import checkers
from multinode_tests.etcd import Etcd
from multinode_tests.history import History, Reader
from multinode_tests.hosts import Host, Network
from multinode_tests.processes import Command, Process, WarmProcess
from tests.support.step_gate import STRIDE, StepGate
from tests.support.waiting import wait_until
from tests.support.warm import WarmServer

SCRIPT = Path(__file__).with_name("train_script.py")
JOB_TIMEOUT_S = 90.0
STEPS = 60
RUN = ("--steps", str(STEPS))
WITH_STATE = (*RUN, "--per-rank-state")
CONF = "last_call_timeout=60,grow_delay=0"
SHORT_LEASE = f"lease=6,{CONF}"
"""For faults that only the end of a lease tells. Elsewhere the lease is the usual one, which a busy
machine does not let end. This one may end by mistake, so its tests count no generations."""
LOST_ZYGOTE_CODE = 68
_ids = itertools.count()


class Agent:
    """One `resilient-run` on one host, with a directory of logs of its own."""

    def __init__(self, process: Process, logs: Path) -> None:
        self.process = process
        self.logs = logs
        self.may_lose_zygote = False  # a test has killed one of its processes at random

    @property
    def host(self) -> Host:
        return self.process.host

    @property
    def journal(self) -> list[dict[str, Any]]:
        """Of its own terms of leadership; a last line that was not written whole is left out."""
        paths = list(self.logs.glob("*/journal.jsonl"))
        lines = paths[0].read_bytes().split(b"\n") if paths else [b""]
        return [json.loads(line) for line in lines[:-1]]

    def events(self, kind: str) -> list[dict[str, Any]]:
        every = [line.get("event", {}) for line in self.journal]
        return [event for event in every if event.get("type") == kind]

    @property
    def leads(self) -> bool:
        """It has led and, as far as it knows, still does."""
        return len(self.journal) > 1

    def said(self, text: str) -> bool:
        return text in self.process.stdout + self.process.stderr

    def signal(self, signum: int) -> None:
        self.process.signal(signum)


class Job:
    """A job in the making.

    Args:
        nnodes, conf: --nnodes and --rdzv-conf.
        num_ranks: --nproc-per-node.
        arguments: of the script, without --out.
        options: more of the command's own.
    """

    def __init__(
        self,
        network: Network,
        warm: WarmServer,
        directory: Path,
        endpoint: str,
        *,
        backend: str = "etcd3",
        nnodes: str = "2",
        num_ranks: int = 1,
        conf: str = CONF,
        arguments: Sequence[str] = RUN,
        options: Sequence[str] = (),
        run_id: str | None = None,
        script: Path = SCRIPT,
    ) -> None:
        self.network, self.warm, self.directory = network, warm, directory
        self.endpoint, self.backend, self.conf = endpoint, backend, conf
        self.nnodes, self.num_ranks = nnodes, num_ranks
        self.arguments, self.options = tuple(arguments), tuple(options)
        self.run_id = run_id or f"job-{next(_ids)}"
        self.script = script
        self.out = directory / f"{self.run_id}-out"
        self.out.mkdir(parents=True)
        self.agents: list[Agent] = []
        self._diaries = Reader(self.out)
        last_step = int(self.arguments[self.arguments.index("--steps") + 1]) - 1
        self.gate = StepGate(self.out, lambda: self.history.num_started, last_closed=last_step)

    def command_line(self, logs: Path, *more: str, **changed: Any) -> list[str]:
        """The arguments of resilient-run; changed: attributes of this job that are other here."""
        see = {**vars(self), **changed}
        return [
            "--nnodes", see["nnodes"], "--nproc-per-node", str(see["num_ranks"]),
            "--rdzv-backend", see["backend"], "--rdzv-endpoint", see["endpoint"],
            "--rdzv-id", see["run_id"], *(("--rdzv-conf", see["conf"]) if see["conf"] else ()),
            "--log-dir", str(logs), *self.options, *more,
            str(self.script), "--out", str(self.out), *see["arguments"],
        ]  # fmt: skip

    def start(self, host: Host, *more: str, cold: bool = False, **changed: Any) -> Agent:
        """An agent on it. cold: a new interpreter, as from a shell."""
        name = f"{self.run_id}-{host.name}-{len(self.agents)}"
        logs = self.directory / f"{name}-logs"
        argv = self.command_line(logs, *more, **changed)
        process: Process
        if cold:
            command = [sys.executable, "-m", "resilient_run", *argv]
            process = Command(host, name, command, self.directory)
        else:
            process = WarmProcess(self.warm, host, name, argv, self.directory)
        agent = Agent(process, logs)
        self.agents.append(agent)
        return agent

    # ------------------------------------------------------------ while it runs

    @property
    def history(self) -> History:
        return self._diaries.read()

    def unrecorded_steps(self) -> set[int]:
        """Return the steps whose record a lost node has not delivered. No diary can show this."""
        if not any(agent.events("NodeLeft") for agent in self.agents):
            return set()
        errors = [event["error"] for agent in self.agents for event in agent.events("WorkerFailed")]
        return {lost["step"] - 1 for error in errors if (lost := error["lost_records"])}

    def seen(self) -> str:
        """For messages: what each agent has said, and how far the ranks have got."""
        history = self.history
        texts = [agent.process.seen() for agent in self.agents]
        texts += [
            f"\n--- {host.name} {host.address}: " + ", ".join(host.processes())
            for host in self.network.hosts.values()
        ]
        texts.append(
            f"\n--- committed {history.num_committed}, world sizes {history.world_sizes}, last "
            + "; ".join(f"{line.what} {line[2:6]}" for line in history.lines[-5:])
        )
        return "".join(texts)

    def wait_until(
        self, condition: Callable[[], Any], what: str, timeout_s: float = JOB_TIMEOUT_S
    ) -> Any:
        return self.gate.wait_until(condition, what, self.seen, timeout_s)

    def wait_progress(self, num_steps: int = 3) -> None:
        """Until so many more steps are committed."""
        goal = self.history.num_committed + num_steps
        self.gate.allow(num_steps)
        self.wait_until(lambda: self.history.num_committed >= goal, f"{goal} committed steps")

    def wait_world(self, size: int, timeout_s: float = JOB_TIMEOUT_S) -> None:
        """Until a rank has entered a generation of this size, and none a later one."""
        self.wait_until(lambda: self.history.world_size == size, f"a world of {size}", timeout_s)

    def drain(self, node: str, on: Host) -> tuple[int, str]:
        """Run `resilient drain` on this host. Return its exit code and its output."""
        command = [sys.executable, "-m", "resilient_run.commands.tools", "drain", node]
        process = Command(on, f"{self.run_id}-drain-{node}", command, self.directory)
        self.wait_until(lambda: not process.is_running, "resilient drain ends")
        return process.wait(), process.stdout + process.stderr

    def agent_on(self, host: Host) -> Agent:
        """The newest one there."""
        return [agent for agent in self.agents if agent.host is host][-1]

    # ------------------------------------------------------------ afterwards

    def wait(self, *agents: Agent, code: int = 0, timeout_s: float = JOB_TIMEOUT_S) -> None:
        """Until these (or all that were not killed) have ended with that code.

        With 0, the job may run to its end.
        """
        if code == 0:
            self.gate.open()
        for agent in agents or self.agents:
            self.wait_until(lambda agent=agent: not agent.process.is_running, "all end", timeout_s)
            status = agent.process.status
            is_expected = status == -9 or (status == LOST_ZYGOTE_CODE and agent.may_lose_zygote)
            if status != code and (agents or not is_expected):
                told = f"{agent.process} ended with {status}, not {code}"
                raise AssertionError(told + self.seen())

    def finished(
        self,
        unbroken: Path,
        *,
        exact: bool = True,
        num_steps: int,
        etcd: Etcd | None = None,
        num_stragglers: int = 1,
        tolerance: float = checkers.TOLERANCE,
        planned: Collection[int] = (),
    ) -> History:
        """Waits for the end, with 0, and asks every checker.

        exact: the world has never changed its size. tolerance: of the final state otherwise.
        planned: the generations that must repeat no step.
        """
        self.wait()
        history, expected = self.history, History.read(unbroken)
        try:
            checkers.every_step_once(history, num_steps, self.unrecorded_steps(), planned)
            checkers.every_sample_once(history)
            checkers.one_world(history, num_stragglers=num_stragglers)
            checkers.one_rank_each(history)
            checkers.same_losses(history, expected, exact=exact)
            checkers.same_state(
                self.out, unbroken, history.final_world_size, exact=exact, tolerance=tolerance
            )
            self.nothing_left(etcd)
        except AssertionError as error:
            raise AssertionError(f"{error}{self.seen()}") from None
        return history

    def nothing_left(self, etcd: Etcd | None = None, *, in_etcd: bool = True) -> None:
        """No process on any host but etcd's own, and no key in etcd (or in_etcd=False)."""
        of_etcd = {member.pid for member in etcd.members.values()} if etcd is not None else set()
        for host in self.network.hosts.values():
            wait_until(
                lambda host=host: set(host.pids()) <= of_etcd,
                f"nothing is left on {host.name}",
                host.processes,
                10,
            )
        if etcd is not None and in_etcd:
            # Nobody renews the lease of an agent that was killed: its keys go when the lease ends.
            left = etcd.stored_for_longer(20)
            assert not left, f"left in etcd: {left}"


# ---------------------------------------------------------------- as most tests begin


def start(job: Job, *hosts: Host) -> list[Agent]:
    """On each of them; the first one leads. Returns the agents, once all of them train."""
    agents = [job.start(hosts[0])]
    job.wait_until(lambda: agents[0].said("this node leads"), "the first one leads")
    agents += [job.start(host) for host in hosts[1:]]
    job.wait_world(len(hosts) * job.num_ranks)
    job.wait_progress(5)
    job.gate.allow(STRIDE)  # the next fault may hit a step
    return agents


def on_standby(job: Job, host: Host) -> Agent:
    """An agent that is one too many, with its workers: agent, zygote, one a slot."""
    agent = job.start(host)
    job.wait_until(lambda: len(host.pids()) >= 2 + job.num_ranks, "a standby and its workers")
    return agent


def sizes(history: History) -> list[int]:
    """Of the world, generation by generation."""
    return [size for _, size in sorted(history.world_sizes.items())]
