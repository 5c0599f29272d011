"""What the scripts of this folder have in common."""

import argparse
import os
import types
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.distributed.tensor import DTensor
from torch.utils.data import DataLoader, IterableDataset

import resilient
from tests.jobs.recovery.stopping import stops
from tests.support.waiting import wait_at_gate


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--fsdp", action="store_true")
    parser.add_argument("--stream", action="store_true", help="train on an IterableDataset")
    parser.add_argument("--keep", action="store_true", help="keep the loader of the trainer")
    parser.add_argument("--in-order", action="store_true", help="do not shuffle")
    parser.add_argument("--leave-out", type=int, metavar="STEP", help="make no update in this step")
    parser.add_argument("--damaged", type=int, metavar="INDEX", help="this sample raises an error")
    parser.add_argument("--plain", action="store_true", help="run without resilient")
    parser.add_argument("--gate-every", type=int, metavar="STEPS", help="see `pass_gate`")


def pass_gate(args: argparse.Namespace, step: int) -> None:
    """Wait at a gate until the test creates the file `go-STEP`, or the file `go` for all gates."""
    stops.pass_step(args.out, step)
    if args.gate_every and step and step % args.gate_every == 0:
        wait_at_gate(lambda: (args.out / f"go-{step}").exists() or (args.out / "go").exists())


def rebuild(args: argparse.Namespace, is_whole: bool) -> bool | None:
    """Return the argument of `job.adapt`. is_whole: the job must divide the data."""
    return False if args.keep else is_whole or None


class Stream(IterableDataset):
    """The samples of a map-style data set, without a length."""

    def __init__(self, samples: Any) -> None:
        self.samples = samples

    def __iter__(self) -> Iterator[Any]:
        return (self.samples[index] for index in range(len(self.samples)))


def whole(state: Any) -> Any:
    """Return the state with whole tensors instead of their shards. Collective."""
    if isinstance(state, dict):
        return {name: whole(state[name]) for name in sorted(state, key=str)}
    return state.full_tensor() if isinstance(state, DTensor) else state


def run(main: Callable[[Any], None], *, is_plain: bool) -> None:
    """Run the train function. A plain one gets a job that leaves everything to the framework."""
    if not is_plain:
        resilient.train(main)()
        return
    job = types.SimpleNamespace(
        rank=int(os.environ.get("RANK", "0")),
        world_size=int(os.environ.get("WORLD_SIZE", "1")),
        step=None,
        device=torch.device("cuda" if torch.cuda.is_available() else "cpu"),
        adapt=lambda trainer, **options: None,
        protect=lambda **objects: None,
        loader=lambda *arguments, accumulate, **options: DataLoader(*arguments, **options),
        epochs=range,
    )
    main(job)
