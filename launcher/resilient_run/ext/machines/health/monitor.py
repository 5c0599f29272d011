"""Checks the health of this node while its agent runs.

Before the start, a node with a problem waits until it is healthy again. If there is no other node,
the job ends instead. While the job runs, the node is checked every few seconds. Findings go to the
console and into the journal. If the node itself has a problem, its ranks leave the job after a
step. If only a slot has a problem, it gets no rank until it is healthy again. In a job with
several nodes, a check must not fail on all of them at once (check_comparison.py).

A thread reads the values, and health/checks.py judges them. The training processes are
not involved.

Two kinds of checks have their own times. The links are read more often, and a bad one only makes
this node fail the node test (health/link_verdicts.py). The user's long checks run only
while nothing else needs the GPUs: before the start, and on a standby node. Their newest results
count in each round.
"""

import asyncio
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

import msgspec

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Slot
from resilient.ext.machines.messages import (
    HealthCheckFailed,
    HealthNoted,
    HealthRestored,
    NodeTested,
)
from resilient_run.core.threads import in_thread
from resilient_run.ext.machines.health import plugins
from resilient_run.ext.machines.health.checks import (
    NUM_BAD,
    Standing,
    is_fit,
    standings,
    text_of,
    unread,
)
from resilient_run.ext.machines.health.host import read_host
from resilient_run.ext.machines.health.host_verdicts import Host, judge
from resilient_run.health.checks import Check, HealthVerdict

if TYPE_CHECKING:
    from resilient_run.ext.machines.health.custom_checks import LongChecks
    from resilient_run.ext.machines.health.gpu import Gpus
    from resilient_run.options import Options

_LOGGED = (HealthVerdict.WARN, HealthVerdict.EXCLUDE)
_NOT_PASSED = (HealthVerdict.EXCLUDE, HealthVerdict.UNKNOWN)
LINKS_EVERY_S = 2.0
"""The longest time between two readings of the links. A shorter interruption may be missed."""
ROUND_S = 10.0
"""The longest time that a round of checks usually takes."""
LONG_EVERY = 180
"""The number of health intervals between two runs of the long checks. By default, this is half an
hour."""


