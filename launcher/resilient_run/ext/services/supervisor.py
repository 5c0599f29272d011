"""The service supervisor of a node: runs the services, and gives the ranks their turns at them.

Theory of operation
-------------------

Everything outside the ranks is a cache. So the supervisor has no state that a training needs, and
nothing of it goes to the leader or into a checkpoint. It only knows which process of an instance
has loaded which version (leases.py), and whether this process still lives (instance.py).

**An answer counts only if one process has had the ordered version from the beginning of the turn to
its end.** A rank asks for a turn, talks to the instance by itself, and then asks whether its answer
counts. If it does not, the rank gives the order again, and no other rank
notices. An answer or an error counts only if the instance passes a probe afterwards, because a
stream that its death has cut may look complete.

A load that has not ended may change the weights at any later time. So it costs the instance its
process, whether the load has failed or its rank has died. If the instance is lost in a load, the
rank's function may still reach the next process. So this one gets no turn until it has returned.

**An instance serves the ranks of one node.** So no turn needs a message to another node, and a lost
node takes only its own orders with it. The nodes divide a list of addresses among themselves. The
desk cannot see each restart of such an instance, so the rank also asks the instance for its
version.

The supervisor has a thread and an event loop of its own, because it outlives the job of one
training.
"""

import asyncio
import os
import signal
import socket
import tempfile
import threading
from collections import Counter, deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec

from resilient.ext.services import desk as talk
from resilient.ext.services.messages import ServiceSetting
from resilient_run.ext.services.instance import InstanceHooks, InstanceLimits, ServiceInstance
from resilient_run.ext.services.leases import Turn, Turns
from resilient_run.ext.services.specs import InstanceSpec, ServiceFault

_SIGNALS = {"kill": signal.SIGKILL, "stop": signal.SIGSTOP}
_decode = msgspec.json.Decoder(talk.ToDesk).decode


