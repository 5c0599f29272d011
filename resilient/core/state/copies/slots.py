"""Reserves and maps the slots to which a rank copies its shards.

A slot gets memory only if the budget of its node allows it, and loses it when the budget shrinks.
Large slots take seconds to reserve and to free, so a thread does this while the training goes on.
"""

import errno
import mmap
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence

import torch
from torch import Tensor

from resilient.core.host_memory import address_limit_and_peak
from resilient.core.protocol.node_memory.budget import COSTS, Room, Use
from resilient.core.protocol.node_memory.images import (
    MAX_SHARDS,
    SLOTS_PER_SHARD,
    NodeMemory,
    is_received,
)
from resilient.core.state.copies import pinning
from resilient.core.state.copies.copier import Copier
from resilient.core.state.copies.part_files import Piece, view_of
from resilient.core.state.copies.roles import (
    CopyRole,
    CopyTask,
)
from resilient.core.state.copies.schedule import (
    IMPOSSIBLE,
    NOT_READY,
    READY,
)
from resilient.core.state.threads import start_thread

_SMALL_BYTES = 64 << 20
_SPARE_BYTES = 1 << 20  # for metadata that grows


class CopySlots:
    """The slots of one process. The caller holds the lock of `MemoryCheckpoints`.

    Attributes:
        status: whether the rank could write a checkpoint now.

    Args:
        is_durable: the job writes checkpoints to disk while it trains.
    """

    def __init__(
        self, memory: NodeMemory, copier: Copier, note: Callable[[str], None], *, is_durable: bool
    ) -> None:
        self._memory, self._copier, self._note, self._is_durable = memory, copier, note, is_durable
        self.status = NOT_READY
        self._role = CopyRole()
        self._mapped: dict[int, MappedSlot] = {}  # once their memory is reserved
        # The key of the next four dicts is the number of a shard.
        self._sizes: dict[int, int] = {}  # the bytes that a slot needs
        self._refused_sizes: dict[int, int] = {}  # of the last checkpoint that was too large
        self._wished_sizes: dict[int, int] = {}  # that the ledger has from this generation
        self._extra_sizes: dict[int, int] = {}  # for which the extra slots were reserved
        self._has_failed = False  # the kernel has refused a slot
        self._has_warned = False  # the user knows that the training waits for the disk
        self._reserving: threading.Thread | None = None

    def enter(self, role: CopyRole) -> None:
        """Begin a generation."""
        self.wait_reserved()
        self._unmap(list(self._mapped) if role.slots != self._role.slots else self.stale())
        self._role, self.status = role, NOT_READY
        self._sizes, self._wished_sizes, self._refused_sizes = dict.fromkeys(role.tasks, 0), {}, {}
        self._extra_sizes = {}

    def __getitem__(self, slot: int) -> MappedSlot:
        return self._mapped[slot]

    def map_for_share(self, slot: int, num_bytes: int) -> MappedSlot:
        """Return a slot that another replica has reserved. Raise OSError if it is too small."""
        if not self._fitting([slot], num_bytes):
            self._unmap([slot])
            num_clears = self._memory.num_clears(slot)
            if (taken_bytes := self._memory.ledger.taken_bytes(slot)) < num_bytes:
                raise OSError("the buffer is too small")
            self._mapped[slot] = MappedSlot(self._memory.map(slot, taken_bytes), num_clears)
        return self._mapped[slot]

    def stale(self) -> list[int]:
        """Return the mapped slots that another process has freed."""
        num_clears = self._memory.num_clears
        mapped = list(self._mapped.items())
        return [slot for slot, one in mapped if one.num_clears != num_clears(slot)]

    @property
    def can_write(self) -> bool:
        """Whether this rank has two slots for each of its tasks."""
        pairs = [self._fitting(task.own, 0) for task in self._role.tasks.values()]
        return self.status == READY and all(len(pair) == 2 for pair in pairs)

    def set_sizes(self, sizes: Mapping[int, int]) -> None:
        """Note the bytes of each shard of this rank, and ask the ledger for them."""
        refused = self._refused_sizes
        self._sizes = {s: max(sizes[s] + _SPARE_BYTES, refused.get(s, 0)) for s in self._role.tasks}
        self._wish()

    def prepare_again(self) -> None:
        """Call `prepare`, unless this is the first reservation, which waits for all wishes."""
        if self._mapped or self.status == IMPOSSIBLE:
            self.prepare()

    def usable(self, shard: int) -> set[int]:
        """Return the slots for the memory checkpoints of a shard that are not submitted."""
        fitting = self._fitting(self._role.tasks[shard].pool, self._sizes[shard])
        return fitting - self._memory.submitted().keys()

    def find(self, shard: int, num_bytes: int, *, is_durable: bool) -> set[int]:
        """Return the slots that could take a copy. If there is none, the next ones are larger."""
        task = self._role.tasks[shard]
        slots = task.slots_for(is_durable=is_durable)
        if is_durable:  # `prepare` follows, and would drop the copy in a smaller slot
            num_bytes = max(num_bytes, self._sizes[shard])
        if is_durable and not self._fitting(slots, num_bytes):
            self._reserve_durable(task, num_bytes)
        if not (found := self._fitting(slots, num_bytes)):
            self._refused_sizes[shard] = num_bytes
        return found

    def _wish(self) -> None:
        """Tell the ledger what the shards need. All ranks do so before any of them takes memory.

        The shards of the previous node count with the same size, until the first of them arrives.
        """
        role, ledger = self._role, self._memory.ledger
        if role.num_pairs > MAX_SHARDS:
            return
        for shard, task in role.tasks.items():
            if self._sizes[shard] <= self._wished_sizes.get(shard, 0):
                continue
            num_bytes = self._wished_sizes[shard] = self._sizes[shard] + _SPARE_BYTES
            ledger.forget_except(role.used)
            mine = (
                one for one in role.used if one // SLOTS_PER_SHARD % role.num_pairs == task.pair
            )
            ledger.wish(Use.RECEIVED, filter(is_received, mine), num_bytes)
            ledger.wish(Use.OWN, task.own, num_bytes)
            if self._is_durable:
                ledger.wish(Use.DURABLE, task.durable[:1], num_bytes)

    def prepare(self) -> None:
        """Begin to enlarge the slots if they are too small, and update the status."""
        if not self._role.tasks:
            self.status = READY
            return
        if self.is_reserving():
            return
        tasks = ((task, self._sizes[shard]) for shard, task in self._role.tasks.items())
        small = {task: size for task, size in tasks if len(self._fitting(task.own, size)) < 2}
        if self._has_failed:
            self.status = IMPOSSIBLE
        elif not small:
            self.status = READY
        elif Use.OWN in self._memory.ledger.refused():  # the agent tells the user
            self.status = IMPOSSIBLE
        elif not self._memory.ledger.has_trained and any(
            self._lacks_addresses(task.own, size) for task, size in small.items()
        ):
            self.status = IMPOSSIBLE  # for now
        else:
            self.status = NOT_READY
            self._run(self._reserve_pairs, small)

    def prepare_extra(self) -> None:
        """Begin to reserve the extra slots, if the budget allows this."""
        role, ledger = self._role, self._memory.ledger
        tasks = ((task, self._sizes[shard], shard) for shard, task in role.tasks.items())
        sizes = {
            task.extra[: 1 + role.is_sharded]: num_bytes
            for task, num_bytes, shard in tasks
            if num_bytes > self._extra_sizes.get(shard, 0)
        }
        if not sizes or self.status != READY or self.is_reserving():
            return
        for slots, num_bytes in sizes.items():
            ledger.wish(Use.EXTRA, slots, num_bytes + _SPARE_BYTES)
        if Use.EXTRA not in ledger.refused():
            self._extra_sizes = {shard: size + _SPARE_BYTES for shard, size in self._sizes.items()}
            self._run(self._reserve_extra, sizes)

    def _reserve_extra(self, sizes: Mapping[range, int]) -> None:
        for slots, num_bytes in sizes.items():
            self._reserve(slots, num_bytes)  # without them, the checkpoints only come less often

    def _run(self, work: Callable[..., None], *args: object) -> None:
        """Reserve or free slots. This takes about 1 s for each GiB, so large ones get a thread."""
        if sum(self._sizes.values()) < _SMALL_BYTES:
            work(*args)
        else:  # a daemon thread that is still in torch when Python exits would abort the process
            self._reserving = start_thread("resilient-slots", work, *args, daemon=False)

    def _lacks_addresses(self, slots: range, num_bytes: int) -> bool:
        """Return whether `ulimit -v` leaves no room to map these slots, and one for a restore."""
        if (found := address_limit_and_peak()) is None:
            return False
        limit_bytes, peak_bytes = found
        peak_bytes -= sum(self._mapped[slot].flat.numel() for slot in self._mapped.keys() & slots)
        room = Room(limit_bytes, limit_bytes - peak_bytes, self._memory.ledger.has_trained)
        return (len(slots) + 1) * num_bytes > room.budget_bytes

    def is_reserving(self) -> bool:
        return self._reserving is not None and self._reserving.is_alive()

    def _fitting(self, slots: Sequence[int], num_bytes: int) -> set[int]:
        """Return those of these slots that are mapped and large enough, and not freed."""
        found = (self._mapped.keys() & slots).difference(self.stale())
        return {slot for slot in found if self._mapped[slot].flat.numel() >= num_bytes}

    def _reserve_pairs(self, sizes: Mapping[CopyTask, int]) -> None:
        role, problem = self._role, ""
        for task, num_bytes in sizes.items():
            if problem := self._reserve(task.own, num_bytes):
                break
            wants_durable = role.is_sharded and self._is_durable and task.durable
            if wants_durable and Use.DURABLE not in self._memory.ledger.refused():
                # If this fails, `_reserve_durable` tries again, and tells the user.
                self._reserve(task.durable, num_bytes)
        self._has_failed, self.status = bool(problem), IMPOSSIBLE if problem else READY
        if problem:
            self._note(f"memory checkpoints are off, because {problem}. {COSTS[Use.OWN]}")

    def _reserve_durable(self, task: CopyTask, num_bytes: int) -> None:
        """Reserve one slot now, because a checkpoint on disk cannot wait for `prepare`."""
        first, ledger = task.durable[:1], self._memory.ledger
        if self._role.num_pairs <= MAX_SHARDS:
            ledger.wish(Use.DURABLE, first, num_bytes + _SPARE_BYTES)
        if Use.DURABLE in ledger.refused():
            return
        if self.status == READY and not self._role.is_sharded:
            self.status = NOT_READY
        if (problem := self._reserve(first, num_bytes)) and not self._has_warned:
            self._has_warned = True
            self._note(f"the training waits while checkpoints are written, because {problem}")

    def _reserve(self, slots: range, num_bytes: int) -> str:
        """Reserve and map slots that the budget allows. Return the reason for a failure, or ""."""
        if self._role.num_pairs > MAX_SHARDS:
            return f"this node has more than {MAX_SHARDS} shards"
        if self._lacks_addresses(slots, num_bytes):
            return f"`ulimit -v` leaves no room for copies of {num_bytes >> 20} MiB"
        # A slot that is large enough may already have the copy of this step for the disk.
        small = sorted(set(slots) - self._fitting(slots, num_bytes))
        num_bytes += _SPARE_BYTES
        try:
            self._unmap(small)
            for slot in small:
                data = self._memory.reserve(slot, num_bytes)
                mapped = MappedSlot(data, self._memory.num_clears(slot))
                mapped.prepare()
                self._mapped[slot] = mapped
        except (OSError, MemoryError, RuntimeError) as error:
            if isinstance(error, OSError) and error.errno == errno.EFBIG:
                return f"a copy has {num_bytes >> 20} MiB, which is more than `ulimit -f` allows"
            return f"this node has no memory for a copy: {str(error) or type(error).__name__}"
        return ""

    def give_up_surplus(self) -> None:
        """Free the slots for which the node has no room any more."""
        memory, role = self._memory, self._role
        self._unmap(self.stale())  # the kernel cannot free pages that a GPU has pinned
        surplus = memory.ledger.surplus()
        if own := surplus & role.own.union(*(task.durable for task in role.tasks.values())):
            self._give_up(own)
            if any(own.intersection(task.own) for task in role.tasks.values()):
                self.status = IMPOSSIBLE
        if role.leads and surplus:
            for slot in filter(is_received, surplus):
                memory.erase(slot)  # the writer process frees it
            memory.free(surplus - role.used)  # those of another mesh
            memory.ledger.forget_except(role.used)

    def _give_up(self, slots: set[int]) -> None:
        """Free these slots."""

        def free() -> None:
            while mapped:
                mapped.pop().close()
            self._memory.free(slots)

        self._copier.discard(slots)
        for slot in slots - self._memory.submitted().keys():
            self._memory.erase(slot)
        mapped = [self._mapped.pop(slot) for slot in self._mapped.keys() & slots]
        self._run(free)

    def wait_reserved(self) -> None:
        if thread := self._reserving:
            thread.join()

    def _unmap(self, slots: Iterable[int]) -> None:
        """Unmap the slots in this process. Their content stays in the memory of the node."""
        for slot in self._mapped.keys() & slots:
            self._copier.discard([slot])
            self._mapped.pop(slot).close()

    def unmap(self) -> None:
        self.wait_reserved()
        self._unmap(list(self._mapped))


