"""The interface through which everything but the kernel takes part in an agent.

A service gets the `AgentContext` when it is created, and lives for one job. The agent calls the
hooks of all services in the order of their list, except for `stop`, `close` and `finish`, which
run backwards like the exits of nested `with` blocks. All hooks run in the event loop.

The life of a service:

    open -> preparations -> before_join -> start -> (the job) -> stop -> close -> report -> finish
"""

from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from typing import Any, NamedTuple

from resilient.core.protocol import events as ev
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.core.decisions.cluster.analysis import Analysis
from resilient_run.core.decisions.state import Decision, JobState
from resilient_run.core.journal.lines import Header
from resilient_run.core.workers.hooks import PoolHooks

Handlers = Mapping[type[Any], Callable[[Any], None]]


class Preparation(NamedTuple):
    """Work that must be done before this node joins the job. The zygote imports torch meanwhile.

    Attributes:
        what: completes the sentence "still waiting for ...".
        comes_first: the preparations without this flag begin only when this one is done.
    """

    what: str
    run: Callable[[], Coroutine[Any, Any, None]]
    comes_first: bool = False


class AgentResult(NamedTuple):
    """How a job has ended for this node.

    Attributes:
        code: the exit code.
        has_seen_end: the whole job has ended, and not only this node.
        was_stopped: the job was asked to stop.
        leads: this node was the leader at the end.
    """

    end: nm.End
    code: int
    has_seen_end: bool
    was_stopped: bool
    leads: bool


class AgentService(PoolHooks):
    """A part of the agent that the kernel does not know. Each hook is optional."""

    # ------------------------------------------------------------ the beginning

    async def open(self) -> None:
        """Begin to serve, before the journal and the workers exist. ConfigError ends the node."""

    def preparations(self) -> Iterable[Preparation]:
        return ()

    async def before_join(self) -> None:
        """Do the last work before the rendezvous is opened, after all preparations."""

    def introduce(self, opened: nm.Opened) -> nm.Opened:
        """Return what this node tells of itself when it joins, with the part of this service."""
        return opened

    def start(self) -> None:
        """Begin the work of the job. Events reach the leader from now on."""

    # ------------------------------------------------------------ what it carries out and answers

    def effects(self) -> Handlers:
        """Return the functions that carry out effects, by their class.

        These are effects of `node.step`, of `leader.step`, or of the leader for this node. A
        function takes the place of the one that the kernel has for the same class.
        """
        return {}

    def analyses(self) -> Iterable[Analysis]:
        """Return the first state of what this node evaluates in each term in which it leads."""
        return ()

    def questions(self) -> Mapping[str, Callable[..., Awaitable[object]]]:
        """Return the functions that answer other agents, by question. Each takes the topic, if the
        question has one."""
        return {}

    def commands(self) -> Mapping[type[Any], Callable[..., Coroutine[Any, Any, None]]]:
        """Return a `CommandHandler` for each class of commands on the control socket. If several
        services have one, they run one after the other."""
        return {}

    # ------------------------------------------------------------ what it follows

    def on_decision(self, event: nm.NodeEvent, now_s: float) -> None:
        """Look at the state of this node after an event, before the effects are carried out."""

    def on_effect(self, effect: object) -> None:
        """Note an effect for this node, just before it is carried out."""

    def on_leader_decision(
        self, before: JobState, event: ev.Event, decision: Decision, now_s: float
    ) -> None:
        """Note a decision of the coordinator, while this node leads."""

    def on_nodes_changed(self) -> None:
        """Note that a node which this one knows has joined or left."""

    def on_job_end(self) -> None:
        """Note that the whole job has ended. A node that leaves earlier does not learn this."""

    def claims_devices(self) -> bool:
        """Return whether other services must leave the devices of a standby node alone."""
        return False

    # ------------------------------------------------------------ for people

    def add_to_header(self, header: Header) -> Header:
        """Return the first line of the journal, with the part of this service."""
        return header

    def add_to_status(self, status: dict[str, Any]) -> None:
        """Add JSON values to what `resilient status`, the dashboard and the metrics show."""

    # ------------------------------------------------------------ the end

    def stop(self) -> None:
        """End all work for the job. The workers are killed next."""

    async def close(self) -> None:
        """Stop serving, after the workers have ended and this node has left the rendezvous."""

    def report(self, result: AgentResult) -> None:
        """Print what the user should know at the end. It is not called after an exception."""

    async def finish(self, result: AgentResult) -> AgentResult:
        """Do the work for which the report need not wait, and return the result after it."""
        return result