class Health:
    """The health checks of one agent. Call its methods in the event loop of the agent."""

    def __init__(
        self,
        options: Options,
        *,
        see: Callable[[ev.Event], None],
        say: Callable[[str], None],
        processes: Callable[[], Iterable[int]],
        drain: Callable[[str], None],
        is_idle: Callable[[], bool],
        variables: Callable[[], Mapping[str, str]],
        budgeted_bytes: Callable[[], int],
        step: Callable[[], int | None],
    ) -> None:
        """Prepare the checks, which begin with `look`.

        Args:
            see: takes the events.
            say: prints one line for the user.
            processes: returns the pids of this job, so that the checks can recognise memory of
                other processes on a device. It is called in a thread.
            drain: makes this node leave the job. It takes the reason.
            is_idle: returns whether nothing of the job uses the GPUs of this node.
            variables: returns the environment of a rank.
            budgeted_bytes: returns the memory that the node gives up under pressure. It counts as
                free. It is called in a thread.
            step: returns the newest step of the ranks of this node, or None if it has no ranks.
        """
        self._options, self._node, self._num_slots = options, options.node, options.num_slots
        self._see, self._say, self._drain = see, say, drain
        self._processes = processes
        self._gpus: Gpus | None = None
        if options.may_use_cuda:
            from resilient_run.ext.machines.health import gpu

            self._gpus = gpu.Gpus()
        self._standings: dict[int | None, Standing] = {}  # by slot; None is the node
        self._before: Host | None = None
        self._last_checks: dict[str, list[Check]] = {}  # the last checks of each reader
        self._noted: dict[tuple[str, int | None], HealthVerdict] = {}
        self._without_result: set[str] = set()  # the checks for which this was said
        self._distrusted: set[str] = set()  # the checks that fail on all nodes
        self._has_begun = False
        self._held: list[HealthNoted] = []  # notes from before the start
        self._tasks: list[asyncio.Task[None]] = []
        self._is_idle, self._variables = is_idle, variables
        self._budgeted_bytes, self._step = budgeted_bytes, step
        self._last_step: int | None = None
        self._answered_s = self._stepped_s = time.monotonic()
        self._may_be_busy = self._has_named_silence = False
        self._link_problem = ""
        self._long_run: LongChecks | None = None
        self._long_checks: list[Check] = []  # the newest results
        self._long_due_s = 0.0

    async def look(self) -> str:
        """Check the node once, before the start. Return why it should get no rank, or "".

        One bad value is enough here. Afterwards, the node must be healthy as many times in a row as
        while the job runs.

        Raises:
            ConfigError: a check of the user cannot run.
        """
        of_node = (check for check in self._long_checks if check.slot is None)
        is_free = not any(self._processes())  # ranks may have come from an earlier training
        if is_free and not (self._long_checks and is_fit(of_node)):
            await self._run_long_checks()
        checks = await self._round()
        if is_free and any(check.name.startswith(plugins.PREFIX) for check in checks):
            from resilient_run.ext.machines.health import custom_checks

            custom_checks.refuse_failed(checks)
        self._standings = standings(self._standings, checks, num_bad=1)
        why = self._standings[None].reason
        if not why:
            self._note(checks)
        return why

    def start(self) -> None:
        """Report what was found before the start, and check the node every few seconds from now
        on."""
        self._has_begun = True
        for slot, standing in self._standings.items():
            if slot is not None and standing.is_out:
                self._see(HealthCheckFailed(Slot(self._node, slot), standing.reason))
        held, self._held = self._held, []
        for event in held:
            self._see(event)
        if self._options.health_interval > 0 and not self._tasks:
            self._tasks.append(asyncio.create_task(self._watch()))
            if self._options.rendezvous.has_peers:
                self._tasks.append(asyncio.create_task(self._watch_links()))

    def stop(self) -> None:
        while self._tasks:
            self._tasks.pop().cancel()
        self.free_devices()
        if self._gpus is not None:
            self._gpus.close()

    async def _watch(self) -> None:
        while True:
            await asyncio.sleep(self._options.health_interval)
            # No round runs meanwhile, because it would take the load of a long check for a fault.
            if time.monotonic() >= self._long_due_s and self._is_idle():
                await self._run_long_checks()
            self.watch_driver(time.monotonic())
            self.take(await self._round())

    def watch_driver(self, now_s: float) -> None:
        """Decide whether the next round blames the driver for its silence. It does so only if the
        driver is silent and no step is made, both for a long time. Even on a node without ranks,
        another job may keep the driver busy."""
        if self._gpus is None:
            return
        patience_s = self._gpus.longest_pause_s(self._before.memory_bytes if self._before else None)
        step = self._step()
        if step != self._last_step:
            self._last_step, self._stepped_s = step, now_s
        if not self._gpus.is_silent:
            self._answered_s, self._has_named_silence = now_s, False
        silent_s = now_s - self._answered_s
        still_s = silent_s if step is None else now_s - self._stepped_s
        self._may_be_busy = min(silent_s, still_s) < patience_s
        if self._may_be_busy and silent_s >= patience_s and not self._has_named_silence:
            self._has_named_silence = True
            self._say(
                f"the GPUs are not checked, because NVML has been silent for {silent_s:.0f} s"
            )

    # ------------------------------------------------------------ long checks

    @property
    def uses_devices(self) -> bool:
        """Whether a long check runs."""
        return self._long_run is not None

    def free_devices(self) -> None:
        """End a long check at once, because the job needs the GPUs. It has no result then."""
        run, self._long_run = self._long_run, None
        if run is not None:
            run.stop()

    async def _run_long_checks(self) -> None:
        options = self._options
        if not options.long_check:
            return
        from resilient_run.ext.machines.health import custom_checks

        run = custom_checks.LongChecks(options.long_check, options.long_check_timeout)
        self._long_run = run
        try:
            found = await asyncio.wrap_future(run.result)
        finally:
            self.free_devices()
        if found is None:
            return
        self._long_due_s = time.monotonic() + LONG_EVERY * options.health_interval
        self._long_checks = []
        for what, checks in found.items():
            self._long_checks += self._remember(f"long {what}", checks)
            for check in checks:
                if (
                    check.verdict is HealthVerdict.UNKNOWN
                ):  # the user relies on it, and has waited for it
                    self._say(f"the long check has no result: {text_of(check)}")

    # ------------------------------------------------------------ links

    def with_links(self, answer: NodeTested) -> NodeTested:
        """Return the answer to a node test, with a bad link as its problem."""
        problem = answer.result.problem or self._link_problem
        result = msgspec.structs.replace(answer.result, problem=problem)
        return msgspec.structs.replace(answer, result=result)

    async def _watch_links(self) -> None:
        from resilient_run.ext.machines.health.links import Links, read_links

        links = Links()
        while True:
            with suppress(OSError):  # the last reading stays
                found = await asyncio.wrap_future(in_thread(read_links))
                checks = links.checks(found, self._variables(), time.monotonic())
                bad = [check for check in checks if check.verdict is HealthVerdict.EXCLUDE]
                self._link_problem = text_of(bad[0]) if bad else ""
                for check in checks:
                    was_bad = self._noted.get((check.name, None)) in _LOGGED
                    if was_bad and check.verdict is HealthVerdict.OK:
                        self._say(f"{check.name} is good again")
                # Only the leader excludes a node for its link, and says so.
                self._note(
                    [replace(c, verdict=HealthVerdict.WARN) if c in bad else c for c in checks]
                )
            await asyncio.sleep(min(self._options.health_interval, LINKS_EVERY_S))

    # ------------------------------------------------------------ rounds

    def take(self, checks: Sequence[Check]) -> None:
        """Handle the checks of one round."""
        self._distrusted &= {c.name for c in checks if c.verdict in _NOT_PASSED}
        checks = [self._weaken(check) for check in checks]
        # A new failure does not count yet, so that each other node has a whole round to report it.
        counted = [c if not self._awaits_others(c) else unread([c])[0] for c in checks]
        self._note(checks)
        before, self._standings = self._standings, standings(self._standings, counted, NUM_BAD)
        for slot, now in self._standings.items():
            if now.is_out is before.get(slot, Standing()).is_out:
                continue
            if slot is None:
                if now.is_out:
                    self._drain(now.reason)
            elif now.is_out:
                self._see(HealthCheckFailed(Slot(self._node, slot), now.reason))
            else:
                self._see(HealthRestored(Slot(self._node, slot)))

    def distrust(self, name: str) -> None:
        """Let a check exclude nothing until it has passed again."""
        self._distrusted.add(name)
        self._say(f"the health check {name} fails on all nodes at once, so no machine is blamed")

    def _weaken(self, check: Check) -> Check:
        is_ignored = check.name in self._distrusted and check.verdict is HealthVerdict.EXCLUDE
        return replace(check, verdict=HealthVerdict.WARN) if is_ignored else check

    def _awaits_others(self, check: Check) -> bool:
        """Return whether this is the first bad reading of a check that may fail on all nodes. What
        the driver says of a GPU is about this one alone, and so is a long check."""
        is_new = self._noted.get((check.name, check.slot)) is not HealthVerdict.EXCLUDE
        if not (is_new and check.verdict is HealthVerdict.EXCLUDE and self._has_begun):
            return False
        is_local = check in self._last_checks.get("gpu", ()) or check in self._long_checks
        return self._options.rendezvous.has_peers and not is_local

    def _note(self, checks: Sequence[Check]) -> None:
        """Report new findings, each of them once, to the user and to the journal."""
        for check in checks:
            if check.verdict is HealthVerdict.UNKNOWN:
                self._note_no_result(check)
                continue
            key = check.name, check.slot
            if check.verdict in _LOGGED and self._noted.get(key) is not check.verdict:
                self._say(f"{check.verdict.value}: {text_of(check)}")
                compare_s = NUM_BAD * (self._options.health_interval + ROUND_S)
                note = HealthNoted(
                    self._node,
                    check.name,
                    check.verdict.value,
                    text_of(check),
                    check.slot,
                    compare_s if self._awaits_others(check) else 0.0,
                )
                if self._has_begun:
                    self._see(note)
                else:
                    self._held.append(note)
            self._noted[key] = check.verdict

    def _note_no_result(self, check: Check) -> None:
        """Say once that a check of the user has no result. A long check has its own line."""
        is_own = check.name.startswith(plugins.PREFIX) and check not in self._long_checks
        if is_own and check.name not in self._without_result:
            self._without_result.add(check.name)
            self._say(f"the health check has no result: {text_of(check)}")

    async def _round(self) -> list[Check]:
        """Run all checks in a thread. If they hang, only the next round is delayed."""
        return await asyncio.wrap_future(in_thread(self._read))

    def _read(self) -> list[Check]:
        try:
            checks = self._read_all()
        except Exception as error:
            # This is a bug in the checks, which must not affect the training.
            checks = [Check("health", "not read", HealthVerdict.UNKNOWN, repr(error))]
            checks += [one for reported in self._last_checks.values() for one in unread(reported)]
        checks += self._long_checks
        return [c for c in checks if c.slot is None or 0 <= c.slot < self._num_slots]

    def _read_all(self) -> list[Check]:
        """Run all checks at the same time. So several checks that hang take no longer than one."""
        began_s = time.monotonic()
        runs = []
        if whats := (*self._options.health_check, *plugins.entry_points()):
            from resilient_run.ext.machines.health import custom_checks

            runs = [(what, custom_checks.start(what)) for what in whats]
        ours = self._processes()
        if self._gpus is not None:
            self._gpus.ask(ours)
        directory = self._options.checkpoint_dir  # only a disk belongs to the health of a node
        host = read_host("" if "://" in directory else directory, writes=not self._has_begun)
        if host.memory_free_bytes is not None:
            host = replace(host, memory_free_bytes=host.memory_free_bytes + self._budgeted_bytes())
        checks = self._remember("host", judge(host, self._before))
        self._before = host
        if self._gpus is not None:
            left_s = began_s + self._gpus.timeout_s - time.monotonic()
            # Before the start, one reading decides. So it waits for the end of a pause.
            pause_s = 0.0 if self._has_begun else self._gpus.longest_pause_s(host.memory_bytes)
            of_gpus = self._gpus.checks(
                self._num_slots, ours, left_s, may_be_busy=self._may_be_busy, pause_s=pause_s
            )
            checks += self._remember("gpu", of_gpus)
        for what, run in runs:
            checks += self._remember(what, run.result())
        return checks

    def _remember(self, reader: str, checks: list[Check]) -> list[Check]:
        """Return the checks of a reader.

        If the reader has not answered, the checks that it had in the last round are added as
        unknown.
        """
        if checks and all(check.verdict is HealthVerdict.UNKNOWN for check in checks):
            return checks + unread(self._last_checks.get(reader, ()))
        self._last_checks[reader] = checks
        return checks
