"""The command `resilient drain` in a simulated job, after agent.control.py.

An operator switches a node off when the command has succeeded, and counts on the node when the
command was refused. So the checks compare each answer with what then happens to the node.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Plan
from resilient_run.core.agent.control import REPEAT_S
from resilient_run.core.decisions.cluster import log as ch

if TYPE_CHECKING:
    from tests.simulation.world.agent import SimulatedAgent
    from tests.simulation.world.cluster import Cluster

MAX_REPEATS = 10
"""A command has its answer after this many requests in a row that reach a job which trains."""


@dataclass
class Command:
    """One call of the command.

    Attributes:
        target: the agent that had this name at that time, if it was in the job.
        refusal: the answer; "" for a success. None: there is none.
        waits: the command has no answer, and the operator has not given up.
    """

    name: str
    target: SimulatedAgent | None
    refusal: str | None = None
    waits: bool = True


class Drains:
    """The commands of one job."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._commands: list[Command] = []
        self._released: set[SimulatedAgent] = set()  # an order in the store lets them leave
        self._drained: set[SimulatedAgent] = set()  # for a command, and not for their own signal
        self._gone: set[SimulatedAgent] = set()  # an operator was told that they leave

    def ask(self, asker: SimulatedAgent, name: str, patience_s: float) -> None:
        """Run the command on a node. The operator gives up after this time, unless it is 0."""
        cluster, known = self._cluster, self._cluster.store.nodes.get(name)
        target = cluster.agents[known.lease.incarnation] if known else None
        command = Command(name, None if target in self._released else target)
        self._commands.append(command)
        request = ev.ReleaseRequested(name, asker.name, len(self._commands) - 1)

        def repeat(num_repeats: int, num_states: int) -> None:
            if not (command.waits and asker.runs):
                return
            if asker.incarnation is not None:
                asker.see(request)
            newest = len(cluster.lineage.steps)
            number = num_repeats + (newest > num_states) if self._is_quiet() else 0
            text = f"{asker.name} gets no answer about {name}"
            cluster.checks.ensure(number <= MAX_REPEATS, "a drain is answered", text)
            asker.host.later(REPEAT_S, lambda: repeat(number, newest))

        repeat(0, 0)
        if patience_s:
            asker.host.later(patience_s, lambda: setattr(command, "waits", False))

    def _is_quiet(self) -> bool:
        cluster = self._cluster
        return all(
            cluster.network.is_quiet(host.name) and host.name in cluster.store.nodes
            for host in cluster.hosts
            if host.is_up
        )

    def answer(self, answer: ev.AnswerRelease) -> None:
        command = self._commands[answer.command]
        if command.waits:
            command.waits, command.refusal = False, answer.refusal
            self._check_answer(command)

    # ------------------------------------------------------------ the checks

    def _ensure(self, holds: bool, text: str) -> None:
        self._cluster.checks.ensure(holds, "a drain tells the truth", text)

    def _check_answer(self, command: Command) -> None:
        released = {agent for agent in self._released if agent.name == command.name}
        if not command.refusal:
            self._ensure(bool(released), f"{command.name} is said to leave, but has no such order")
            self._gone |= released
        elif command.target in self._drained:
            self._check_wanted(command.name)
            text = f"{command.name} has left, but the answer is: {command.refusal}"
            self._ensure(not self._cluster.settings.is_calm, text)

    def _check_wanted(self, name: str) -> None:
        is_wanted = any(command.name == name and not command.refusal for command in self._commands)
        self._ensure(is_wanted, f"{name} leaves, although each command was refused")

    def on_change(self, change: ch.Change) -> None:
        if self._commands and isinstance(change, ch.Published):
            self._on_plan(change.plan)
        elif self._commands and isinstance(change, ch.Ordered):
            for effect in change.effects:
                if isinstance(effect, ev.Release) and effect.node in change.incarnations:
                    agent = self._cluster.agents[change.incarnations[effect.node]]
                    self._released.add(agent)
                    if effect.by_command:
                        self._drained.add(agent)
                        self._check_wanted(effect.node)

    def _on_plan(self, plan: Plan) -> None:
        cluster, name = self._cluster, f"plan {plan.generation}"
        for member in plan.members:
            is_gone = cluster.processes[member.worker].agent in self._gone
            is_gone &= (
                member.rank not in plan.resume_point.source_ranks
            )  # it hands over a last copy
            self._ensure(not is_gone, f"{name} needs {member.slot.node}, which was said to leave")
        if cluster.settings.is_calm:
            step = max(cluster.lineage.steps)
            text = f"{name} resumes from {plan.resume_point.step}, not from {step}"
            cluster.checks.ensure(plan.resume_point.step == step, "a drain loses no step", text)
            last = plan.generation - 1
            text = f"{name} follows generation {last}, which has made no step"
            has_stepped = last in cluster.lineage.generations
            cluster.checks.ensure(has_stepped, "a drain needs no recovery", text)
