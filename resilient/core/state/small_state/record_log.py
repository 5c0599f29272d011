"""Keeps the records of a rank, so that they outlive its process, and finds them after a fault.

For each checkpoint, a rank stores its `RankRecord` in three places: in its process, in the store of
its node (node_memory/loose.py), and in the store of the next node (protocol/record_transfer.py).

**A record belongs to the rank, and not to a process or a node.** In a restore, each process offers
all records of the resume point that it can read, and each rank gets the one for its place; see
`Restoration.restore_rank`. A process without a rank sends its offer to one that has a rank.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING

from msgspec.structs import replace

from resilient.core.protocol.model import StateCopy, Version
from resilient.core.protocol.node_memory.loose import LooseImages
from resilient.core.state.encoding import encode
from resilient.core.state.small_state.record import RankRecord, StateDigest, by_sections

if TYPE_CHECKING:
    from resilient.core.protocol.record_transfer import RecordSender

NUM_IN_PROCESS = 2
"""The number of versions that a process keeps. The vote on the newest one may have failed."""


class RecordLog:
    """The records of the last checkpoints, for the life of the process.

    Attributes:
        checkpoint: the record that was stored last, or that a restore has chosen.
        in_process: the last records that this process has stored, oldest first.
        borrowed: records of any ranks that another process has given to this one, each after its
            step. They are kept until a restore is complete.
        local_rank: says which records in the store of the node are this rank's own. None: the
            process has not protected anything yet, so none of them are.
        may_publish: returns whether the record of a step may leave the process.
        sender: takes the records to the next node, until `end_sending`.

    Args:
        note: is called with each line that the user should read.
        store: that of the node. None: the records end with the process.
    """

    def __init__(self, note: Callable[[str], None], store: LooseImages | None) -> None:
        self.checkpoint = RankRecord()
        self.in_process: dict[Version, RankRecord] = {}
        self.borrowed: list[tuple[int, bytes]] = []
        self.local_rank: int | None = None
        self.may_publish: Callable[[int], bool] = lambda step: True
        self._note, self._node_store = note, store
        self.sender: RecordSender | None = None
        self._label = StateCopy(0)  # of `checkpoint`
        self._has_warned = False

    @property
    def num_sections(self) -> int:
        """The number of sections that have ended after the checkpoint."""
        return self.checkpoint.num_sections

    @property
    def digests(self) -> tuple[StateDigest, ...]:
        """The digests in the record of the checkpoint."""
        return self.checkpoint.digests

    def free(self) -> None:
        """Forget all records of this process, because the job has finished."""
        self.checkpoint, self.in_process, self.borrowed = RankRecord(), {}, []

    # ------------------------------------------------------------ storing records

    def store(self, label: StateCopy, record: RankRecord) -> None:
        """Keep this rank's record for the checkpoint with this label, and make it the newest one.

        Each rank calls this before the vote on the checkpoint. So if any rank has confirmed the
        checkpoint, all records are stored. This waits neither for a rank nor for the next node.
        """
        self.checkpoint, self._label, version = record, label, label.version
        earlier = [item for item in self.in_process.items() if item[0] < version]
        self.in_process = dict([*earlier, (version, record)][-NUM_IN_PROCESS:])
        if (store := self._node_store) is None or not self.may_publish(label.step):
            return
        assert self.local_rank is not None
        data = encode(record)
        try:
            store.keep_record(label, record.rank, self.local_rank, data)
        except OSError as error:
            if not self._has_warned:
                self._has_warned = True
                self._note(
                    f"rank {record.rank}: the memory checkpoint of step {label.step} lacks its "
                    f"per-rank state, because the node cannot keep it: {error}"
                )
        if self.sender is not None:
            kept = {*self.in_process, *(image.label.version for image in store.records())}
            self.sender.send(label, record.rank, data, kept)

    def amend(self, step: int, next_step: bytes) -> None:
        """Store the record of this step again with another `next_step`, if it is the newest one."""
        if step == self._label.step:
            self.store(self._label, replace(self.checkpoint, next_step=next_step))

    def enter(self, version: Version, generation: int) -> None:
        """Begin a generation at a version: forget the later records, and send the other ones.

        The next node may be a new one. It must have the records before it can get the state,
        because the job could then continue without this node. So this waits until they have left.
        """
        self.in_process = {old: kept for old, kept in self.in_process.items() if old <= version}
        if (store := self._node_store) is None:
            return
        store.free_abandoned(version, generation)
        if self.sender is None:
            return
        own = [image for image in store.records() if image.local_rank == self.local_rank]
        # Another rank of the node may still be freeing an abandoned one.
        versions = {image.label.version for image in own if image.label.version <= version}
        for image in reversed(own):
            if image.label.version in versions and (data := store.read_record(image)):
                self.sender.send(image.label, image.rank, data, versions)
        self.sender.wait_sent()

    def end_sending(self) -> None:
        """Wait briefly for the unsent records, because this rank may move to another node."""
        if self.sender is not None:
            self.sender.wait_sent()
            self.sender.close()
        self.sender = None

    # ------------------------------------------------------------ finding records

    def borrow(self, records: Iterable[tuple[int, bytes]]) -> None:
        """Add to the `borrowed` records."""
        self.borrowed.extend(records)

    def find(self, version: Version) -> bytes | None:
        """Return the newest record of a version that was made in the place of this process."""
        return self._own(version.step).get(version.num_sections)

    def offer(self, step: int) -> list[bytes]:
        """Return all records of a step that this process and the store have, for any rank."""
        borrowed = [data for of_step, data in self.borrowed if of_step == step]
        return list(dict.fromkeys([*self._of_process(step), *self.stored(step), *borrowed]))

    def stored(self, step: int, local_rank: int | None = None) -> list[bytes]:
        """Return the records of a step in the store of the node; see `LooseImages.records_of`."""
        return [] if self._node_store is None else self._node_store.records_of(step, local_rank)

    def newest_records(self, in_memory: Iterable[int]) -> Iterator[tuple[int, dict[int, bytes]]]:
        """Yield each step that may become a checkpoint on disk, newest first, with the records of
        this place by their number of sections.

        Args:
            in_memory: the steps of the memory checkpoints.
        """
        for step in sorted({*(version.step for version in self.in_process), *in_memory})[::-1]:
            if self.may_publish(step):
                yield step, self._own(step)

    def _own(self, step: int) -> dict[int, bytes]:
        """Return the records of a step for the place of this process, by number of sections."""
        stored = [] if self.local_rank is None else self.stored(step, self.local_rank)
        # The store comes first, because the process may have had another place. Two ranks must not
        # continue with the same record.
        return by_sections([*stored, *self._of_process(step)])

    def _of_process(self, step: int) -> list[bytes]:
        return [encode(kept) for version, kept in self.in_process.items() if version.step == step]
