"""Runs the part of one node in a node test. ext/machines/node_test.py judges the results.

This process has no threads and opens no device. For each round, it forks a *tester* for each slot.
A tester checks its device, and then joins the testers of both nodes in a process group, as a rank
would. At the end of the round, the testers are killed. Nothing else frees a process that waits for
NCCL, and so a bad partner leaves nothing behind for the next round.

The two nodes exchange two values at the store. The *offer* says how many testers are ready. The
*outcome* says how the round has ended, so that nobody waits for testers that have given up.

**A link fails only if the testers of both nodes were ready,** and their collective then raises an
error, returns wrong values, or stands still. Anything else means "not tested", and leaves the link
out of the result. Examples are a full GPU, a tester that crashes, and a partner that never comes.

Each round has an equal share of the timeout, and also gets the time that earlier rounds have left.
The nodes must meet before the second half of the share, which belongs to the collective.
"""

import multiprocessing
import os
import re
import select
import socket
import sys
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection, wait
from typing import Any, NamedTuple, NoReturn

import msgspec
import torch
import torch.distributed as dist
from msgspec.structs import replace

from resilient.core.devices import groups, nccl, nccl_hooks
from resilient.core.devices.device import harm_of
from resilient.core.devices.timeouts import OF_THE_RUNTIME
from resilient.core.process_title import set_process_title
from resilient.core.protocol.model import Harm
from resilient.core.stderr import one_line, write
from resilient.ext.machines.messages import LinkResult, NodeResult
from resilient_run.ext.machines.node_test import SLOW_S
from resilient_run.ext.machines.node_testing import handover as messages
from resilient_run.ext.machines.node_testing import workloads

TITLE = "node test"
PREFIX = "node-test"
MEASURE_S = 1.25 * SLOW_S
"""The all-reduces end after this time. So a link counts as slow only if it was slow for so long."""
POLL_S = 0.25
"""The longest time between two questions to the store, which all nodes share."""
END_S = 5.0
"""The time for a killed tester to end. A driver may block it for ever."""
MAX_TEXT_CHARS = 200
CRASHED = "a process of the test has crashed"


class _Offer(msgspec.Struct, frozen=True):
    num_testers: int
    device_type: str


class _Finding(msgspec.Struct, frozen=True):
    """The report of a tester after a stage, or the outcome of a round.

    Attributes:
        problem: what is wrong with the device in the first stage, and with the link in the others.
        obstacle: why the test cannot go on, although nothing is known to be broken.
    """

    problem: str = ""
    obstacle: str = ""
    device_type: str = ""
    time_s: float = 0.0


class _Place(NamedTuple):
    """The place of a tester in the group of a round. The keys of the group begin with `prefix`."""

    prefix: str
    rank: int
    size: int
    measure_s: float


def main(channel_fd: int) -> None:
    """Run the test that arrives at this socket. See ext/machines/node_testing/handover.py."""
    set_process_title(TITLE)
    with socket.socket(fileno=channel_fd) as channel:
        if data := channel.recv(messages.MAX_BYTES):
            _NodeRun(messages.decode_part(data), channel).run()


