"""Keeps the heartbeat pages of workers that have ended.

The heartbeat page of a worker has the rank-local state of its rank. The next
worker of this rank needs this state, so it gets the old page. If a worker has died before it has
restored its state, its page is empty, and the page before it is needed. So there is a short list of
pages for each rank, with the newest page at the end. If the rank moves to another node or to a
worker that has had another rank, a worker of this node passes the rank-local state on.
"""

from collections.abc import Iterator

from resilient.core.protocol.model import Worker
from resilient.core.protocol.page import Page
from resilient_run.core.decisions.cluster.parts import NodePlan

NUM_KEPT = 3
"""The number of pages that are kept for each rank."""


class RankPages:
    """The pages of all ranks that this node has had."""

    def __init__(self) -> None:
        self._by_rank: dict[int, list[tuple[Worker, Page]]] = {}
        self._of_dead: dict[Worker, Page] = {}  # the pages that are still open
        self._ranks: dict[Worker, int | None] = {}  # in the newest plan
        self._restored: set[Worker] = set()

    def enter(self, plan: NodePlan, pages: dict[Worker, Page]) -> None:
        """Note which worker has which rank from now on."""
        self._ranks = {worker: plan.rank_of(worker) for worker in pages}
        for worker, page in pages.items():
            if (rank := plan.rank_of(worker)) is not None:
                held = self._by_rank.setdefault(rank, [])
                if not (held and held[-1][0] == worker):
                    held.append((worker, page))
        self._prune()

    def predecessor(self, plan: NodePlan, rank: int, worker: Worker) -> Page | None:
        """Return the page with the state of this rank at the resume point of the plan.

        If no page has this step, the newest one that knows the memory of the rank serves.

        None: there is no such page, or the worker has restored its own state before. A worker that
        has had the rank before but has not restored its state still needs the page.
        """
        if worker in self._restored:
            return None
        pages = [page for former, page in self._by_rank.get(rank, [])[::-1] if former != worker]
        with_step = (page for page in pages if page.kept(plan.resume_point.step) is not None)
        return next(with_step, None) or next((page for page in pages if page.needed_bytes), None)

    def outside(self, plan: NodePlan) -> list[Page]:
        """Return the pages with rank-local state of the resume point whose workers have no rank."""
        pages = {worker: page for held in self._by_rank.values() for worker, page in held}
        return [
            page
            for worker, page in pages.items()
            if plan.rank_of(worker) is None and page.kept(plan.resume_point.step) is not None
        ]

    def of_step(self, step: int) -> Iterator[Page]:
        """Yield for each rank of this node a page that has its rank-local state at this step."""
        for rank, held in self._by_rank.items():
            worker = held[-1][0]
            if worker not in self._restored or self._ranks.get(worker) == rank:
                page = next((p for _, p in reversed(held) if p.kept(step) is not None), None)
                if page is not None:
                    yield page

    def restored(self, worker: Worker) -> None:
        """Note that this worker has restored its state, so it needs no older page any more."""
        self._restored.add(worker)

    def on_exit(self, worker: Worker, page: Page) -> None:
        """Note that a worker has ended. Its page is closed when no other worker can need it any
        more."""
        self._of_dead[worker] = page
        self._restored.discard(worker)
        self._prune()

    def close(self) -> None:
        while self._of_dead:
            self._of_dead.popitem()[1].close()

    def _prune(self) -> None:
        for held in self._by_rank.values():
            del held[:-NUM_KEPT]
        needed = {worker for held in self._by_rank.values() for worker, _ in held}
        for worker in self._of_dead.keys() - needed:
            self._of_dead.pop(worker).close()
