"""What the leader knows about the machines for one generation, one recovery or one decision."""

from collections.abc import Mapping

from msgspec import Struct

from resilient.core.protocol.model import Worker
from resilient.ext.machines.messages import NodeResult, Remedy
from resilient_run.core.decisions.state import GenerationPart, RecoveryPart, TermPart


class NodeTest(Struct, frozen=True):
    """A node test that has begun.

    Attributes:
        number: see `RunNodeTest`.
        nodes: all that take part.
        began_s: when it was ordered.
        is_of_standby: the job trains meanwhile, so the links are tested without the devices.
        results: the answers so far, by node; None when the conclusions are drawn.
    """

    number: int
    nodes: frozenset[str]
    began_s: float
    is_of_standby: bool
    results: Mapping[str, NodeResult] | None = {}


class TestedNodes(GenerationPart, frozen=True):
    """The node tests since the last plan.

    Attributes:
        test: the newest one.
        tested: for the nodes without a rank that were tested, whether they have passed. A test
            may also show nothing about a node.
    """

    test: NodeTest | None = None
    tested: Mapping[str, bool] = {}

    @property
    def fitness(self) -> Mapping[str, bool]:
        return self.tested


class LinkSearch(Struct, frozen=True):
    """The search for a slow link; see slow_links.py.

    Attributes:
        evidence: how slow the job was, for people.
        nodes: those that were slow in each of the `num_tests` tests so far.
    """

    evidence: str
    num_tests: int = 0
    nodes: frozenset[str] = frozenset()


class Inquiry(RecoveryPart, frozen=True):
    """What the job tries on its machines before the next plan.

    Attributes:
        needs_test: all nodes must be tested.
        tests_until_s: after this time, a failed test of all nodes is not repeated. None: there has
            been no such test.
        remedy: for the slow rank because of which the generation ends.
        link_search: the one for which the generation ends.
        doubted: the nodes that the last test of all nodes has found bad, but with a doubt.
        renewed: the workers that get new processes, because a symptom has come twice.
    """

    needs_test: bool = False
    tests_until_s: float | None = None
    remedy: Remedy | None = None
    link_search: LinkSearch | None = None
    doubted: frozenset[str] = frozenset()
    renewed: tuple[Worker, ...] = ()


class Forgiven(TermPart, frozen=True):
    """nodes: those whose faults this decision has forgotten. The end of the decision resets it."""

    nodes: frozenset[str] = frozenset()