class _NodeRun:
    """Runs the rounds of a node test on this node."""

    def __init__(self, part: messages.NodeTestPart, channel: socket.socket) -> None:
        self._part, self._channel = part, channel
        self._result = NodeResult(has_untested_devices=part.node not in part.busy)
        self._gone: frozenset[str] = frozenset()
        # The last result must reach the agent before its own limit.
        self._share_s = 0.95 * part.timeout_s / len(part.partners)

    def run(self) -> None:
        part = self._part
        store = groups.connect(*part.store, check=lambda: None)
        has_checked_devices = part.node in part.busy
        for index, partner in enumerate(part.partners):
            if partner is not None:
                uses_slots = part.node not in part.busy and partner not in part.busy
                has_checked_devices |= uses_slots
                self._run_round(store, index, partner, uses_slots=uses_slots)
        if not has_checked_devices:
            with self._testers(self._time_s(len(part.partners)), uses_slots=True):
                pass
        if part.cleans_up:
            _delete_older_keys(store, part.number)

    def _time_s(self, num_shares: float) -> float:
        return self._part.began_s + num_shares * self._share_s

    def _report(self, **changes: Any) -> None:
        self._result = replace(self._result, **changes)
        self._channel.send(messages.encode(self._result))

    def _note(self, obstacle: str) -> None:
        write(f"not tested: {obstacle}")
        self._report(note=self._result.note or obstacle)

    def _is_gone(self, partner: str) -> bool:
        while select.select([self._channel], [], [], 0)[0]:
            self._gone = messages.decode_gone(self._channel.recv(messages.MAX_BYTES))
        return partner in self._gone

    # ------------------------------------------------------------ the testers

    @contextmanager
    def _testers(self, by_s: float, *, uses_slots: bool) -> Iterator[dict[Connection, _Finding]]:
        """Start testers, and note what they find on their devices. Yield those that are ready at
        `by_s`, with their findings."""
        part = self._part
        slots: dict[int | None, Mapping[str, str]] = {None: part.without_device}
        if uses_slots:
            size = {"LOCAL_WORLD_SIZE": str(len(part.slots))}
            slots = {
                local_rank: {**variables, **size} for local_rank, variables in part.slots.items()
            }
        context, processes, names = multiprocessing.get_context("fork"), [], {}
        try:
            for local_rank, environment in slots.items():
                ours, theirs = context.Pipe()
                arguments = theirs, part.store, local_rank, environment
                process = context.Process(target=_run_tester, args=arguments)
                process.start()
                processes.append(process)
                theirs.close()
                names[ours] = "its processor" if local_rank is None else f"local rank {local_rank}"
            found: dict[Connection, _Finding] = {}
            while len(found) < len(names) and time.monotonic() < by_s:
                found |= _receive([pipe for pipe in names if pipe not in found])
            for pipe, name in names.items():
                finding = found.get(pipe, _Finding(obstacle="its test did not begin in time"))
                if finding.problem:
                    self._report(problem=self._result.problem or f"{name}: {finding.problem}")
                elif finding.obstacle:
                    self._note(f"{name}: {finding.obstacle}")
            ready = {
                pipe: found[pipe] for pipe in names if pipe in found and found[pipe].device_type
            }
            if uses_slots and 0 < len(ready) == len(names):
                self._report(has_untested_devices=False)
            yield ready
        finally:
            for process in processes:
                process.kill()
            for process in processes:  # the next processes need the memory of the device
                process.join(END_S)

    # ------------------------------------------------------------ one round

    def _run_round(self, store: dist.Store, index: int, partner: str, *, uses_slots: bool) -> None:
        node = self._part.node
        prefix = f"{PREFIX}/{self._part.number}/{index}/{min(node, partner)}"
        store = dist.PrefixStore(prefix, store)
        with self._testers(self._time_s(index + 0.4), uses_slots=uses_slots) as ready:
            pipes = list(ready)
            mine = _Offer(len(pipes), ready[pipes[0]].device_type if pipes else "")
            store.set(f"offer/{node}", msgspec.json.encode(mine).decode())
            if not pipes:
                return
            data = self._wait_for_value(store, "offer", partner, self._time_s(index + 0.5))
            theirs = msgspec.json.decode(data, type=_Offer) if data else _Offer(0, "")
            if theirs.device_type == mine.device_type:
                first, size = theirs.num_testers * (node > partner), len(pipes) + theirs.num_testers
                measure_s = min(MEASURE_S, self._share_s / 4)
                for rank, pipe in enumerate(pipes, first):
                    with suppress(OSError):  # `_receive` notices that the tester has ended
                        pipe.send(_Place(prefix, rank, size, measure_s))
                outcome = self._follow(store, index, partner, pipes, mine.device_type)
            else:
                outcome = _Finding(obstacle=f"{partner} had no {mine.device_type} ready")
            store.set(f"outcome/{node}", msgspec.json.encode(outcome).decode())
            if outcome.obstacle:
                if not self._is_gone(partner):
                    self._note(f"the link to {partner}: {outcome.obstacle}")
                return
            link = LinkResult(partner, outcome.problem, outcome.time_s, mine.device_type != "cpu")
            write(f"the link to {partner}: {outcome.problem or f'{outcome.time_s:.3f} s'}")
            self._report(links=(*self._result.links, link))
            if not outcome.problem:  # the last data of our testers may still be on its way
                self._wait_for_value(store, "outcome", partner, self._time_s(index + 1))

    def _wait_for_value(self, store: dist.Store, kind: str, partner: str, by_s: float) -> bytes:
        """Return a value of the partner, or b"" if it leaves the job or does not write in time."""
        began_s = time.monotonic()
        while not store.check([f"{kind}/{partner}"]):
            if time.monotonic() > by_s or self._is_gone(partner):
                return b""
            time.sleep(min(POLL_S, 0.002 + (time.monotonic() - began_s) / 10))
        return store.get(f"{kind}/{partner}")

    def _follow(
        self, store: dist.Store, index: int, partner: str, pipes: list[Connection], device_type: str
    ) -> _Finding:
        """Follow the testers through the stages of `_test_link`, and return the outcome."""

        def interruption() -> _Finding | None:
            if self._is_gone(partner) or time.monotonic() > self._time_s(index + 1):
                return _Finding(obstacle="the time of the round is over")
            if not store.check([f"outcome/{partner}"]):
                return None
            theirs = msgspec.json.decode(store.get(f"outcome/{partner}"), type=_Finding)
            return theirs if theirs.problem or theirs.obstacle else None

        patience_s, most_s = workloads.workload_of(device_type).patience_s, self._share_s / 2
        stages = (
            ("no connection came about", patience_s),
            # NCCL finds its paths only now, and a working cluster may need long for that.
            ("the first all-reduce did not end", patience_s if device_type == "cpu" else most_s),
            ("the all-reduces did not end", MEASURE_S + patience_s),
        )
        for silence, limit_s in stages:
            finding = _wait_for_stage(pipes, silence, min(limit_s, most_s), interruption)
            if finding.problem or finding.obstacle:
                break
        return finding


