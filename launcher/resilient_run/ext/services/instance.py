"""Keeps one instance of a service running: starts it, probes it, and starts it again.

**An instance is declared lost before its next process starts.** So no answer of a new process,
which has its first weights, can pass for one of the old process.

All times here are sums of ticks, and not differences of a clock. So a job that the scheduler has
suspended does not find its limits used up.
"""

import asyncio
import enum
import os
import signal
import subprocess
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

import psutil

from resilient_run.core.lifeline import Lifeline
from resilient_run.core.waits import within
from resilient_run.ext.services.specs import InstanceSpec, is_free

TICK_S = 0.05
PROBE_S = 1.0
END_S = 5.0
"""The time for an instance to end after SIGTERM, in which it can remove its shared memory."""
MAX_BACK_OFF_S = 30.0
MAX_FIRST_STARTS = 3
"""After this many starts, an instance that has never been ready counts as broken."""

_OF_TORCHRUN = (
    "RANK",
    "LOCAL_RANK",
    "WORLD_SIZE",
    "LOCAL_WORLD_SIZE",
    "MASTER_ADDR",
    "MASTER_PORT",
)


class ProbeAnswer(enum.Enum):
    """The result of a probe. An HTTP status below 500 is good, also that of an unknown path."""

    GOOD = enum.auto()
    BAD = enum.auto()
    REFUSED = enum.auto()
    SILENT = enum.auto()


class InstanceLimits(NamedTuple):
    """The times in which an instance must become ready, and must then answer a probe."""

    start_s: float
    answer_s: float


class InstanceHooks(NamedTuple):
    """The calls from an instance to the supervisor."""

    ready: Callable[[], None]
    lost: Callable[[], None]
    is_loading: Callable[[], bool]
    say: Callable[[str], None]


