"""Checks of the libraries that need no job. They have their own process, because of the imports.

The arguments are the name of a function, a directory, and the further arguments of this function.
"""

import gc
import itertools
import multiprocessing
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

from resilient.core.data.interfaces import Way
from resilient.core.data.libraries import library_states
from resilient.errors import ConfigError
from tests.components.data.loaders import KeptTraining, make_loader
from tests.jobs.recovery.libraries import pipelines
from tests.jobs.recovery.libraries.libraries_script import NUM_SAMPLES
from tests.support.waiting import wait_until

WORKERS = {"num_workers": 2}
PERSISTENT = {**WORKERS, "persistent_workers": True}
CASES: dict[str, list[tuple[str, dict[str, Any]]]] = {
    "litdata": [
        *(("litdata", options) for options in ({}, WORKERS, PERSISTENT)),
        *(("litdata_mixture", options) for options in ({}, WORKERS)),
    ],
    "streaming": [("mosaic", {}), ("mosaic", PERSISTENT), ("mosaic_in_torch", WORKERS)],
    "torchdata": [
        ("torchdata", WORKERS),
        ("torchdata_shuffled", {}),
        ("torchdata_stream", WORKERS),
    ],
    "grain": [("grain_loader", {}), ("grain_dataset", {})],
}
SIZE, MAX_BATCHES = 199, 30
"""An epoch has about 100 batches. A recovery reads at most so many, with those read ahead."""


class FirstBatches:
    """Leaves each pass early, and has the state of its loader."""

    def __init__(self, loader: Any) -> None:
        self.loader, self.num_workers, self.num_done = loader, loader.num_workers, 0

    def __iter__(self) -> Any:
        for batch in itertools.islice(self.loader, 20 - self.num_done):
            self.num_done += 1
            yield batch
        self.num_done = 0

    def state_dict(self) -> Any:
        return [self.num_done, self.loader.state_dict()]

    def load_state_dict(self, state: Any) -> None:
        self.num_done = state[0]
        self.loader.load_state_dict(state[1])


def training_on(make: Callable[..., Any], **options: Any) -> KeptTraining:
    def begin_call() -> Any:
        library_states.end_call(is_interrupted=True)
        library_states.begin_call(lambda: None)
        return make(**options)

    def set_epoch(loader: Any, epoch: int) -> None:
        getattr(getattr(loader, "sampler", None), "set_epoch", int)(epoch)

    return KeptTraining(begin_call, lambda _, batch: batch["id"].tolist(), set_epoch, state_every=4)


def check_faults(training: KeptTraining, steps: list[int], way: Way) -> None:
    expected = training.plain(3)
    found = [batch for step in (*steps, None) for batch in training.until(3, step)]
    assert found == expected and len(found) > steps[-1]
    assert max(training.ways) == way, training.ways


def check_reads(training: KeptTraining, reads: Path) -> None:
    """Make single steps late in two epochs. The second state comes from a restored loader."""
    expected, found = training.plain(3), []
    length = len(expected) // 3
    for step in (length - 1, length + 40, length + 80):
        found += training.until(3, step)
        reads.write_bytes(b"")
        found += training.until(3, step + 1)
        assert 0 < reads.stat().st_size <= MAX_BATCHES * pipelines.BATCH_SIZE, reads.stat().st_size
    assert found + training.until(3) == expected and length >= 99
    assert set(training.ways) == {Way.STATE}, training.ways


def augment(samples: list[dict[str, int]]) -> dict[str, torch.Tensor]:
    return {"id": torch.tensor([sample["id"] for sample in samples]) + torch.rand(1)}


def refusal_of(function: Callable[[], object]) -> str:
    try:
        function()
    except ConfigError as error:
        return str(error)
    return ""


def positions(directory: Path, library: str) -> None:
    pipelines.load(library)
    if library in ("litdata", "streaming"):
        pipelines.write(directory, SIZE)
    gc.freeze()
    gc.freeze = gc.unfreeze = lambda: None  # or litdata collects all of torch before each pass
    made = pipelines.Pipelines(directory, SIZE, directory / "cache0", directory / "reads")
    for name, options in CASES[library]:
        print(name, options)
        check_reads(training_on(getattr(made, name), **options), made.reads)
    make = getattr(made, CASES[library][0][0])
    if library in ("litdata", "streaming"):
        # No state has the random numbers of data workers, but the earlier epochs are not needed.
        check_faults(training_on(make, collate_fn=augment, **WORKERS), [220], Way.PASS)
        check_faults(training_on(lambda: FirstBatches(make())), [15], Way.STATE)
        check_faults(training_on(lambda: FirstBatches(make(**PERSISTENT))), [15], Way.STATE)
        library_states.end_call(is_interrupted=True)
        library_states.begin_call(lambda: None)
        loader = make()
        assert "remove rebuild=True" in refusal_of(lambda: make_loader(loader, 1))
    if library == "litdata":  # the job does this with each protected object
        for _ in range(2):
            next(iter(loader))
        (other := make()).load_state_dict(loader.state_dict())
        assert other.state_dict()["dataset"]["current_epoch"] == 2
    if library == "streaming":
        assert "in each call" in refusal_of(lambda: training_on(lambda: loader).until(1))
    library_states.end_call(is_interrupted=True)
    gc.collect()
    assert not multiprocessing.active_children()
    wait_until(lambda: not threads_of_libraries(), "the threads end", threads_of_libraries)


def threads_of_libraries() -> list[str]:
    return [thread.name for thread in threading.enumerate()[1:] if not thread.daemon]


def write(directory: Path) -> None:
    pipelines.write(directory, NUM_SAMPLES)


if __name__ == "__main__":
    globals()[sys.argv[1]](Path(sys.argv[2]), *sys.argv[3:])