def _wait_for_stage(
    pipes: list[Connection],
    silence: str,
    limit_s: float,
    interruption: Callable[[], _Finding | None],
) -> _Finding:
    """Wait until all testers have passed a stage, and return the worst finding.

    The limit counts polls instead of seconds. So a store or a machine that stands still for a while
    does not make a link fail.

    Args:
        silence: the problem if the limit passes.
        interruption: returns a finding that ends the wait, or None.
    """
    found: dict[Connection, _Finding] = {}
    others: list[_Finding] = []
    num_polls = 0
    while len(found) < len(pipes) and not others:
        if news := _receive([pipe for pipe in pipes if pipe not in found]):
            found |= news
        elif any(finding.problem or finding.obstacle for finding in found.values()):
            break  # only after a further poll, because the crash of a tester may explain the error
        elif finding := interruption():
            others.append(finding)
        elif (num_polls := num_polls + 1) * POLL_S >= limit_s:
            others.append(_Finding(f"{silence} within {limit_s:.2g} s"))
    if any(finding.problem for finding in found.values()) and _has_crashed(pipes):
        others.append(_Finding(obstacle=CRASHED))
    findings = [*found.values(), *others]
    return max(
        findings,
        key=lambda finding: (bool(finding.obstacle), bool(finding.problem), finding.time_s),
    )


def _has_crashed(pipes: list[Connection]) -> bool:
    """Return whether a tester ends within `POLL_S`. It may have passed the stage before its crash,
    which then breaks the connections of slower testers."""
    poll = select.poll()
    for pipe in pipes:
        poll.register(pipe, select.POLLHUP)
    return bool(poll.poll(1000 * POLL_S))


