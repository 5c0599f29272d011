"""Measures the memory of the agent, the zygote and a spare.

The agent, the zygote and the workers share most of the modules that they have imported. So the
benchmark counts each physical page once. *Together* is the number of distinct pages that the agent
and the zygote map. Only root can read them from /proc/PID/pagemap. Other users get the sum of both
resident sizes, which is an upper bound. For a spare, only the pages that no other process maps
count (its USS).
"""

import os
import sys
import time
from array import array
from collections.abc import Iterable
from pathlib import Path

import psutil

from bench.harness import (
    WORKLOAD,
    command_of,
    parser_for,
    scratch,
    start,
    stop,
)
from resilient.core.protocol.events import StartWorker, WorkerReady
from resilient_run.report.journal import find_journal, read_journal

NUM_RANKS = 4
TOGETHER_MB, SPARE_MB = 600, 150
START_TIMEOUT_S = 60
PRESENT, FRAME = 1 << 63, (1 << 55) - 1


def frames(pid: int) -> set[int]:
    """Return the numbers of the physical pages of a process, or none if the kernel hides them."""
    page_bytes = os.sysconf("SC_PAGE_SIZE")
    found: set[int] = set()
    with open(f"/proc/{pid}/maps") as maps, open(f"/proc/{pid}/pagemap", "rb", 0) as pagemap:
        for line in maps:
            start, end = (int(bound, 16) for bound in line.split()[0].split("-"))
            try:
                data = os.pread(
                    pagemap.fileno(), (end - start) // page_bytes * 8, start // page_bytes * 8
                )
            except OSError, OverflowError:
                continue  # [vsyscall] has no entries
            words = array("Q")
            words.frombytes(data[: len(data) // 8 * 8])
            found.update(word & FRAME for word in words if word & PRESENT)
    found.discard(0)
    return found


def together_bytes(processes: Iterable[psutil.Process]) -> tuple[int, str]:
    """Return the distinct memory of several processes, and how it was measured."""
    processes = list(processes)
    try:
        counted = set().union(*(frames(process.pid) for process in processes))
    except PermissionError:
        counted = set()
    if counted:
        return len(counted) * os.sysconf("SC_PAGE_SIZE"), "distinct pages"
    return sum(p.memory_info().rss for p in processes), "sum of resident sizes, an upper bound"


def wait_trained(out: Path, agent: psutil.Process) -> tuple[psutil.Process, psutil.Process]:
    """Wait until every rank has trained and a spare has reached the train function.

    Returns:
        The zygote and the spare.
    """
    deadline_s = time.monotonic() + START_TIMEOUT_S
    while time.monotonic() < deadline_s:
        time.sleep(0.2)
        ranks = {
            int(path.stem.split("-")[2])
            for path in out.glob("steps-*.txt")
            if path.read_bytes().count(b"\n") >= 5
        }
        if len(ranks) < NUM_RANKS or not spare_ready(out / "logs"):
            continue
        for zygote in agent.children():
            spares = [child for child in zygote.children() if _is_spare(child)]
            if spares:
                return zygote, spares[0]
    raise SystemExit(f"no {NUM_RANKS} ranks and a spare within {START_TIMEOUT_S} s")


def _is_spare(process: psutil.Process) -> bool:
    return " ".join(process.cmdline()).startswith("spare:")


def spare_ready(logs: Path) -> bool:
    """Return whether a worker that was started without a slot has reported that it is ready."""
    spares, ready = set(), set()
    for record in read_journal(find_journal(str(logs))).records:
        for effect in record.effects:
            if isinstance(effect, StartWorker) and effect.slot is None:
                spares.add(effect.worker)
        if isinstance(record.event, WorkerReady):
            ready.add(record.event.worker)
    return bool(spares & ready)


def main() -> None:
    parser_for(__doc__).parse_args()
    with scratch() as directory:
        out = directory / "run"
        out.mkdir()
        command = [*command_of("resilient-run"), f"--nproc-per-node={NUM_RANKS}"]
        command += [f"--log-dir={out / 'logs'}", str(WORKLOAD), "--mode=ddp"]
        command += [f"--out={out}", "--steps=100000", "--pause-ms=20"]
        process = start(command, out)
        try:
            agent = psutil.Process(process.pid)
            zygote, spare = wait_trained(out, agent)
            total, how = together_bytes([agent, zygote])
            for name, one in (("agent", agent), ("zygote", zygote)):
                info = one.memory_full_info()
                print(f"{name:8s} resident {info.rss / 1e6:.0f} MB, own {info.uss / 1e6:.0f} MB")
            print(f"agent and zygote together {total / 1e6:.0f} MB ({how}); limit {TOGETHER_MB} MB")
            own = spare.memory_full_info().uss
            print(f"spare, own {own / 1e6:.0f} MB; limit {SPARE_MB} MB")
        finally:
            stop(process)
    if total > TOGETHER_MB * 1e6 or own > SPARE_MB * 1e6:
        sys.exit(1)


if __name__ == "__main__":
    main()
