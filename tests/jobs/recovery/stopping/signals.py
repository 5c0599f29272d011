"""Sends real signals to the processes of a job, and starts its agents again as a scheduler would.

A seed decides the *rounds*. Each round is one fault at one kind of moment, and may have a second
fault shortly after it. Gates make sure that each fault finds its moment and its target, so the
machine only decides which instruction the signal hits. After each round, the job must train again.

The test reads only what the script writes, the checkpoints, exit codes and /proc. It also reads the
line with which the job excludes a node, and the journal after a stop that has met another fault.
"""

import os
import random
import re
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from msgspec import convert

from resilient.core.protocol.model import Copies
from resilient.core.protocol.resume_point import alone, newest_step
from resilient.core.state.disk.checkpoint_catalog import steps_in
from tests.components.rendezvous.etcd.etcd_server import EtcdCluster
from tests.jobs.launcher.harness import Launcher, Run, children_of, descendants_of, is_alive
from tests.support.step_gate import STRIDE, StepGate
from tests.support.waiting import wait_until

SCRIPT = Path(__file__).with_name("signals_script.py")
NUM_RANKS, NUM_STEPS, CHECKPOINT_EVERY = 2, 240, 4
RECOVERY_S = 90.0

# ---------------------------------------------------------------- what happens


class Fault(NamedTuple):
    """A signal for a kind of process.

    Attributes:
        target: "ranks" are all ranks, "data" is a data worker, and "node" is an agent with all its
            descendants.
        signal: the name without SIG. PAUSE is SIGSTOP, and SIGCONT up to a second later.
    """

    target: str
    signal: str


SIGNALS = {
    # The job needs its hang timeout to end a lasting STOP. For other targets, it needs minutes.
    "rank": ("KILL", "SEGV", "PAUSE", "STOP"),
    "ranks": ("KILL",),
    "data": ("KILL", "SEGV", "PAUSE", "STOP"),
    "spare": ("KILL", "PAUSE"),
    "writer": ("KILL", "PAUSE"),
    # The job trains on with a zygote that stays stopped, until it needs the zygote.
    "zygote": ("KILL", "PAUSE"),
    "agent": ("KILL", "TERM", "PAUSE"),
    "node": ("KILL", "TERM", "PAUSE"),
    "etcd": ("KILL", "PAUSE"),
}


class Round(NamedTuple):
    """A moment ("start", "step", "checkpoint" or "last step"), and one or two faults."""

    moment: str
    faults: tuple[Fault, ...]


def may_follow(first: Fault, second: Fault) -> bool:
    # During a recovery, only the timeouts of a start would end a lasting STOP.
    return "STOP" not in (first.signal, second.signal)


def ends_node(fault: Fault) -> bool:
    return fault.target in ("agent", "node") and fault.signal != "PAUSE"


def stops_the_job(faults: tuple[Fault, ...]) -> bool:
    """Return whether one node is asked to leave while another one is away. A job with one standby
    node then has too few nodes, unless the scheduler is quicker."""
    return sum(map(ends_node, faults)) > 1 and any(fault.signal == "TERM" for fault in faults)


def draw_rounds(draw: random.Random, *, with_etcd: bool) -> list[Round]:
    """Return rounds that have every fault and every moment, and some second faults."""
    targets = [target for target in SIGNALS if with_etcd or target != "etcd"]
    faults = [Fault(target, name) for target in targets for name in SIGNALS[target]]
    ending = [fault for fault in faults if fault.signal != "STOP"]
    # The first checkpoint starts the writer.
    rounds = [Round("start", (draw.choice([f for f in ending if f.target != "writer"]),))]
    draw.shuffle(faults)
    while faults:
        first = faults.pop()
        followers = [fault for fault in faults if may_follow(first, fault)]
        second = followers[:1] if len(rounds) % 2 else []
        faults = [fault for fault in faults if fault not in second]
        rounds.append(Round("step" if len(rounds) % 3 else "checkpoint", (first, *second)))
    # The data workers end with the loop.
    return [*rounds, Round("last step", (draw.choice([f for f in ending if f.target != "data"]),))]


# ---------------------------------------------------------------- the processes


def _children(pid: int) -> list[int]:
    try:
        return [child for child in children_of(pid) if is_alive(child)]
    except OSError:
        return []


def _read(pid: int, name: str) -> str:
    try:
        return Path(f"/proc/{pid}/{name}").read_text(errors="replace")
    except OSError:
        return ""


def _workers_below(pid: int) -> Iterator[tuple[str, int]]:
    """Yield the descendants of a zygote as targets. Their titles say what they are."""
    for child in _children(pid):
        word = _read(child, "cmdline").partition(" ")[0]
        target = {"rank": "rank", "spare:": "spare", "checkpoint": "writer"}.get(word)
        if target is None:  # the successor of the zygote, or a fork that has no title yet
            yield from _workers_below(child)
            continue
        yield target, child
        if target == "rank":
            yield from (("data", worker) for worker in _data_workers_of(child))