def _receive(pipes: list[Connection]) -> dict[Connection, _Finding]:
    """Return the next finding of each tester that has one within `POLL_S`."""
    found = {}
    ready = wait(pipes, POLL_S)
    for pipe in (pipe for pipe in pipes if pipe in ready):
        try:
            found[pipe] = pipe.recv()
        except EOFError, OSError:
            found[pipe] = _Finding(obstacle=CRASHED)
    return found


def _delete_older_keys(store: dist.Store, number: int) -> None:
    """Keep the store from growing, because a job may test for weeks with the same one."""
    for key in store.list_keys():
        if (found := re.match(rf"{PREFIX}/(\d+)/", key)) and int(found[1]) < number:
            store.delete_key(key)


# ---------------------------------------------------------------- in a tester


def _run_tester(
    pipe: Connection, address: tuple[str, int], local_rank: int | None, variables: Mapping[str, str]
) -> NoReturn:
    """Send a finding after each stage. local_rank: None for a tester without a device."""
    try:
        os.environ.update(variables)
        torch.set_num_threads(1)
        # The thread of gloo would interrupt this one, and then spin until it gets a lock that this
        # one holds. On busy processors, the test would measure mostly that.
        with suppress(OSError):
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
        store = groups.connect(*address, check=lambda: None)
        device = torch.device("cpu") if local_rank is None else groups.pick_device(local_rank)
        # If a worker has the GPU for itself, this fails with the same error as for a broken GPU.
        torch.zeros(1, device=device)
        pipe.send(_test_device(device))
        for finding in _test_link(store, pipe.recv(), device):
            pipe.send(finding)
    except Exception as error:
        pipe.send(_Finding(obstacle=_describe(error)))
    # An exit would close the connections, and the other testers would take that for the cause.
    time.sleep(1e6)
    os._exit(0)


def _test_device(device: torch.device) -> _Finding:
    try:
        return _Finding(workloads.check_product(device), device_type=device.type)
    except RuntimeError as error:
        if harm_of(error, device) is not Harm.HARDWARE:
            raise
        return _Finding(_describe(error))


def _test_link(store: dist.Store, place: _Place, device: torch.device) -> Iterator[_Finding]:
    if device.type == "cuda":
        os.environ["LOCAL_RANK"] = str(device.index)  # torch 2.15 chooses the GPU of a group by it
        nccl.set_up()
        nccl_hooks.take_over_groups(device, is_aborting=lambda: False)
    store = dist.PrefixStore(place.prefix, store)
    try:
        if device.type == "cpu":
            groups.join(store, place.rank, place.size, device)
            yield _Finding()
        else:  # the group creates its communicator at once, which belongs to the second stage
            _connected = dist.ProcessGroupGloo(store, place.rank, place.size, OF_THE_RUNTIME)
            yield _Finding()
            groups.join(store, place.rank, place.size, device)
        all_reduces = workloads.AllReduces(device)
        all_reduces.run_one()
        yield _Finding()
        yield _Finding(time_s=all_reduces.measure(place.measure_s))
    except dist.DistNetworkError, dist.DistStoreError:
        raise  # these are errors of the store
    except RuntimeError as error:
        if harm_of(error, None) is Harm.MEMORY:
            raise
        yield _Finding(_describe(error))


def _describe(error: Exception) -> str:
    """Write the traceback to the log, and return a short line without the places in C++ files."""
    write("".join(traceback.format_exception(error)).rstrip())
    text = str(error).rpartition("Last error:")[2].strip() or str(error).strip()  # of NCCL
    text = re.sub(r"\[[^]]*\.(cc|cpp|h):\d+\] *", "", text.partition("\n")[0])
    return one_line(text or type(error).__name__)[:MAX_TEXT_CHARS]


if __name__ == "__main__":
    main(int(sys.argv[1]))
