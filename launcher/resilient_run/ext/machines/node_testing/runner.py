"""Carries out `RunNodeTest`, and answers in time whatever becomes of the test.

The zygote forks a process for the test (program.py), and ends it together with
the agent. The process sends its result after each round. The agent answers with the newest result
when the process has ended, or when the time is over.
"""

import asyncio
import os
import socket
import time
from collections.abc import Callable, Container, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from msgspec.structs import replace

from resilient.core import on_demand
from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Slot
from resilient.ext.machines.messages import NodeResult, NodeTested, RunNodeTest
from resilient_run.core.workers.process import ZygoteChannel
from resilient_run.core.zygote import zygote as zg
from resilient_run.options import Options

if TYPE_CHECKING:
    from resilient_run.ext.machines.node_testing import handover, variables
else:
    handover = on_demand.module("resilient_run.ext.machines.node_testing.handover")
    variables = on_demand.module("resilient_run.ext.machines.node_testing.variables")

MODULE = "resilient_run.ext.machines.node_testing.program"
LOG = "node-test.log"


@dataclass
class _RunningTest:
    part: "handover.NodeTestPart"  # without quotes, the dataclass would load the module
    channel: socket.socket
    timer: asyncio.TimerHandle
    result: NodeResult
    gone: frozenset[str] = frozenset()


class NodeTestRunner:
    """The node tests of one agent. At most one of them runs at a time.

    Args:
        run_directory: gets the output of the newest test.
        see: takes the answers.
        say: prints one line for the user.

    Attributes:
        spoil: adds the injected faults to a result. It gets the time at which the test has begun,
            so that a fault of all nodes is over for all of them in the same test.
        summary: what the newest test has shown on this node, as the end of a sentence.
    """

    def __init__(
        self,
        options: Options,
        zygote: ZygoteChannel,
        run_directory: str,
        *,
        see: Callable[[ev.Event], None],
        say: Callable[[str], None],
    ) -> None:
        self._options, self._zygote, self._see, self._say = options, zygote, see, say
        self.spoil: Callable[[NodeResult, float], NodeResult] = lambda result, _: result
        self._log = os.path.join(run_directory, LOG)
        self._test: _RunningTest | None = None
        self._has_said_note = False
        self.summary = "but not tested yet"

    @property
    def is_running(self) -> bool:
        """Whether a test has begun, and has not answered yet."""
        return self._test is not None

    def begin(
        self, order: RunNodeTest, unfit: Container[Slot], of_script: Mapping[str, str]
    ) -> None:
        """Begin a test, and give up the one that runs.

        Args:
            unfit: the slots that have failed a health check.
            of_script: the variables for the network that the script has set.
        """
        self.close()
        options, loop = self._options, asyncio.get_running_loop()
        slots = {
            local_rank: variables.of_tester(options, slot, of_script)
            for local_rank in range(options.num_slots)
            if (slot := Slot(options.node, local_rank)) not in unfit
        }
        without_device = variables.of_tester(options, None, of_script)
        part = handover.part_of(order, options.node, slots, without_device, time.monotonic())
        try:
            channel = self._zygote.fork_helper(
                zg.ForkModule(MODULE, self._log), message=handover.encode(part)
            )
            channel.setblocking(False)
        except OSError as error:
            self._see(NodeTested(options.node, order.number, NodeResult(note=str(error))))
            return
        timer = loop.call_later(order.timeout_s, self._answer, "it has not ended in time")
        self._test = _RunningTest(part, channel, timer, NodeResult())
        loop.add_reader(channel, self._receive, self._test)

    def note_nodes(self, present: Container[str]) -> None:
        """Tell the test which of its partners have left the job, so that it does not wait."""
        if (test := self._test) is not None:
            gone = frozenset(
                partner for partner in test.part.partners if partner and partner not in present
            )
            if gone != test.gone:
                test.gone = gone
                with suppress(OSError):
                    test.channel.send(handover.encode(gone))

    def free_devices(self) -> None:
        """End a test that may use the devices, because ranks need them now."""
        if self._test is not None and self._options.node not in self._test.part.busy:
            self._answer()

    def close(self) -> None:
        """End the running test without an answer."""
        test, self._test = self._test, None
        if test is not None:
            test.timer.cancel()
            asyncio.get_running_loop().remove_reader(test.channel)
            self._zygote.send(zg.KillModule(MODULE))
            test.channel.close()

    def _receive(self, test: _RunningTest) -> None:
        try:
            data = test.channel.recv(handover.MAX_BYTES)
        except BlockingIOError, ConnectionResetError:
            return  # a process that ends with unread messages causes one reset before its results
        if data:
            test.result = handover.decode_result(data)
        else:
            self._answer()

    def _answer(self, note: str = "") -> None:
        test = self._test
        assert test is not None
        self.close()
        result = replace(self.spoil(test.result, test.part.began_s), note=test.result.note or note)
        if result.note and not self._has_said_note:  # the job may repeat the test every few seconds
            self._say(f"the node test is incomplete: {result.note} (see {self._log})")
        self._has_said_note = bool(result.note)
        is_linked = any(not link.problem for link in result.links)
        has_passed = is_linked and not result.problem and not result.has_untested_devices
        self.summary = f"{'and has' if has_passed else 'but has not'} passed the node test"
        self._see(NodeTested(self._options.node, test.part.number, result))