class _Caller:
    """The connection of a rank for one turn."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer

    async def receive(self) -> talk.ToDesk | None:
        """Return the next message, or None after the end of the connection."""
        with suppress(OSError, ValueError, msgspec.DecodeError):
            message: talk.ToDesk = _decode(await self._reader.readline())
            return message
        return None

    def send(self, message: talk.FromDesk) -> None:
        if not self._writer.is_closing():
            self._writer.write(msgspec.json.encode(message) + b"\n")


class _RunningService:
    """The instances of one service, and the ranks that wait for them or use them."""

    def __init__(
        self, specs: Sequence[InstanceSpec], limits: InstanceLimits, say: Callable[[str], None]
    ) -> None:
        self.turns = Turns(len(specs))
        self.instances = [
            ServiceInstance(spec, limits, self._hooks_of(spec.number, say)) for spec in specs
        ]
        self.is_shared = False  # other nodes use the same instance
        self.num_changes: Counter[int] = Counter()  # in progress, by the number of the instance
        self._callers: dict[Turn, tuple[_Caller, talk.AskTurn]] = {}
        self._ended: set[Turn] = set()  # they wait for a probe
        self._lost_loads: set[Turn] = set()  # their ranks have not ended the conversation

    def _hooks_of(self, number: int, say: Callable[[str], None]) -> InstanceHooks:
        def ready() -> None:
            if any(turn.number == number for turn in self._lost_loads):
                say(
                    f"{self.instances[number].spec.title} gets no order while a call of load= for "
                    "its last process runs: let this function fail if its engine is gone"
                )
            else:
                self.turns.set_ready(number)
                self._begin_turns()

        def lost() -> None:
            if (loading := self.turns.instances[number].loading) is not None:
                self._lost_loads.add(loading)
            for turn in self.turns.lose(number):
                self._callers[turn][0].send(talk.TurnJudged(False))
            self.instances[number].note_progress(None)
            self._begin_turns()

        def is_loading() -> bool:
            loading = self.turns.instances[number].loading
            return bool(loading and loading not in self._ended) or self.num_changes[number] > 0

        return InstanceHooks(ready, lost, is_loading, say)

    def refusal(self, ask: talk.AskTurn) -> str:
        if ask.version and self.is_shared:
            return (
                f"the service {ask.service} has fewer addresses than the job has nodes, and these "
                "would overwrite each other's weights: list at least one address for each node"
            )
        is_broken = all(instance.defect for instance in self.instances)
        return self.instances[0].defect if is_broken else ""

    def refuse_waiting(self) -> None:
        for turn, (caller, ask) in self._callers.items():
            if not self.turns.is_running(turn) and (reason := self.refusal(ask)):
                caller.send(talk.TurnRefused(reason))

    async def serve(self, caller: _Caller, ask: talk.AskTurn) -> None:
        """Have the conversation about one turn."""
        turn = Turn(ask.version, ask.version_step)
        self._callers[turn], message = (caller, ask), None
        try:
            self.turns.add(turn)
            self._begin_turns()
            message = await caller.receive()
            if isinstance(message, talk.VersionLoaded):
                self.turns.end_load(turn)
                self._note_progress(turn)
                self._begin_turns()
                message = await caller.receive()
            if isinstance(message, talk.TurnEnded) and self.turns.is_running(turn):
                self._ended.add(turn)
                await self._judge(caller, turn, message)
        finally:
            is_cut = self.turns.is_loading(turn) and not isinstance(message, talk.TurnWithdrawn)
            if is_cut or (turn in self._lost_loads and self._instance_of(turn).is_ready):
                error = message.error if isinstance(message, talk.TurnEnded) else ""
                cause = f", because its load has failed ({error})" * bool(error)
                self._instance_of(turn).give_up(f"may have a part of a version{cause}")
            self._lost_loads.discard(turn)
            self._ended.discard(turn)
            was_running = self.turns.is_running(turn)
            self.turns.end(turn)
            if was_running:
                self._note_progress(turn)
            del self._callers[turn]
            self._begin_turns()

    async def _judge(self, caller: _Caller, turn: Turn, end: talk.TurnEnded) -> None:
        instance = self._instance_of(turn)
        if end.has_other_version:
            instance.give_up("has lost its version")
        else:  # if the instance is lost instead, the rank closes the connection
            waits: list[Any] = [instance.next_good_probe(), asyncio.create_task(caller.receive())]
            await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
            for wait in waits:
                wait.cancel()
        if self.turns.is_running(turn):
            caller.send(talk.TurnJudged(True))

    def _instance_of(self, turn: Turn) -> ServiceInstance:
        assert turn.number is not None
        return self.instances[turn.number]

    def _note_progress(self, turn: Turn) -> None:
        assert turn.number is not None
        is_busy = bool(self.turns.instances[turn.number].running)
        self._instance_of(turn).note_progress(self._callers[turn][1].timeout_s if is_busy else None)

    def _begin_turns(self) -> None:
        for turn in self.turns.take_due():
            instance = self._instance_of(turn)
            if instance.patience_s is None:
                self._note_progress(turn)
            given = talk.TurnGiven(instance.spec.address, self.turns.is_loading(turn))
            self._callers[turn][0].send(given)


class ServiceSupervisor:
    """The services of one node, from `start` to `close`. Its public methods are for the agent.

    Args:
        faults: the values of `--inject` that name a service.

    Attributes:
        path: of its socket, or "" without services. Only processes that may look into this one can
            open it.
    """

    def __init__(
        self,
        specs: Sequence[InstanceSpec],
        limits: InstanceLimits,
        faults: Sequence[ServiceFault] = (),
    ) -> None:
        self.path = ""
        self._lines: deque[str] = deque()
        self._services = {
            name: _RunningService(
                [spec for spec in specs if spec.service == name], limits, self._lines.append
            )
            for name in dict.fromkeys(spec.service for spec in specs)
        }
        self._faults = faults
        self._num_caused: Counter[int] = Counter()  # by the index of the fault
        self._thread: threading.Thread | None = None
        if specs:
            self._listen()

    def _listen(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._is_over = asyncio.Event()
        self._socket = socket.socket(socket.AF_UNIX)
        with tempfile.TemporaryDirectory() as directory:
            parent = os.open(directory, os.O_PATH)  # the path of a socket must be short
            self._socket.bind(name := f"/proc/self/fd/{parent}/desk")
            self._fd = os.open(name, os.O_PATH)
            os.close(parent)
        self._socket.listen(socket.SOMAXCONN)
        self.path = f"/proc/{os.getpid()}/fd/{self._fd}"

    @property
    def _instances(self) -> list[ServiceInstance]:
        return [one for service in self._services.values() for one in service.instances]

    @property
    def settings(self) -> dict[str, ServiceSetting]:
        return {
            name: ServiceSetting(
                tuple(instance.spec.address for instance in service.instances),
                is_listed=not service.instances[0].spec.command,
            )
            for name, service in self._services.items()
        }

    def start(self, log_directory: str) -> None:
        """Start the instances, unless they run."""
        if self.path and self._thread is None:
            run = partial(self._loop.run_until_complete, self._run(log_directory))
            self._thread = threading.Thread(target=run, name="service-supervisor", daemon=True)
            self._thread.start()

    def close(self) -> None:
        """End the instances, and wait for this."""
        if not self.path:
            return
        if self._thread is not None:
            self._loop.call_soon_threadsafe(self._is_over.set)
            self._thread.join()
        self.path = ""
        self._loop.close()
        self._socket.close()
        os.close(self._fd)

    def enter(self, node_rank: int | None, num_nodes: int) -> None:
        """Take this node's share of the listed addresses. None: it has no ranks."""
        if self.path:
            self._loop.call_soon_threadsafe(self._divide, node_rank, num_nodes)

    def poll(self, step: int | None) -> list[str]:
        """Return the new lines for the user. step: that of the ranks, if they train."""
        if self.path:
            self._loop.call_soon_threadsafe(self._look, step)
        return [self._lines.popleft() for _ in range(len(self._lines))]

    @property
    def restarts(self) -> Counter[str]:
        """How often the instances of each service were lost."""
        services = self._services.items()
        return Counter({key: sum(i.num_restarts for i in one.instances) for key, one in services})

    def missed(self) -> list[str]:
        """Return the faults of `--inject` that have not happened."""
        return [
            fault.text for index, fault in enumerate(self._faults) if not self._num_caused[index]
        ]

    def describe(self) -> list[dict[str, Any]]:
        """Return the instances that this node uses, as JSON values."""
        return [
            {
                "service": name,
                "address": instance.spec.address,
                "pid": instance.pid,
                "state": "loading" if use.loading else "ready" if use.is_ready else "starting",
                "version": use.version,
                "num_orders": len(use.running) + len(use.waiting),
                "num_restarts": instance.num_restarts,
            }
            for name, service in self._services.items()
            for instance, use in zip(service.instances, service.turns.instances, strict=True)
            if instance.is_used
        ]

    # ------------------------------------------------------------ in the thread of the supervisor

    async def _run(self, log_directory: str) -> None:
        # The socket is named through a descriptor that is closed, so asyncio must not use its name.
        server = await asyncio.start_unix_server(
            self._talk, sock=self._socket, backlog=socket.SOMAXCONN, cleanup_socket=False
        )
        keeping = [asyncio.create_task(one.run(log_directory)) for one in self._instances]
        await self._is_over.wait()
        server.close()
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        await asyncio.gather(*keeping, *others, return_exceptions=True)

    async def _talk(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        caller = _Caller(reader, writer)
        try:
            message = await caller.receive()
            if isinstance(message, talk.BeginChange):
                await self._watch_change(caller, message.port)
            elif isinstance(message, talk.AskTurn):
                service = self._services[message.service]
                if reason := service.refusal(message):
                    caller.send(talk.TurnRefused(reason))
                else:  # a fault finds this order in progress
                    self._loop.call_soon(self._inject, message.step)
                    await service.serve(caller, message)
        except asyncio.CancelledError:  # asyncio would log it
            pass
        finally:
            writer.close()

    async def _watch_change(self, caller: _Caller, port: int) -> None:
        """Restart the instance at this port unless the rank completes its change."""
        instance = next(
            (i for i in self._instances if i.spec.command and i.spec.port == port), None
        )
        caller.send(talk.TurnJudged(instance is not None))
        if instance is None:
            return
        changes = self._services[instance.spec.service].num_changes
        num_restarts = instance.num_restarts
        changes[instance.spec.number] += 1
        try:
            is_complete = await caller.receive() == talk.TurnEnded()
        finally:
            changes[instance.spec.number] -= 1
        if not is_complete and instance.is_ready and instance.num_restarts == num_restarts:
            instance.give_up("may have a part of an update")

    def _divide(self, node_rank: int | None, num_nodes: int) -> None:
        for service in self._services.values():
            if service.instances[0].spec.command:
                continue
            size = min(num_nodes, len(service.instances))
            service.is_shared = size < num_nodes
            for number, instance in enumerate(service.instances):
                instance.is_used = node_rank is not None and number % size == node_rank % size
                if instance.is_ready and not instance.is_used:
                    instance.give_up("belongs to another node")

    def _look(self, step: int | None) -> None:
        for service in self._services.values():
            service.refuse_waiting()
        if step is not None:
            self._inject(step)

    def _inject(self, step: int) -> None:
        """Cause the faults that are due, each at the busiest instance that is ready."""
        for index, fault in enumerate(self._faults):
            if self._num_caused[index] >= fault.times or step < fault.step:
                continue
            service = self._services[fault.service]
            ready = [one for one in service.instances if one.is_ready and not one.is_hit]
            if ready:
                uses = service.turns.instances
                hit = max(ready, key=lambda one: len(uses[one.spec.number].running))
                hit.is_hit = True
                hit.send_signal(_SIGNALS[fault.kind])
                self._num_caused[index] += 1