class ServiceInstance:
    """Starts and watches one instance of a service, and restarts it when it is lost.

    Attributes:
        is_used: this node uses the instance. Other nodes use the other listed ones.
        num_restarts: how often it was lost after it had been ready.
        defect: why it counts as broken, or "".
        patience_s: the time in which one of its running turns must end. None: it has none.
        is_hit: `--inject` has sent a signal to its current process.
    """

    def __init__(self, spec: InstanceSpec, limits: InstanceLimits, hooks: InstanceHooks) -> None:
        self.spec, self._limits, self._hooks = spec, limits, hooks
        self.is_ready, self.is_used = False, bool(spec.command)
        self.num_restarts, self.defect = 0, ""
        self.patience_s: float | None = None
        self.is_hit, self.log = False, ""
        self._process: subprocess.Popen[bytes] | None = None
        self._lifeline: Lifeline | None = None
        self._why_lost = ""
        self._stalled_s = self._quiet_s = 0.0  # since a turn has ended, and since a good probe
        self._was_ready = False  # in its current process
        self._askers: list[asyncio.Future[None]] = []
        self._is_asked = asyncio.Event()  # since the last probe has begun

    @property
    def pid(self) -> int | None:
        process = self._process  # another thread may ask
        return process.pid if process else None

    def give_up(self, why: str) -> None:
        """Declare the instance lost at once. why: the rest of a sentence about it."""
        self._why_lost = self._why_lost or why
        if self.is_ready:
            self.is_ready = False
            self.num_restarts += self.is_used
            self._hooks.lost()

    def note_progress(self, patience_s: float | None) -> None:
        """Begin the time for the next end of a turn."""
        self.patience_s, self._stalled_s = patience_s, 0.0

    def next_good_probe(self) -> asyncio.Future[None]:
        """Return a future that ends when a probe which begins after this call is good."""
        self._askers.append(asker := asyncio.get_running_loop().create_future())
        self._is_asked.set()
        return asker

    def send_signal(self, signum: int) -> None:
        if self._process is not None:
            with suppress(ProcessLookupError):
                os.killpg(self._process.pid, signum)

    async def run(self, log_directory: str) -> None:
        """Keep the instance running until this task is cancelled."""
        spec, num_failures = self.spec, 0  # starts in a row that have not become ready
        self.log = os.path.join(log_directory, f"service-{spec.service}-{spec.number}.log")
        try:
            while True:
                self._why_lost = self._start()
                await self._watch()
                num_failures = 0 if self._was_ready else min(num_failures + 1, 10)
                self._tell_loss(num_failures)
                await self._end(grace_s=0.0)
                await asyncio.sleep(min(0.25 * (2**num_failures - 1), MAX_BACK_OFF_S))
        except Exception as error:
            self.defect = f"resilient-run cannot watch {spec.title} after {error!r}"
            self.give_up("is not watched")
            self._hooks.say(f"{self.defect}. Please report this bug")
        finally:
            await self._end(END_S)

    def _start(self) -> str:
        """Start a process if this is the task of the job. Return why that has failed, or ""."""
        spec = self.spec
        if not spec.command:
            return ""
        if not is_free(spec.port):  # the other process would answer the probes
            return "cannot start, because another process has its port"
        environment = {key: value for key, value in os.environ.items() if key not in _OF_TORCHRUN}
        environment["CUDA_VISIBLE_DEVICES"] = spec.gpus
        environment.setdefault("CUDA_DEVICE_ORDER", "PCI_BUS_ID")  # as the ranks number them
        try:
            with open(self.log, "ab") as log:
                self._process = subprocess.Popen(
                    spec.command, stdin=subprocess.DEVNULL, stdout=log, stderr=log,
                    env=environment, start_new_session=True,
                )  # fmt: skip
            self._lifeline = Lifeline(self._process.pid)
        except OSError as error:
            return f"cannot start: {error}"
        return ""

    async def _watch(self) -> None:
        """Wait until the instance is lost."""
        probing = asyncio.create_task(self._probe_often())
        self._was_ready, self.is_hit, self._quiet_s = False, False, 0.0
        try:
            while not self._why_lost:
                await asyncio.sleep(TICK_S)
                self._quiet_s += TICK_S * self.is_used
                self._stalled_s += TICK_S
                if probing.done():
                    probing.result()  # only a bug can raise an error here
                if why := self._why_ended() or self._why_hung():
                    self.give_up(why)
        finally:
            probing.cancel()

    def _why_ended(self) -> str:
        """Describe the end of the process. It stays a zombie, so that its group keeps its id."""
        if self._process is None:
            return ""
        try:
            end = os.waitid(os.P_PID, self._process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        except ChildProcessError:  # an agent that is process 1 reaps all children
            return "has ended"
        if end is None:
            return ""
        if end.si_code == os.CLD_EXITED:
            return f"has ended with exit code {end.si_status}"
        return f"has died ({signal.strsignal(end.si_status)})"

    def _why_hung(self) -> str:
        if not self.is_ready:
            is_late = self._quiet_s > self._limits.start_s
            return f"is not ready after {self._limits.start_s:g} s (--outage-timeout)" * is_late
        if self._quiet_s > self._limits.answer_s:
            return f"has passed no probe in {self._limits.answer_s:g} s (--service-timeout)"
        if self.patience_s is not None and self._stalled_s > self.patience_s:
            return f"has ended no order in {self.patience_s:g} s (timeout_s of job.service)"
        return ""

    async def _probe_often(self) -> None:
        while True:
            askers, self._askers = self._askers, []
            self._is_asked.clear()
            answer = await _probe(self.spec, self._limits.answer_s) if self.is_used else None
            if self._why_lost:
                return
            if answer is ProbeAnswer.GOOD and self.is_used:
                self._pass_probe(askers)
            else:
                self._askers += (asker for asker in askers if not asker.done())
            if answer in (ProbeAnswer.BAD, ProbeAnswer.REFUSED) and self._hooks.is_loading():
                self._quiet_s = 0.0  # an engine may close its port while it loads
            elif answer is ProbeAnswer.REFUSED and self.is_ready:
                await asyncio.sleep(2 * TICK_S)  # the end of its process makes a better message
                self.give_up("refuses connections")
            pause_s = PROBE_S if self.is_ready and not self._askers else 2 * TICK_S
            with suppress(TimeoutError):
                await within(pause_s, self._is_asked.wait())

    def _pass_probe(self, askers: list[asyncio.Future[None]]) -> None:
        self._quiet_s = 0.0
        for asker in askers:
            if not asker.done():
                asker.set_result(None)
        if not self.is_ready:
            self.is_ready, self._was_ready, self.defect = True, True, ""
            if self.num_restarts:
                self._hooks.say(f"{self.spec.title} is ready again")
            self._hooks.ready()

    def _tell_loss(self, num_failures: int) -> None:
        """Say why the instance is lost. Of the starts that fail in a row, only two get a line."""
        text = f"{self.spec.title} {self._why_lost}"
        if not self.spec.command:
            if self.is_used and num_failures <= 1:
                self._hooks.say(f"{text}. Its orders go to the next instance that is ready")
            return
        if num_failures >= MAX_FIRST_STARTS and not self.num_restarts:
            self.defect = (
                f"{text} in each of its first starts. Its last line is: {self._last_line()}"
            )
            text = f"{text} ({self._last_line()})"
        if num_failures in (0, 1, MAX_FIRST_STARTS):
            self._hooks.say(f"{text}, and is started again. Its output is in {self.log}")

    def _last_line(self) -> str:
        with suppress(OSError), Path(self.log).open("rb") as log:
            log.seek(max(0, log.seek(0, os.SEEK_END) - 300))
            return log.read().decode(errors="replace").strip().rpartition("\n")[2]
        return ""

    async def _end(self, grace_s: float) -> None:
        """End the process with all that it has started, and wait a while for their ends."""
        if (process := self._process) is None:
            return
        family: list[psutil.Process] = []
        with suppress(psutil.Error):  # some may have left its group
            family = [psutil.Process(process.pid)]
            family += family[0].children(recursive=True)
        if grace_s:
            self.send_signal(signal.SIGTERM)
            self.send_signal(signal.SIGCONT)
            await _wait_ended(family, grace_s)
        self.send_signal(signal.SIGKILL)
        for member in family:
            with suppress(psutil.Error):
                member.kill()
        await _wait_ended(family, END_S)
        self._process = None
        process.poll()
        if self._lifeline is not None:
            self._lifeline.close()


async def _wait_ended(processes: list[psutil.Process], limit_s: float) -> None:
    def is_running(process: psutil.Process) -> bool:
        with suppress(psutil.Error):  # the first thread of a zombie ends before the others
            return process.status() != psutil.STATUS_ZOMBIE or process.num_threads() > 1
        return False

    for _ in range(round(limit_s / TICK_S)):
        if not any(map(is_running, processes)):
            return
        await asyncio.sleep(TICK_S)


async def _probe(spec: InstanceSpec, limit_s: float) -> ProbeAnswer:
    """Ask an instance whether it lives."""
    url = urlsplit(spec.address)

    async def ask() -> ProbeAnswer:
        uses_tls = url.scheme == "https"
        reader, writer = await asyncio.open_connection(url.hostname, spec.port, ssl=uses_tls)
        try:
            if not spec.probe:
                return ProbeAnswer.GOOD
            head = f"GET {url.path}{spec.probe} HTTP/1.1\r\nHost: {url.netloc}\r\nConnection: close"
            writer.write(f"{head}\r\n\r\n".encode())
            status = int((await reader.readline()).split()[1])
            with suppress(OSError):  # a server may complain if nobody reads its answer
                await reader.read(1 << 16)
            return ProbeAnswer.GOOD if status < 500 else ProbeAnswer.BAD
        finally:
            writer.close()

    try:
        return await within(limit_s, ask())
    except ConnectionRefusedError:
        return ProbeAnswer.REFUSED
    except TimeoutError:
        return ProbeAnswer.SILENT
    except OSError, ValueError, IndexError:
        return ProbeAnswer.BAD
