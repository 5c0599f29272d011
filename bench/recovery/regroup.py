"""How survivors get out of a blocked collective and into a new process group: our way and torch's.

Since torch 2.14, a gloo group that was created with `enable_reconfigure=True` can be given new
members. This compares `_reconfigure` with resilient/core/torch_private/gloo.py. Three ranks call
`all_reduce` without a pause. Then rank 2 is killed, or frozen with SIGSTOP. The time runs from the
signal until both survivors have the result of an `all_reduce` between the two of them.

    python -m bench.recovery.regroup --rounds 200
"""

import argparse
import os
import random
import signal
import statistics
import threading
import time
import traceback
from collections.abc import Callable
from datetime import timedelta
from multiprocessing import get_context
from multiprocessing.sharedctypes import RawValue
from typing import Any

import torch
import torch.distributed as dist

from resilient.core.devices import groups
from resilient.core.torch_private import gloo

LIMIT_S = 5.0
VICTIM, RANKS, SURVIVORS = 2, (0, 1, 2), (0, 1)


class Flag:
    """An event without a lock, which a killed process could hold for ever."""

    def __init__(self) -> None:
        self._value = RawValue("b", 0)

    def set(self) -> None:
        self._value.value = 1

    def is_set(self) -> bool:
        return bool(self._value.value)

    def wait(self) -> None:
        while not self.is_set():
            time.sleep(0.0005)


def regroup_with_resilient(store: Any, rank: int, fault: Flag) -> None:
    """Shut the connections down until the collective has ended, then create another group."""
    gloo.leave_lost_operations(fault.is_set)
    has_left = threading.Event()
    aborted = gloo.Aborted()

    def abort() -> None:
        fault.wait()
        for number in range(1, 10_000):
            if has_left.wait(0.003):
                return
            aborted.shut_down()
            if number % 64 == 6:
                aborted.provoke()

    threading.Thread(target=abort, daemon=True).start()
    dist.init_process_group("gloo", store=dist.PrefixStore("0", store), rank=rank, world_size=3)
    train(store, fault)
    has_left.set()
    fault.wait()
    groups.leave()
    dist.init_process_group("gloo", store=dist.PrefixStore("1", store), rank=rank, world_size=2)


def regroup_with_torch(store: Any, rank: int, fault: Flag) -> None:
    """Give the same group new members, from another thread, since this one is blocked."""
    dist.init_process_group(
        "gloo",
        store=dist.PrefixStore("0", store),
        rank=rank,
        world_size=3,
        enable_reconfigure=True,
        timeout=timedelta(minutes=30),
    )
    store.set(f"handle/{rank}", dist._get_reconfigure_handle())
    handles = [store.get(f"handle/{each}").decode() for each in RANKS]
    dist._reconfigure(uuid=1, handles=handles).wait()
    done = threading.Event()

    def reconfigure() -> None:
        fault.wait()
        store.set(f"new/{rank}", dist._get_reconfigure_handle())
        handles = [store.get(f"new/{each}").decode() for each in SURVIVORS]
        dist._reconfigure(uuid=2, handles=handles).wait()
        done.set()

    threading.Thread(target=reconfigure, daemon=True).start()
    train(store, fault)
    done.wait()


def train(store: Any, fault: Flag) -> None:
    """Call `all_reduce` until there is a fault. The last call may be blocked, or fail."""
    try:
        for step in range(1 << 40):
            if fault.is_set():
                return
            dist.all_reduce(torch.ones(1000))
            if step == 5:
                store.add("ready", 1)
    except Exception:
        pass


WAYS: dict[str, Callable[[Any, int, Any], None]] = {
    "resilient": regroup_with_resilient,
    "torch": regroup_with_torch,
}


def run_rank(way: str, port: int, rank: int, fault: Flag, answers: Any) -> None:
    torch.set_num_threads(1)
    try:
        store = dist.TCPStore("127.0.0.1", port, is_master=False, wait_for_workers=False)
        WAYS[way](store, rank, fault)
        total = torch.ones(1)
        dist.all_reduce(total)
        answers.send((time.monotonic(), int(total)))
    except BaseException:
        traceback.print_exc()
    os._exit(0)


def measure_s(way: str, signum: int) -> float | None:
    """Return the time of one regrouping, or None if it did not succeed within the limit."""
    context = get_context("fork")
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    fault = Flag()
    pipes = [context.Pipe(duplex=False) for _ in RANKS]
    processes = [
        context.Process(target=run_rank, args=(way, store.port, rank, fault, pipes[rank][1]))
        for rank in RANKS
    ]
    for process in processes:
        process.start()
    deadline_s = time.monotonic() + 30
    while store.add("ready", 0) < len(RANKS):
        if time.monotonic() > deadline_s:
            raise SystemExit(f"{way}: the ranks did not start")
        time.sleep(0.001)
    time.sleep(random.uniform(0, 0.005))
    os.kill(processes[VICTIM].pid or 0, signum)
    start_s = time.monotonic()
    fault.set()
    ends_s = []
    for rank in SURVIVORS:
        if pipes[rank][0].poll(max(0.0, start_s + LIMIT_S - time.monotonic())):
            end_s, total = pipes[rank][0].recv()
            if total == len(SURVIVORS):
                ends_s.append(end_s)
    for process in processes:
        process.kill()
        process.join()
    return max(ends_s) - start_s if len(ends_s) == len(SURVIVORS) else None


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument(
        "--rounds", type=int, default=20, help="for each way; a tenth of it with a frozen rank"
    )
    arguments = parser.parse_args()
    print(f"torch {torch.__version__}, {arguments.rounds} rounds")
    ways = list(WAYS) if hasattr(dist, "_reconfigure") else ["resilient"]
    for name, signum in (("killed", signal.SIGKILL), ("frozen", signal.SIGSTOP)):
        times: dict[str, list[float | None]] = {way: [] for way in ways}
        rounds = arguments.rounds if name == "killed" else max(1, arguments.rounds // 10)
        for _ in range(rounds):
            for way in ways:  # in turns, so that other load affects both
                times[way].append(measure_s(way, signum))
        for way in ways:
            done = sorted(span for span in times[way] if span is not None)
            text = f"{way:9}  rank {name}: {len(done)} of {rounds} succeeded"
            if done:
                text += f", median {1000 * statistics.median(done):.0f} ms"
                text += f", slowest {1000 * done[-1]:.0f} ms"
            print(text, flush=True)


if __name__ == "__main__":
    main()
