"""Keeps the records of a rank, so that they outlive its process, and finds them after a fault.

At each commit, the rank writes a `RankRecord` to the page that its agent holds, and sends it to the
next node. The record for a memory checkpoint goes to the memory of the node.
**A record belongs to the rank, and not to a process or a node.** After a fault, each rank gets the
newest record for its place, wherever it is.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING

from resilient.core.protocol.model import StateCopy
from resilient.core.protocol.node_memory.loose import RECEIVED, LooseImages
from resilient.core.protocol.page import Page
from resilient.core.state.encoding import encode
from resilient.core.state.small_state.record import (
    RankRecord,
    StateDigest,
    by_sections,
    outline_of,
    record_of,
)

if TYPE_CHECKING:
    from resilient.core.protocol.peer_page import RecordSender


class RecordLog:
    """The records of the last steps, for the life of the process.

    Attributes:
        committed: the record of the last commit, or of the restore.
        borrowed: records of any ranks that the agent or a donor has given to this process, each
            after its step. They are kept until a restore is complete.
        local_rank: says which records in the memory of the node are this rank's own. None: the
            process has not protected anything yet, so none of them are.
        open_steps: the last steps after whose commit the body of the loop has gone on.
        may_publish: returns whether the record of a step may leave the process.

    Args:
        page: keeps the records if this process dies. None: nothing keeps them.
        note: is called with each line that the user should read.
        store: keeps the records for the memory checkpoints. None: there are no such checkpoints.
    """

    def __init__(
        self, page: Page | None, note: Callable[[str], None], store: LooseImages | None
    ) -> None:
        self.committed = RankRecord()
        self._sender: RecordSender | None = None
        self.borrowed: list[tuple[int, bytes]] = []
        self.rank = 0
        self.local_rank: int | None = None
        self.open_steps: set[int] = set()
        self.may_publish: Callable[[int], bool] = lambda step: True
        self._page, self._note, self._node_store = page, note, store
        self._records: dict[int, RankRecord] = {}  # by step
        self._has_named_store = False

    def send_to(self, sender: RecordSender) -> None:
        """Send the records to the next node, until `end_sending`."""
        self._sender = sender

    def end_sending(self) -> None:
        if self._sender is not None:
            self._sender.wait_sent()
            self._sender.close()
        self._sender = None

    def free(self) -> None:
        """Forget all records, because the job has finished."""
        self.committed = RankRecord()
        self._records, self.borrowed = {}, []
        if self._page is not None:
            self._page.free_records()

    def borrow(self, records: Iterable[tuple[int, bytes]]) -> None:
        """Add to the `borrowed` records."""
        self.borrowed.extend(records)

    def keep(self, step: int, record: RankRecord) -> None:
        """Take a record as the newest one of a step."""
        self._records[step] = self.committed = record
        self._publish(step, record)
        self._records = {k: kept for k, kept in self._records.items() if step - 1 <= k <= step}

    def prepare(self, step: int, data: bytes) -> None:
        """Write a record of a section to the page, because other ranks may end the section now."""
        self._publish(step, record_of(data))

    def accept(self, step: int, data: bytes) -> None:
        """Take this confirmed record as that of a step."""
        self.keep(step, record_of(data))

    def _publish(self, step: int, record: RankRecord) -> None:
        page = self._page
        if page is not None and record.value_bytes <= page.area_bytes and self.may_publish(step):
            area = page.keep(step, data := encode(record))
            if area is not None and self._sender is not None:
                self._sender.send(area, step, data)

    def note_open(self, step: int) -> None:
        """Note that the body of the loop goes on after the commit of a step. The record of a lost
        rank then does not show that this rank has finished the step."""
        self.open_steps = {step} | (self.open_steps & {step - 1})

    @property
    def by_step(self) -> dict[int, bytes]:
        """The newest record that counts for each of the last steps."""
        return {step: data for step in self._steps() if (data := self.own_record(step))}

    def _steps(self) -> list[int]:
        return sorted(self._records)

    def own_record(self, step: int) -> bytes:
        """Return one record of `by_step`, or b""."""
        record = self._records.get(step)
        return encode(record) if record else b""

    @property
    def num_sections(self) -> int:
        """The number of sections that have ended after the committed step."""
        return self.committed.num_sections

    @property
    def digests(self) -> tuple[StateDigest, ...]:
        """The digests in the record of the committed step."""
        return self.committed.digests

    # ------------------------------------------------------------ keeping and finding records

    def store(self, label: StateCopy) -> None:
        """Keep this rank's record for the checkpoint with this label, here and on the next node."""
        store, step = self._node_store, label.step
        if store is None or not self.may_publish(step) or not (data := self.own_record(step)):
            return
        assert self.local_rank is not None
        try:
            store.keep_record(label, self.rank, self.local_rank, data)
        except OSError as error:
            if not self._has_named_store:
                self._has_named_store = True
                self._note(
                    f"rank {self.rank}: the memory checkpoint of step {step} lacks its per-rank "
                    f"state, because the node cannot keep it: {error}"
                )
        if (sender := self._sender) is not None:
            sender.send_stored(label, data, {image.turn for image in store.records()})

    def begin_sending(self, step: int, predecessor: Page | None) -> None:
        """Send this rank's records of the resume point and of the memory checkpoints, and wait
        until they have left.

        The next node may be a new one. It must have them before it can get the state, because the
        job could then continue from this step without this node.
        """
        if self._page is None or (sender := self._sender) is None:
            return
        for num_sections, data in sorted(self._by_sections(step, predecessor).items())[-2:]:
            if outline_of(data).rank == self.rank:
                sender.send(-1 - num_sections, step, data)  # no area has this number
        if (store := self._node_store) is not None:
            images = store.records()[::-1]
            for image in images:
                is_own = image.rank == self.rank and image.local_rank != RECEIVED
                if is_own and (stored := store.read_record(image)):
                    sender.send_stored(image.label, stored, {image.turn for image in images})
        sender.wait_sent()

    def find(self, step: int, predecessor: Page | None, num_sections: int = -1) -> bytes | None:
        """Return this rank's newest record of a step, from this process, from its predecessor, or
        from the store.

        Args:
            num_sections: ignore records with more sections, because these have not ended.
        """
        found = self._by_sections(step, predecessor)
        fitting = [number for number in found if num_sections < 0 or number <= num_sections]
        return found[max(fitting)] if fitting else None

    def _by_sections(self, step: int, predecessor: Page | None = None) -> dict[int, bytes]:
        """Return the newest record of a step for each number of sections."""
        stored = [] if self.local_rank is None else self.stored(step, self.local_rank)
        inherited = _kept_on(predecessor, step)
        if stored:
            # If the ranks have new numbers, the predecessor had another local rank. Its record
            # then belongs to the process there, and two ranks must not continue with the same one.
            rank = outline_of(stored[0]).rank
            inherited = [data for data in inherited if outline_of(data).rank == rank]
        return by_sections([*self._of_this_process(step), *inherited, *stored])

    def _of_this_process(self, step: int) -> list[bytes]:
        own = [data] if (data := self.own_record(step)) else []
        return [*own, *_kept_on(self._page, step)]

    def stored(self, step: int, local_rank: int | None = None) -> list[bytes]:
        """Return the records of a step in the store of the node; see `LooseImages.records_of`."""
        return [] if self._node_store is None else self._node_store.records_of(step, local_rank)

    def offer(self, step: int, predecessor: Page | None = None) -> list[bytes]:
        """Return all records of a step that this process and the store have, for any rank. Those of
        one page are ordered from the newest to the oldest."""
        on_pages = *self._of_this_process(step), *_kept_on(predecessor, step)
        borrowed = [data for of_step, data in self.borrowed if of_step == step]
        return list(dict.fromkeys([*on_pages, *borrowed, *self.stored(step)]))

    def newest_records(self, in_memory: Iterable[int]) -> Iterator[tuple[int, dict[int, bytes]]]:
        """Yield each step that may become a checkpoint, newest first, with the records of this
        process by their number of sections.

        Args:
            in_memory: the steps of the memory checkpoints.
        """
        for step in sorted({*self._steps(), *in_memory}, reverse=True):
            if self.may_publish(step):  # no rank has ended fewer sections than the last two here
                yield step, dict(sorted(self._by_sections(step).items())[-2:])


def _kept_on(page: Page | None, step: int) -> list[bytes]:
    return [] if page is None else list(page.all_kept(step))
