"""An injected fault of a machine stays with its node or slot, and does not follow the rank."""

import time
from collections.abc import Iterator

import pytest
import torch

from resilient.core.protocol.model import Member, Slot, Worker
from resilient.core.protocol.page import Page
from resilient.errors import Interrupted
from resilient.ext.inject.injector import Injector
from resilient.ext.machines.messages import LinkResult, NodeResult
from resilient_run.ext.inject.injected_faults import FaultLedger

PASSED = NodeResult((LinkResult("other"),))
RAISED = {"bad-mount": OSError, "bad-device": torch.AcceleratorError, "bad-link": Interrupted}


class Node:
    """An agent with one option `--inject`, and the injectors of its two slots.

    Attributes:
        ahead_s: by which the clock of the agent is ahead.
        waits_s: how long each rank with a bad link was ready to wait.
    """

    def __init__(self, spec: str, pages: list[Page]) -> None:
        self.faults, self._pages, self.ahead_s = FaultLedger([spec]), pages, 0.0
        self._error = RAISED[spec.partition(":")[0]]
        self._injectors = [Injector(page, self._wait_abort) for page in pages]
        self.waits_s: list[float] = []

    def _wait_abort(self, generation: int, timeout_s: float) -> bool:
        self.waits_s.append(timeout_s)
        return True

    def enter(self, generation: int, ranks: tuple[int, int]) -> None:
        members = [Member(rank, Slot("n", i), Worker("n", i)) for i, rank in enumerate(ranks)]
        specs = self.faults.of_members(generation, members, self._pages, self._now_s())
        for injector, its, rank in zip(self._injectors, specs, ranks, strict=True):
            injector.arm(its, rank=rank, generation=generation)

    def failing_slots(self, step: int) -> list[int]:
        found = []
        for local_rank, injector in enumerate(self._injectors):
            try:
                injector.reached("batch", step)
            except self._error:
                found.append(local_rank)
        self.faults.observe(self._pages)
        return found

    def test(self) -> NodeResult:
        return self.faults.spoil(PASSED, self._now_s())

    def _now_s(self) -> float:
        return time.monotonic() + self.ahead_s


@pytest.fixture
def pages() -> Iterator[list[Page]]:
    made = [Page.create(), Page.create()]
    yield made
    for page in made:
        page.close()


@pytest.mark.parametrize(
    ("kind", "slots", "of_link", "of_device"),
    [("bad-mount", [0, 1], False, False), ("bad-link", [0, 1], True, False),
     ("bad-device", [1], False, True)],
)  # fmt: skip
def test_it_stays_with_the_hardware_for_its_time(pages, kind, slots, of_link, of_device):
    node = Node(f"{kind}:rank=3,step=20,seconds=5000", pages)
    node.enter(0, (2, 3))
    assert node.failing_slots(19) == [] and node.test() == PASSED
    assert node.failing_slots(20) == [1]
    node.ahead_s = 1000
    for generation, ranks in enumerate([(3, 2), (0, 1)], 1):
        node.enter(generation, ranks)
        assert node.failing_slots(16) == slots
    assert (bool(node.test().links[0].problem), bool(node.test().problem)) == (of_link, of_device)
    assert [round(its, -3) for its in node.waits_s] == [5000, 4000, 4000, 4000, 4000] * of_link
    node.ahead_s = 5000
    node.enter(3, (2, 3))
    assert node.failing_slots(20) == [] and node.test() == PASSED
    assert node.faults.missed() == []


@pytest.mark.parametrize("kind", RAISED)
def test_the_node_that_takes_the_rank_over_is_sound(pages, kind):
    node = Node(f"{kind}:rank=3,step=20", pages)
    node.enter(0, (0, 1))
    assert node.failing_slots(20) == []
    node.enter(1, (2, 3))
    assert node.failing_slots(20) == [] and node.test() == PASSED


@pytest.mark.parametrize(
    ("generations", "leads", "is_named"),
    [
        pytest.param([(0, [2, 3], 4), (1, [3, 0], 4)], False, True, id="its own rank"),
        pytest.param([(0, [0, 1], 4)], True, False, id="the rank of another node"),
        pytest.param([(0, [], 4), (1, [2, 3], 4)], False, False, id="a standby node"),
        pytest.param([(1, [2, 3], 4)], True, False, id="a late node"),
        pytest.param([(0, [2, 3], 4), (1, [0, 1], 4)], False, False, id="a rank that has left"),
        pytest.param([(0, [0, 1], 4), (1, [0, 1], 2)], True, False, id="a job that has shrunk"),
        pytest.param([(0, [0, 1], 2)], True, True, id="a rank that never was"),
        pytest.param([(0, [0, 1], 2)], False, False, id="only the leader names it"),
    ],
)
def test_a_node_names_only_a_fault_that_cannot_have_happened_elsewhere(
    generations, leads, is_named
):
    faults = FaultLedger(["kill:rank=3,step=20"])
    for generation, ranks, world_size in generations:
        faults.note_ranks(generation, ranks, world_size)
    assert bool(faults.missed(has_peers=True, leads=leads)) == is_named


def test_a_loop_without_a_loader_makes_no_step_on_the_machine(pages):
    injector = Injector(pages[0])
    injector.arm(("raise:step=20", "bad-mount:step=20"), rank=0, generation=1)
    injector.reached_loop(19)
    with pytest.raises(OSError, match="Stale"):
        injector.reached_loop(20)
