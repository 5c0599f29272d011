"""The bookkeeping of one rank in a restore of FSDP2, with the messages of all other ranks.

The model has the 291 tensors of Llama 3 8B, and no memory. One rank was killed, so the ranks of its
node offer its arena. Each of the other ranks keeps its own shard.
"""

from __future__ import annotations

from unittest.mock import patch

import msgspec

from resilient.protocol.model import StateCopy
from resilient.state import gather
from resilient.state.boxes import MeshAxis
from resilient.state.encoding import encode
from resilient.state.manifest import Entry, Manifest, Scope
from resilient.state.moving import restore, routes, shard_checks, sharding

NUM_SLOTS, STEP = 8, 500
_ATTENTION = [(4096, 4096), (1024, 4096), (1024, 4096), (4096, 4096)]
_BLOCK = [*_ATTENTION, (14336, 4096), (14336, 4096), (4096, 14336), (4096,), (4096,)]
SHAPES = [(128256, 4096), *_BLOCK * 32, (4096,), (128256, 4096)]


class LargeRestore:
    """Makes the messages. Each method then does a part of the work of rank 0, in their order."""

    def __init__(self, size: int) -> None:
        self.size, self.dead = size, size // 3
        axes = (MeshAxis(0, size, 0),)
        entries = (Entry("parameters", "float32", s, s, Scope.SHARED, axes) for s in SHAPES)
        self._manifest = Manifest(entries={f"model.t{i}": one for i, one in enumerate(entries)})
        self._tags = [encode([(0, (rank, [(rank,)]))]) for rank in range(size)]
        self._sent = [msgspec.msgpack.encode(self._report(rank)) for rank in range(size)]
        self._restoration = object.__new__(restore.Restoration)

    def _report(self, rank: int) -> restore._Report:
        node, labels = rank // NUM_SLOTS, []
        if rank != self.dead:
            labels.append(StateCopy(STEP, "live", 3, rank, self.size, 2**60))
        if node == self.dead // NUM_SLOTS:
            labels.append(StateCopy(STEP, "arena", 3, self.dead, self.size, 2**60))
        options = restore.RankOptions(node, node, 0, 0, 0, False, None, None)
        fields = tuple(map(msgspec.structs.astuple, labels))
        place, version = ((1, self.size, 1), rank), (3, 0, True, False)
        return restore._Report(options, 1, [2**31], rank, True, fields, None, 7, place, version)

    def join_layouts(self) -> None:
        with (
            patch.object(gather, "gather", lambda *_: self._tags),
            patch.object(gather, "gather_distinct", lambda blobs, _: [[*blobs] * self.size]),
        ):
            layouts = sharding.exchange({0: self._manifest}, "all ranks")
        self._restoration.layouts = layouts
        self._restoration.shard_map = layouts.shard_map((1, self.size, 1), ())

    def read_reports(self) -> None:
        decoder = msgspec.msgpack.Decoder(restore._Report)
        self._restoration._reports = list(map(decoder.decode, self._sent))

    def choose_copies(self) -> None:
        chosen = self._restoration._choose(STEP)
        assert [*chosen[self.dead]] == [self.dead] and self._restoration.reads_arena
        need = routes.Need(chosen, self._restoration.shard_map.shards)
        assert not routes.rounds_of(need, [rank // NUM_SLOTS for rank in range(self.size)])

    def check(self) -> None:
        assert not shard_checks._find_gap(self._restoration.layouts)

    @property
    def parts(self) -> list:
        return [self.join_layouts, self.read_reports, self.choose_copies, self.check]
