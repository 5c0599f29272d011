"""Loaders of litdata, mosaicml-streaming, torchdata and Grain, whose samples are their numbers.

A data worker of Grain is a new interpreter that imports this module. So torch is imported late.
"""

import functools
import importlib
import itertools
import sys
import sysconfig
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

PACKAGES = Path(sysconfig.get_path("platlib")) / "other-loaders"  # see the Makefile
BATCH_SIZE = 2


def load(name: str) -> Any:
    """Import a library, without the examples of mosaicml-streaming, which need torchvision."""
    if str(PACKAGES) not in sys.path:
        sys.path.append(str(PACKAGES))
    for examples in ("streaming.vision", "streaming.text"):
        sys.modules.setdefault(examples, ModuleType(examples))
    library = importlib.import_module(name)
    if name == "streaming":
        library.base.shared.prefix._each_prefix_int = own_prefixes
    return library


def own_prefixes() -> Iterator[int]:
    """Separate the tests and their nodes, which all have the same /dev/shm."""
    return itertools.count(first_prefix(Path(sys._getframe(1).f_locals["streams_local"][0])))


def write(directory: Path, num_samples: int) -> None:
    """Write the data in the formats of the libraries."""
    for name, first in {"litdata": 0, "litdata2": num_samples}.items():
        cache = load("litdata").streaming.Cache(str(directory / name), chunk_size=7)
        for index in range(num_samples):
            cache[index] = {"id": first + index}
        cache.done()
        cache.merge()
    options = {"out": str(directory / "mosaic"), "columns": {"id": "int"}, "size_limit": 512}
    with load("streaming").MDSWriter(**options) as writer:
        for index in range(num_samples):
            writer.write({"id": index})


def first_prefix(cache: Path) -> int:
    """Return the number with which the shared memory of mosaicml-streaming begins on this node."""
    return zlib.crc32(bytes(cache)) * 1000


class Numbers:
    """A map-style data set, whose `repr` has its address."""

    def __init__(self, size: int, transform: Callable[[Any], Any]) -> None:
        self.size, self.transform = size, transform

    def __len__(self) -> int:
        return self.size

    def __getitem__(self, index: int) -> Any:
        return self.transform({"id": int(index)})


def _counted_class() -> type:
    class Counted(load("streaming").StreamingDataset):
        def __getitem__(self, index: int) -> Any:
            return self.count(super().__getitem__(index))

    return Counted


def _stream_class() -> type:
    of_torch = load("torch.utils.data")

    class Stream(of_torch.IterableDataset):
        def __init__(self, share: range, count: Callable[[Any], Any]) -> None:
            self.share, self.count, self.position = share, count, 0

        def __iter__(self) -> Any:
            worker = of_torch.get_worker_info()
            own = self.share[worker.id :: worker.num_workers] if worker else self.share
            for number in own[self.position :]:
                self.position += 1
                yield self.count({"id": number})
            self.position = 0

        def state_dict(self) -> dict[str, int]:
            return {"position": self.position}

        def load_state_dict(self, state: dict[str, int]) -> None:
            self.position = state["position"]

    return Stream


@functools.cache
def __getattr__(name: str) -> type:
    """Define a class when it is first needed. A data worker finds it here by its name."""
    if not (define := {"Counted": _counted_class, "Stream": _stream_class}.get(name)):
        raise AttributeError(name)
    kind = define()
    kind.__qualname__ = name
    return kind


class Pipelines:
    """Makes the loaders of one rank.

    Args:
        cache: a directory of this node.
        reads: a file that gets one byte for each sample that any process reads.
    """

    def __init__(
        self, data: Path, size: int, cache: Path, reads: Path, rank: int = 0, num_ranks: int = 1
    ) -> None:
        self.data, self.cache, self.reads = data, cache, reads
        self.size, self.rank, self.num_ranks = size, rank, num_ranks

    def count(self, sample: Any) -> Any:
        with self.reads.open("ab") as file:
            file.write(b".")
        return sample

    def litdata_set(self, name: str = "litdata") -> Any:
        path = str(self.data / name)
        return load("litdata").StreamingDataset(path, shuffle=True, transform=self.count)

    def litdata(self, data: Any = None, **options: Any) -> Any:
        data = self.litdata_set() if data is None else data
        return load("litdata").StreamingDataLoader(data, batch_size=BATCH_SIZE, **options)

    def litdata_mixture(self, weights: Any = (0.9, 0.1), **options: Any) -> Any:
        sets = [self.litdata_set(), self.litdata_set("litdata2")]
        mix = load("litdata").CombinedStreamingDataset
        return self.litdata(mix(sets, weights=weights, iterate_over_all=not weights), **options)

    def mosaic_set(self) -> Any:
        places = {"remote": str(self.data / "mosaic"), "local": str(self.cache)}
        data = __getattr__("Counted")(**places, shuffle=True, batch_size=BATCH_SIZE)
        data.count = self.count
        return data

    def mosaic(self, **options: Any) -> Any:
        return load("streaming").StreamingDataLoader(self.mosaic_set(), BATCH_SIZE, **options)

    def mosaic_in_torch(self, **options: Any) -> Any:
        return load("torch.utils.data").DataLoader(self.mosaic_set(), BATCH_SIZE, **options)

    def _stateful(self, data: Any, **options: Any) -> Any:
        return load("torchdata.stateful_dataloader").StatefulDataLoader(data, BATCH_SIZE, **options)

    def torchdata(self, **options: Any) -> Any:
        data, samplers = (
            Numbers(self.size, self.count),
            load("torchdata.stateful_dataloader.sampler"),
        )
        sampler = samplers.StatefulDistributedSampler(data, self.num_ranks, self.rank)
        return self._stateful(data, sampler=sampler, **options)

    def torchdata_shuffled(self, **options: Any) -> Any:
        options["generator"] = load("torch").Generator().manual_seed(self.rank)
        return self._stateful(Numbers(self.size, self.count), shuffle=True, **options)

    def torchdata_stream(self, **options: Any) -> Any:
        share = range(self.rank, self.size, self.num_ranks)
        return self._stateful(__getattr__("Stream")(share, self.count), **options)

    def grain_loader(self, num_workers: int = 0) -> Any:
        grain = load("grain")
        share = grain.sharding.ShardOptions(self.rank, self.num_ranks)
        return grain.DataLoader(
            data_source=Numbers(self.size, self.count),
            sampler=grain.samplers.IndexSampler(self.size, share, True, num_epochs=1, seed=1),
            operations=[grain.transforms.Batch(BATCH_SIZE)],
            worker_count=num_workers,
            read_options=grain.ReadOptions(1, 2),
        )

    def grain_dataset(self, num_workers: int = 0) -> Any:
        grain = load("grain")
        data = grain.MapDataset.source(Numbers(self.size, self.count)).shuffle(seed=1)
        data = data[self.rank :: self.num_ranks].to_iter_dataset(grain.ReadOptions(1, 2))
        options = grain.multiprocessing.MultiprocessingOptions(num_workers)
        return data.batch(BATCH_SIZE).mp_prefetch(options)
