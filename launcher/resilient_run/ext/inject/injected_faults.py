"""Remembers which faults of `--inject` have happened on this node, and tells each rank the rest.

A worker causes its faults itself, and marks them in its heartbeat page. A fault of a process is
over when it has happened often enough. A fault of a machine begins in the same way, but then stays
with this node: each later rank here gets it, and so does the node test.

All nodes may have the same options, and a standby node must not break when it takes the rank over.
So the rank of such a fault only chooses the slot, once, in the first generation.
"""

import math
from collections import Counter
from collections.abc import Collection, Iterable, Sequence

from msgspec.structs import replace

from resilient.core.protocol.model import Member
from resilient.core.protocol.page import Page
from resilient.ext.inject import injections
from resilient.ext.inject.fired import fired_on
from resilient.ext.machines.messages import NodeResult


def _bits(word: int) -> list[int]:
    return [index for index in range(word.bit_length()) if word >> index & 1]


class FaultLedger:
    """The options `--inject` of one agent. All times are those of the monotonic clock.

    Attributes:
        training: the number of the training that runs.
    """

    def __init__(self, specs: Sequence[str]) -> None:
        self.training = 1
        self._specs = specs
        self._faults = [injections.parse(spec) for spec in specs]
        # The keys are indexes of the options.
        self._num_by_ended: Counter[int] = Counter()  # the ended workers that have had the fault
        self._local_ranks: dict[int, set[int]] = {}  # where a fault of the machine begins
        self._began_s: dict[int, float] = {}
        self._kept_ranks: set[int] | None = None  # those that this node has had all the time
        self._max_world_size = math.inf  # unknown to a node that has not seen the job start

    def note_ranks(self, generation: int, ranks: Collection[int], world_size: int) -> None:
        """Note the ranks that this node has in a generation."""
        if self._kept_ranks is None:
            self._kept_ranks = set(ranks) if generation == 0 else set()
            self._max_world_size = world_size if generation == 0 else math.inf
        self._kept_ranks.intersection_update(ranks)
        self._max_world_size = max(self._max_world_size, world_size)

    def observe(self, pages: Iterable[Page]) -> None:
        """Note when faults have begun."""
        for page in pages:
            reading = page.read()
            for index in _bits(fired_on(page)):
                self._began_s.setdefault(index, reading.fault_ns / 1e9)

    def on_exit(self, page: Page) -> None:
        """Note the faults of a worker that has ended."""
        self.observe([page])
        self._num_by_ended.update(_bits(fired_on(page)))

    def of_members(
        self, generation: int, members: Sequence[Member], living: Sequence[Page], now_s: float
    ) -> list[tuple[str, ...]]:
        """Return for each member the faults that it must cause, and "" in place of the others.

        An option may ask for the same fault several times. A living worker counts its own faults.
        Here, each worker counts once.
        """
        self.observe(living)
        num_done = Counter(self._num_by_ended)
        for page in living:
            num_done.update(_bits(fired_on(page)))
        for index, fault in enumerate(self._faults):
            is_now = (generation, self.training) == (fault.generation or 0, fault.training or 1)
            if fault.kind in injections.OF_MACHINES and is_now:
                chosen = (member for member in members if fault.rank in (None, member.rank))
                self._local_ranks[index] = {member.slot.local_rank for member in chosen}

        def text(index: int, member: Member) -> str:
            fault = self._faults[index]
            if fault.kind in injections.OF_MACHINES:
                return self._of_machine(index, member.slot.local_rank, now_s)
            is_due = num_done[index] < fault.times and fault.training in (None, self.training)
            return self._specs[index] if is_due else ""

        return [
            tuple(text(index, member) for index in range(len(self._specs))) for member in members
        ]

    def _of_machine(self, index: int, local_rank: int, now_s: float) -> str:
        """Return the text of a fault of the machine for a slot, or ""."""
        fault, has_begun = self._faults[index], index in self._began_s
        is_everywhere = has_begun and fault.kind not in injections.OF_DEVICES
        left_s = self._left_s(index, now_s)
        if left_s <= 0 or not (is_everywhere or local_rank in self._local_ranks.get(index, ())):
            return ""
        # Once it has begun, it also hits the steps that the job repeats.
        step = 0 if has_begun else fault.step or 0
        return f"{fault.kind}:step={step}" + (f",seconds={left_s}" if left_s < math.inf else "")

    def _left_s(self, index: int, now_s: float) -> float:
        seconds = self._faults[index].seconds
        return math.inf if seconds is None else seconds - (now_s - self._began_s.get(index, now_s))

    def spoil(self, result: NodeResult, now_s: float) -> NodeResult:
        """Return the result of a node test as it would be if the faults were real."""
        for index in self._began_s:
            kind = self._faults[index].kind if self._left_s(index, now_s) > 0 else ""
            if kind == "bad-link":
                problem = "the link is down (injected fault)"
                links = tuple(replace(link, problem=problem) for link in result.links)
                result = replace(result, links=links)
            elif kind == "bad-device":
                where = f"local rank {min(self._local_ranks[index])}"
                result = replace(result, problem=f"{where}: its device fails (injected fault)")
        return result

    def missed(self, *, has_peers: bool = False, leads: bool = False) -> list[str]:
        """Return the faults that have not happened. Call this after all workers have ended.

        Args:
            has_peers: the job may have other nodes. A rank that has moved may have had its fault
                on one of them, so this node speaks only for the ranks that it has always had.
            leads: this node also speaks for the ranks that the job has never had.
        """

        def is_known(rank: int | None) -> bool:
            kept = self._kept_ranks or set()
            if rank is None:
                return bool(kept)
            return rank in kept or (leads and rank >= self._max_world_size)

        return [
            spec
            for index, (spec, fault) in enumerate(zip(self._specs, self._faults, strict=True))
            if index not in self._began_s and (not has_peers or is_known(fault.rank))
        ]
