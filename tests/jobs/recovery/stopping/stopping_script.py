"""A script that takes part in a stop, in the way that `--how` names.

With `--gate`, the ranks wait in step 5 until the test has created the file `go`. Rank 0 writes the
file `saved` when it reacts to the signal. `--hold` is a gate before step 5 that an abort opens.
"""

import argparse
import signal
import subprocess
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.data import DataLoader

import resilient
from resilient.core.protocol import events as ev
from tests.support.waiting import must_leave, wait_at_gate

parser = argparse.ArgumentParser()
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--how", default="")
parser.add_argument("--gate", action="store_true")
parser.add_argument("--hold", action="store_true")
ARGS = parser.parse_args()
DATA = torch.randn(320, 8, generator=torch.Generator().manual_seed(0))


@resilient.train
def main(job: resilient.Job) -> None:
    try:
        train(job)
    except Exception:
        (ARGS.out / f"raised-{job.rank}").touch()
        raise


def train(job: resilient.Job) -> None:
    signals: list[int] = []
    if ARGS.how.startswith("handles"):
        for signum in (signal.SIGTERM, signal.SIGUSR1):
            signal.signal(signum, lambda signum, frame: signals.append(signum))
    if ARGS.how.startswith("exits in the handler"):
        signal.signal(signal.SIGTERM, lambda signum, frame: note_and_exit(signals, signum))
    client = job._call.context.client
    torch.manual_seed(0)
    model = DDP(torch.nn.Linear(8, 1).to(job.device))
    optimizer = torch.optim.AdamW(model.parameters())
    loader = job.loader(DATA, 8, shuffle=True)
    if ARGS.how.startswith("keeps its loader"):
        loader = job.loader(with_data_worker(), rebuild=False)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    job.protect(model=model, optimizer=optimizer, scheduler=scheduler, loader=loader)
    for _ in job.epochs(2):
        for x in loader:
            step = job.step
            hear_of_a_pause(job)
            if ARGS.hold and step == 5 and job.generation == 0:
                hold(job)
            if ARGS.how == "asks" and step == 6:
                wait_at_gate(job.stop_requested)
            if ARGS.how == "asks" and job.stop_requested():
                return save(job)
            if ARGS.hold and step == 12 and job.generation == 0 and "loader" in ARGS.how:
                (ARGS.out / f"went-on-{job.rank}").touch()
                wait_at_gate(lambda: must_leave(job))
            model(x.to(job.device)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            if ARGS.gate and step == 5:
                (ARGS.out / f"waits-{job.rank}").touch()
                wait_at_gate((ARGS.out / "go").exists)
            if ARGS.how.startswith("exits in the handler") and ARGS.gate and step == 5:
                wait_at_gate(lambda: signals)
            if ARGS.how == "stops" and step == 5 and job.rank == 1:
                job.stop()
            if ARGS.how == "stops in the last batch" and loader.is_last_batch and job.rank == 1:
                job.stop()
            if ARGS.how == "returns in the last batch" and loader.is_last_batch:
                return job.stop()
            if ARGS.how.startswith("handles") and ARGS.gate and step == 5:
                wait_at_gate(lambda: signals)
                if signals[0] == signal.SIGTERM:
                    wait_at_gate(lambda: client.has_stop_notice)
                    wait_at_gate(lambda: not client._forwards_s)
                save(job)
                assert len(signals) == 1, "the handler has run twice"
                if ARGS.how == "handles and exits":
                    sys.exit(99)
                return None
        if ARGS.how == "stops after the batches":
            job.stop()
        scheduler.step()
        if ARGS.how == "returns after the batches":
            return job.stop()
    torch.save(model.state_dict(), ARGS.out / f"final-{job.rank}.pt")
    return None


def with_data_worker() -> DataLoader:
    context = "forkserver" if "fork server" in ARGS.how else "fork"
    return DataLoader(DATA, 8, num_workers=1, multiprocessing_context=context)


def hold(job: resilient.Job) -> None:
    """Wait at the gate, and then use the children that the script has."""
    batches = iter(with_data_worker()) if ARGS.how == "has a plain loader" else iter(())
    next(batches, None)  # its data worker has started
    child = subprocess.Popen(["cat"], stdin=subprocess.PIPE) if "child" in ARGS.how else None
    (ARGS.out / f"waits-{job.rank}").touch()
    wait_at_gate(lambda: (ARGS.out / "go").exists() or must_leave(job))
    list(batches)
    if child is not None and child.wait():
        raise RuntimeError("the child has died")


def hear_of_a_pause(job: resilient.Job) -> None:
    client = job._call.context.client
    if (ARGS.how, job.rank, job.step) == ("hears early", 0, 3):
        client.paused_generation = job.generation
    if (ARGS.how, job.rank, job.step) == ("hears early", 1, 5):
        client.send(ev.DrainRequested(0))
        wait_at_gate(lambda: must_leave(job))


def note_and_exit(signals: list[int], signum: int) -> None:
    signals.append(signum)
    if "clean-up" in ARGS.how:
        dist.destroy_process_group()
    sys.exit(int(ARGS.how.split()[-1]))


def save(job: resilient.Job) -> None:
    """Write a file between two collectives, which an abort would break."""
    dist.barrier()
    if job.rank == 0:
        (ARGS.out / "saved").touch()
    dist.barrier()


if __name__ == "__main__":
    main()
