"""The part of an agent in an update. ext/updates/switching.py has that of the leader.

The agent that gets the command takes a code version from its own disk, and starts a spare with it.
**The job hears nothing of the update until this spare has reached the train function.** From then
on, the command only repeats what the leader announces. So the update goes on without the command,
and without its node.
"""

import asyncio
import secrets
from collections.abc import Callable, Coroutine
from typing import Any

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import NEEDS_RANK
from resilient.errors import ConfigError
from resilient.ext.updates.messages import (
    CodeObtained,
    RunsCode,
    Update,
    UpdateRequested,
    UpdateStage,
)
from resilient_run.core.agent.control import REPEAT_S, UNKNOWN, ControlReply, Respond
from resilient_run.core.decisions.cluster.node_state import NodeState
from resilient_run.core.decisions.draft import describe_status
from resilient_run.core.waits import within
from resilient_run.ext.updates import taking
from resilient_run.ext.updates.code_versions import CodeVersions
from resilient_run.ext.updates.command import UpdateCommand
from resilient_run.ext.updates.node_policy import FollowUpdate, KnownCode
from resilient_run.options import Options
from resilient_run.report.text.words import error_message, update_text

MAX_NAMED_FILES = 5


class UpdateRequests:
    """The commands `resilient update` that wait on this node, and the code that the node must get.

    Args:
        try_code: runs a spare with a code version. It returns its end, or None if the spare has
            reached the train function.
        state: returns the state of this node.
        ask: takes the events for the leader.
    """

    def __init__(
        self,
        options: Options,
        code: CodeVersions,
        try_code: Callable[[str], Coroutine[Any, Any, ev.WorkerExited | None]],
        state: Callable[[], NodeState],
        ask: Callable[[ev.Event], None],
    ) -> None:
        self._options, self._node, self._code = options, options.node, code
        self._try_code, self._state, self._ask = try_code, state, ask
        self._clients: dict[int, Respond] = {}  # by token, until their last reply
        self._tasks: set[asyncio.Task[None]] = set()

    async def serve(self, command: UpdateCommand, respond: Respond) -> None:
        token = secrets.randbits(52)
        self._clients[token] = respond
        try:
            code = await self._take_code(command, respond)
            self._check_job()  # another update may have begun meanwhile
            options = command.at_next_fault, command.num_steps, command.timeout_s
            await self._request(Update(token, code, self._node, *options, self._revision))
        except ConfigError as error:
            self._end(token, f"the job keeps its code: {error}", 1)
        finally:
            self._clients.pop(token, None)

    @property
    def _revision(self) -> int:
        known = KnownCode.of(self._state()).newest
        return known.revision if known else 0

    def is_switching(self) -> bool:
        known = KnownCode.of(self._state()).newest
        return known is not None and known.stage is UpdateStage.SWITCHING

    def _check_job(self) -> str:
        """Return the code version of the job. Raise ConfigError if it cannot be updated now."""
        plan, known = self._state().plans.published, KnownCode.of(self._state()).newest
        if plan is None or not RunsCode.among(plan.extras).code:
            raise ConfigError("no train function runs, and a restart would lose the script's steps")
        if self._options.verify_every:
            raise ConfigError("with --verify-every, only a verified step may become a checkpoint")
        if known is not None and known.stage is UpdateStage.SWITCHING:
            raise ConfigError(f"{update_text(known)}. Try again when it is over")
        if (
            known is not None
            and known.stage is UpdateStage.FAILED
            and known.code == RunsCode.among(plan.extras).code
        ):
            raise ConfigError("it is returning from a failed update. Try again when it trains")
        return RunsCode.among(plan.extras).code

    async def _take_code(self, command: UpdateCommand, respond: Respond) -> str:
        """Return the version on disk. Raise ConfigError unless a spare can run it."""
        old = self._check_job()
        if (
            new := await taking.take(self._code, self._options.launch, old, command.ignored)
        ) == old:
            if (waiting := KnownCode.of(self._state()).newest) is not None and not waiting.is_over:
                return new  # this takes the waiting update back
            raise ConfigError(
                "no source file of the script has changed on this node. An update does not look at "
                "installed packages or at data files: for these, stop the job and start it again"
            )
        names = taking.changed(self._code.cache, old, new)
        more = f" and {len(names) - MAX_NAMED_FILES} more" * (len(names) > MAX_NAMED_FILES)
        respond(ControlReply(f"a spare tries the new {', '.join(names[:MAX_NAMED_FILES])}{more}"))
        try:
            exited = await within(command.timeout_s, self._try_code(new))
        except TimeoutError:
            raise ConfigError(
                f"the new code has not reached the train function in {command.timeout_s} s. "
                "--timeout sets this limit"
            ) from None
        if exited is not None and exited.status != NEEDS_RANK:
            raise ConfigError(f"before the train function, the new code {_end_text(exited)}")
        if exited is not None:
            respond(ControlReply("the spare has run the script only until it reads its rank"))
        return new

    async def _request(self, update: Update) -> None:
        """Repeat the request until the leader announces something, and wait for the last reply."""
        while update.token in self._clients:
            known = KnownCode.of(self._state()).newest
            if self._revision == update.revision:
                self._ask(UpdateRequested(update))
            elif known is not None and known.token != update.token:
                self._end(update.token, f"another update has come: {update_text(known)}", UNKNOWN)
            await asyncio.sleep(REPEAT_S)

    def follow(self, effect: FollowUpdate) -> None:
        """Carry out the effect. The reply leaves at once, because the job may end next."""
        update = effect.update
        if effect.obtains:
            task = asyncio.create_task(self._obtain(update))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        if update.is_over or (update.at_next_fault and update.stage is UpdateStage.READY):
            self._end(update.token, update_text(update), int(update.stage is UpdateStage.FAILED))
        elif update.token in self._clients:
            self._clients[update.token](ControlReply(update_text(update)))

    async def _obtain(self, update: Update) -> None:
        obtaining = self._code.obtain(update.code, update.holder)
        try:
            problem = await within(update.timeout_s, obtaining)
        except TimeoutError:
            problem = (
                f"its disk or its peers have not answered in {update.timeout_s:g} s (--timeout)"
            )
        self._ask(CodeObtained(self._node, update.token, problem))

    def end_with_job(self) -> None:
        for token in list(self._clients):
            self._end(token, "the job has ended before the update was done", 1)

    def _end(self, token: int, text: str, exit_code: int) -> None:
        if (respond := self._clients.pop(token, None)) is not None:
            respond(ControlReply(text, exit_code))


def _end_text(exited: ev.WorkerExited) -> str:
    if (error := exited.error) is not None:
        return f"raised {error_message(error)}" + (error.frame and f" ({error.frame})")
    return describe_status(exited.status) + (exited.place and f" at {exited.place}")