class MappedSlot:
    """A slot to which this process can write, and also its GPU if it uses one.

    Attributes:
        num_clears: the value of `NodeMemory.num_clears` for which the mapping is valid.
    """

    def __init__(self, data: mmap.mmap, num_clears: int) -> None:
        self.data, self.num_clears = data, num_clears
        self.flat = torch.frombuffer(data, dtype=torch.uint8)
        self._pinned = pinning.PinnedMemory(self.flat.data_ptr(), self.flat.numel())
        self._is_prepared = False
        self._forms: list[tuple[int, torch.dtype, torch.Size]] = []
        self._places: list[tuple[Tensor, int, pinning.Index]] = []  # and the tensor, and its part

    def prepare(self) -> None:
        """Do for the whole slot what would delay the first copy. Raise OSError if this fails."""
        if not torch.cuda.is_initialized():
            self.flat[::4096].max()  # this fills the page table
            return
        try:
            self._pinned.pin(0, self.flat.numel())
            self._is_prepared = True
        except OSError:
            self.close()
            raise

    def pairs(self, pieces: Iterable[tuple[int, Piece]]) -> list[tuple[Tensor, Tensor]]:
        """Return (place, source) for the tensors among these pieces of an image.

        A tensor has several places if it lies on a border of the pinned memory. The places are
        cached, because creating them delays the training.

        Raises:
            OSError: the memory cannot be pinned. Without `prepare`, only the needed part is.
        """
        tensors = [(start, piece) for start, piece in pieces if not isinstance(piece, bytes)]
        forms = [(start, tensor.dtype, tensor.shape) for start, tensor in tensors]
        if forms != self._forms:
            for start, tensor in () if self._is_prepared else tensors:
                if tensor.is_cuda:
                    self._pinned.pin(start, start + tensor.nbytes)
            self._forms, self._places = forms, []
            for number, (start, dtype, shape) in enumerate(forms):
                view = view_of(self.data, start, dtype, shape)
                for index in pinning.within_pieces(start, shape, dtype.itemsize):
                    self._places.append((view[index] if index else view, number, index))
        return [
            (place, tensors[number][1][index] if index else tensors[number][1])
            for place, number, index in self._places
        ]

    def close(self) -> None:
        """Unregister the pinned memory, because the next mapping may get the same addresses."""
        self._pinned.unpin()