def _data_workers_of(rank: int) -> Iterator[int]:
    """The children of a rank are only its fork server and its resource tracker."""
    for child in _children(rank):
        yield from _children(child)


def _targets_of(agent: Run) -> list[tuple[str, int]]:
    found = [("agent", agent.pid), ("node", agent.pid)] if is_alive(agent.pid) else []
    for zygote in _children(agent.pid)[:1]:
        found += [("zygote", zygote), *_workers_below(zygote)]
    return found


def _send(pid: int, signum: int) -> bool:
    """Return whether the process was there."""
    with suppress(ProcessLookupError):
        if is_alive(pid):
            os.kill(pid, signum)
            return True
    return False


def _runs(pid: int) -> bool:
    return _read(pid, "stat").rpartition(")")[2][1:2] not in ("", "T", "Z", "X")


def _newest_in_memory(agent: Run) -> int:
    """Return the step to which a fault may return, in a job on one node."""
    reports = (record["event"]["state_copies"] for record in agent.events("CheckpointsInMemory"))
    return max((newest_step([alone(0, convert(its, Copies))]) for its in reports), default=0)


# ---------------------------------------------------------------- the job


class SignalledJob:
    """A job of two ranks: on one node, or with etcd on two nodes and a standby node.

    Attributes:
        hits: the moment and the fault of each signal that has had its effect.
        lines: what the ranks have written in their steps.
        pids: all processes of the job that the test has seen.
    """

    def __init__(
        self, launcher: Launcher, variant: str, etcd: EtcdCluster | None, draw: random.Random
    ) -> None:
        self.launcher, self.variant, self.etcd, self.draw = launcher, variant, etcd, draw
        self.out, self.checkpoints = launcher.base / "out", launcher.base / "checkpoints"
        self.out.mkdir()
        (self.out / "steps").touch()
        self.gate = StepGate(self.out, lambda: self.num_reached, last_closed=NUM_STEPS)
        self.hits: list[tuple[str, Fault]] = []
        self.lines: list[str] = []
        self.pids: set[int] = set()
        self.num_reached = 0
        self._num_read_bytes = 0
        self._story: list[str] = []
        self._agents: list[Run] = []  # those that the scheduler has not replaced yet
        self._have_trained: set[int] = set()  # the pids of agents
        self._codes: dict[int, set[int]] = {}  # by the pid of each agent that has to end
        self._other_codes: set[int] = set()  # with which any agent may end now
        self._hanging: list[int] = []  # the processes that the job has to kill
        self._repairs: list[tuple[float, Callable[[], object]]] = []  # with their times
        self._exclusions: set[str] = set()  # those after which a node has been replaced
        self._old_agents: set[int] = set()  # the pids of those from before this round
        self._has_two_faults = self._is_done = False

    def run(self, rounds: list[Round]) -> None:
        """Cause the faults, and wait until all agents have ended."""
        try:
            for _ in range(1 if self.etcd is None else NUM_RANKS + 1):
                self._start_agent()
            for moment, faults in rounds[:-1]:
                if self.etcd is not None and stops_the_job(faults):
                    self._other_codes.add(75)
                self._old_agents = {agent.pid for agent in self._agents}
                self._has_two_faults = len(faults) > 1
                self._strike(moment, faults[0])
                for fault in faults[1:]:
                    self._pass(self.draw.uniform(0, 0.3))
                    self._strike("second", fault)
                self._wait_for_recovery()
            self._has_two_faults = False
            self._train(NUM_STEPS - STRIDE - self.num_reached)
            self._strike(rounds[-1].moment, *rounds[-1].faults)
            self._other_codes.add(0)
            self.gate.open()
            self._wait_until(lambda: self._is_done and not self._agents, "the job ends")
        finally:
            for _, repair in self._repairs:
                repair()

    def seen(self) -> str:
        newest = self.launcher.runs[-4:]
        said = [f"--- {agent.directory.name}\n{agent.stderr[-3000:]}" for agent in newest]
        processes = [_targets_of(agent) for agent in self._agents]
        return "\n".join(["", *self._story, f"step {self.num_reached}: {processes}", *said])

    # ------------------------------------------------------------ the scheduler

    def _start_agent(self) -> None:
        nodes = ["--standalone", f"--nproc-per-node={NUM_RANKS}"]
        if self.etcd is not None:
            nodes = [f"--nnodes={NUM_RANKS}", "--nproc-per-node=1", "--rdzv-backend=etcd3"]
            # An agent may be started again just before the end, and has to learn of it.
            nodes += ["--rdzv-id=signals", "--rdzv-conf=grow_delay=0,remember=600"]
            nodes += [f"--rdzv-endpoint={self.etcd.endpoint}"]
        machine = f"machine{len(self.launcher.runs)}"  # an excluded one would stay excluded
        agent = self.launcher(
            *nodes, "--hang-timeout=5", "--preload=tests.jobs.recovery.stopping.checkpoint_gate",
            "--max-restarts=1",  # for a rank that dies before any rank calls the train function
            f"--checkpoint-dir={self.checkpoints}", f"--checkpoint-every={CHECKPOINT_EVERY}",
            SCRIPT, f"--out={self.out}", f"--steps={NUM_STEPS}", self.variant,
            env={"CHECKPOINT_GATE": str(self.out), "RESILIENT_MACHINE": machine},
        )  # fmt: skip
        self._agents.append(agent)

    def _poll(self) -> None:
        ended = [agent for agent in self._agents if agent.status is not None]
        with (self.out / "steps").open() as file:
            file.seek(self._num_read_bytes)
            for line in file.read().split("\n")[:-1]:
                self.lines.append(line)
                self._num_read_bytes += len(line) + 1
                self.num_reached = max(self.num_reached, int(line.split()[0]) + 1)
        for entry in [entry for entry in self._repairs if entry[0] <= time.monotonic()]:
            self._repairs.remove(entry)
            entry[1]()
        for agent in ended:
            # Like a scheduler, wait until the node is empty. A process that stays fails the wait.
            if not agent.warm.descendants_of(agent.pid):
                self._on_end(agent)

    def _on_end(self, agent: Run) -> None:
        self._story.append(f"step {self.num_reached}: {agent.directory.name}: {agent.status}")
        self._agents.remove(agent)
        allowed = self._codes.pop(agent.pid, set()) | self._other_codes
        # A second fault can take a step from a stop. The step on disk is checked all the same.
        code = 75 if agent.status == 74 and " lost, because" in agent.stderr else agent.status
        assert code in allowed, f"an exit code that is not in {allowed}{self.seen()}"
        if code == 75 and self.etcd is None:
            saved = max(steps_in(self.checkpoints), default=0)
            # A rank writes its line before the commit, so the newest step may not count.
            lowest = self.num_reached - 1
            if self._has_two_faults:
                lowest = min(lowest, _newest_in_memory(agent))
            assert saved >= lowest, f"a stop has saved step {saved}{self.seen()}"
        self._is_done |= agent.status == 0
        if not self._is_done:
            self._start_agent()

    def _replace_if_excluded(self, idle: Run) -> None:
        """End the only agent without workers, if too many faults have hit one node by chance. The
        next rounds need a standby node."""
        said = "\n".join(agent.stderr for agent in self.launcher.runs)
        if (
            new := set(re.findall(r"is excluded: (it has had \d+ faults.*)", said))
            - self._exclusions
        ):
            self._exclusions |= new
            self._story.append(f"step {self.num_reached}: {idle.directory.name} is replaced: {new}")
            self._codes[idle.pid] = {-signal.SIGKILL}
            _send(idle.pid, signal.SIGKILL)

    # ------------------------------------------------------------ waiting

    def _wait_until[T](self, condition: Callable[[], T], what: str, *, trains: bool = True) -> T:
        wait = self.gate.wait_until if trains else wait_until
        return wait(lambda: self._poll() or condition(), what, self.seen, RECOVERY_S)

    def _pass(self, delay_s: float) -> None:
        until_s = time.monotonic() + delay_s
        self._wait_until(lambda: time.monotonic() >= until_s, "a random delay")

    def _train(self, num_steps: int) -> None:
        """Wait for new steps. The limit holds for each of them."""
        goal = self.num_reached + num_steps
        assert num_steps >= 0 and goal < NUM_STEPS, f"NUM_STEPS is too small{self.seen()}"
        self.gate.allow(num_steps)
        while (step := self.num_reached) < goal:
            self._wait_until(lambda: self.num_reached > step, f"step {step}", trains=False)

    def _wait_for_recovery(self) -> None:
        def is_whole() -> bool:
            if self._repairs or self._codes or any(map(is_alive, self._hanging)):
                return False
            # An agent starts workers only when it has joined the job.
            idle = [a for a in self._agents if {"rank", "spare"}.isdisjoint(dict(_targets_of(a)))]
            if len(idle) == 1:
                self._replace_if_excluded(*idle)
            return not idle

        self._wait_until(is_whole, "the faults are over")
        self._train(STRIDE + 1)
        self._wait_until(is_whole, "the agents that have stopped with the job are back")
        self._other_codes.clear()
        self._hanging.clear()

    # ------------------------------------------------------------ faults

    def _choose(self, target: str, luck: float) -> tuple[Run | None, list[int]] | None:
        """Return the agent of one such target and the processes for the signal, or None.

        Args:
            luck: a number from 0 to 1 that chooses among the targets.
        """
        if target == "etcd":
            assert self.etcd is not None
            process = self.etcd.members[0].process
            return process and (None, [process.pid])
        found = [(agent, *its) for agent in self._agents for its in _targets_of(agent)]
        self.pids.update(pid for *_, pid in found)
        self._have_trained.update(agent.pid for agent, kind, _ in found if kind == "data")
        if target == "zygote":  # it is replaced only if a worker has called the train function
            found = [entry for entry in found if entry[0].pid in self._have_trained]
        kind = "rank" if target == "ranks" else target
        found = [(agent, pid) for agent, its, pid in found if its == kind]
        if len(found) < (NUM_RANKS if target == "ranks" else 1):
            return None
        if target == "ranks":
            return None, [pid for _, pid in found]
        agent, pid = found[int(luck * len(found))]
        return agent, [pid, *(descendants_of(pid) if target == "node" else ())]

    def _strike(self, moment: str, fault: Fault) -> None:
        """Wait for the moment and for the target, send the signal, and check its effect."""
        # Draw the same numbers however often the loop runs, so that a seed stays the same story.
        luck, delay, repair_s = (self.draw.random() for _ in range(3))
        num_skipped = self.draw.randrange(6)

        def choose(*, trains: bool):
            what = f"the target of {fault}"
            return self._wait_until(lambda: self._choose(fault.target, luck), what, trains=trains)

        if moment == "start" and ends_node(fault) and self.etcd is not None:
            # A limit of the product: a job depends on the node that leads it until a rank calls the
            # train function. A data worker shows that a rank has done so.
            self._wait_until(lambda: self._choose("data", 0), "the train function", trains=False)
        choose(trains=moment != "start")
        if moment == "checkpoint":
            (self.out / "hold.new").write_text(str(num_skipped))
            (self.out / "hold.new").rename(self.out / "hold")
            self.gate.allow(CHECKPOINT_EVERY + STRIDE)
            self._wait_until((self.out / "held").exists, "a checkpoint is being written")
        elif moment == "last step":
            self._wait_until(lambda: self.num_reached == NUM_STEPS, "the last step")
        elif moment == "step":
            self.gate.allow(STRIDE)
        time.sleep(delay * {"start": 0.3, "step": 0.03}.get(moment, 0))
        name = "STOP" if fault.signal == "PAUSE" else fault.signal
        pids: list[int] = []
        while not pids:  # the first fault may have ended the target meanwhile
            agent, chosen = choose(trains=moment == "second")
            pids = [pid for pid in chosen if _send(pid, signal.Signals[f"SIG{name}"])]
        where = agent.directory.name if agent is not None else "the job"
        self._story.append(f"step {self.num_reached}, {moment}: {' '.join(fault)} in {where}")
        (self.out / "held").unlink(missing_ok=True)
        self._expect(moment, fault, agent, pids, time.monotonic() + repair_s)
        what = f"{fault} has its effect"  # that of TERM is the exit code
        if name == "STOP":
            # The agent wakes a spare that gets a rank, so the signal may be needed again.
            wait_until(lambda: not [p for p in pids if _runs(p) and _send(p, signal.SIGSTOP)], what)
        elif name != "TERM":
            self._wait_until(lambda: not any(map(is_alive, pids)), what, trains=False)
        self.hits.append((moment, fault))

    def _expect(
        self, moment: str, fault: Fault, agent: Run | None, pids: list[int], repair_s: float
    ) -> None:
        """Note what has to follow from a fault. Any other end of an agent fails the test."""
        codes = set()
        is_new = moment == "second" and agent is not None and agent.pid not in self._old_agents
        if fault.signal == "PAUSE":
            self._repairs.append((repair_s, lambda: [_send(pid, signal.SIGCONT) for pid in pids]))
        elif fault.signal == "STOP":
            self._hanging += pids
        elif fault.target == "etcd":
            assert self.etcd is not None
            self.etcd.kill()
            self._repairs.append((repair_s, self.etcd.start))
        elif fault.signal == "TERM" and moment == "start":
            # The agent may have no handler yet. Without a standby node, the whole job stops.
            codes = {75, 143, -signal.SIGTERM}
            self._other_codes |= {75, 143}
        elif fault.signal == "TERM" and is_new:
            codes = {75, 143, -signal.SIGTERM}  # as at the start of the job
        elif fault.signal == "TERM":
            codes = {75, 143} if moment == "last step" else {75}
        elif fault.target in ("agent", "node"):
            codes = {-signal.SIGKILL}
        if codes:
            assert agent is not None
            self._codes.setdefault(agent.pid, set()).update(codes)
