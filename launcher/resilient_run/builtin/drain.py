"""Serves the commands of all services on the control socket, and carries out `resilient drain`."""

import asyncio
import secrets
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from resilient.core.protocol import events as ev
from resilient_run.core.agent.context import AgentContext
from resilient_run.core.agent.control import (
    REPEAT_S,
    CommandHandler,
    ControlReply,
    ControlSocket,
    DrainCommand,
    Respond,
    SaveCommand,
)
from resilient_run.core.agent.service import AgentService, Handlers
from resilient_run.options import Options


class CommandService(AgentService):
    """It is the last service, because a drain waits until the node leaves."""

    def __init__(self, options: Options, agent: AgentContext) -> None:
        self._services, self._can_save = agent.services, bool(options.checkpoint_dir)
        self._drains = DrainRequests(options.node, agent.pump.ask_leader)
        self._handlers: dict[type[Any], CommandHandler] = {}
        self._socket = ControlSocket(agent.run_directory, self._handlers)

    async def open(self) -> None:
        for service in self._services:
            for kind in service.commands():
                self._handlers[kind] = partial(self._serve, kind)
        self._socket.start(asyncio.get_running_loop())

    async def _serve(self, kind: type[Any], command: object, respond: Respond) -> None:
        for service in self._services:
            if handler := service.commands().get(kind):
                await handler(command, respond)

    def commands(self) -> Mapping[type[Any], CommandHandler]:
        refusal = {} if self._can_save else {SaveCommand: _refuse_save}
        return {DrainCommand: self._drains.serve, **refusal}

    def effects(self) -> Handlers:
        return {ev.AnswerRelease: self._drains.answer}

    async def close(self) -> None:
        self._socket.close(asyncio.get_running_loop())


async def _refuse_save(command: SaveCommand, respond: Respond) -> None:
    respond(ControlReply("the job cannot save, because it was started without --checkpoint-dir", 1))


class DrainRequests:
    """The commands `resilient drain` that wait on this node.

    Args:
        node: the name of this node.
        ask: takes the events for the leader.
    """

    def __init__(self, node: str, ask: Callable[[ev.Event], None]) -> None:
        self._node, self._ask = node, ask
        self._clients: dict[int, Respond] = {}  # by the number of the command

    async def serve(self, command: DrainCommand, respond: Respond) -> None:
        number = secrets.randbits(53)
        self._clients[number] = respond
        try:
            while number in self._clients:
                self._ask(ev.ReleaseRequested(command.name, self._node, number))
                await asyncio.sleep(REPEAT_S)
        finally:
            self._clients.pop(number, None)

    def answer(self, answer: ev.AnswerRelease) -> None:
        """Send the answer of the leader at once, because this node may be the one that leaves."""
        if (respond := self._clients.pop(answer.command, None)) is not None:
            leaves = ControlReply(f"{answer.name} leaves, and the job continues without it", 0)
            respond(ControlReply(answer.refusal, 1) if answer.refusal else leaves)
