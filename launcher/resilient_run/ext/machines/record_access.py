"""Reads and writes the machine file for the agent.

The file is on storage that may hang, and another job may hold its lock. So threads do the work, and
the agent waits for them only for a short time. A job goes on without the file.
"""

import asyncio
from collections.abc import Callable, Iterable

from resilient.core.protocol import events as ev
from resilient.errors import UnsupportedFormat
from resilient.ext.machines.messages import ListMachine, Machine, MachineChange
from resilient_run.core.threads import in_thread
from resilient_run.core.waits import within

TIMEOUT_S = 10.0


class MachineRecords:
    """The access of one agent to the machine file. Call its methods in the event loop.

    Args:
        path: the file. "": there is none.
        say: prints one line for the user.
    """

    def __init__(self, path: str, say: Callable[[str], None]) -> None:
        self._path, self._say = path, say
        self._changes: list[MachineChange] = []
        self._writing: asyncio.Task[None] | None = None
        self._has_failed = False

    async def read(self, name: str) -> Machine:
        """Return the record of a machine, or an empty one if the file does not deliver it."""
        if not self._path:
            return Machine(name)
        from resilient_run.ext.machines.health import machine_file

        try:
            return machine_file.record_of(name, await within(TIMEOUT_S, self._read()))
        except (TimeoutError, OSError, UnsupportedFormat) as error:
            self._say(f"the machine file {self._path} cannot be read: {str(error) or 'no answer'}")
            return Machine(name)

    async def _read(self) -> dict[str, Machine]:
        from resilient_run.ext.machines.health import machine_file

        warnings: list[str] = []  # only the event loop may print
        found = await asyncio.wrap_future(in_thread(machine_file.read, self._path, warnings.append))
        for warning in warnings:
            self._say(warning)
        return found

    def write(self, effects: Iterable[ev.Effect]) -> None:
        """Begin to write the changes among these effects, after all earlier ones."""
        changes = [effect for effect in effects if isinstance(effect, MachineChange)]
        if changes and self._path:
            self._changes += changes
            if self._writing is None or self._writing.done():
                self._writing = asyncio.create_task(self._write())

    async def _write(self) -> None:
        from resilient_run.ext.machines.health import machine_file

        while changes := self._changes:
            self._changes = []
            try:
                await asyncio.wrap_future(in_thread(machine_file.update, self._path, changes))
            except (OSError, UnsupportedFormat) as error:
                self._changes[:0] = changes  # they are written with the next ones
                if not self._has_failed:
                    self._say(f"the machine file {self._path} cannot be written: {error}")
                self._has_failed = True
                return
            for name in sorted(
                {change.name for change in changes if isinstance(change, ListMachine)}
            ):
                self._say(f"{self._path} now lists the machine {name}")

    async def finish(self) -> None:
        """Wait for the last write."""
        if self._writing is not None:
            await asyncio.wait([self._writing], timeout=TIMEOUT_S)
            if not self._writing.done():
                self._say(f"the machine file {self._path} cannot be written: no answer")
