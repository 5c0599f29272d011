"""The store of the rendezvous on the simulated timeline, with the rules of the real `JobStore`.

A real store may consist of several machines, but its clients see only one. So this one is a single
object. Requests and answers can only get lost on their way (link.py). While the store is down, it
answers no request, and no lease ends.
"""

from collections.abc import Callable

from resilient.errors import RendezvousError
from resilient_run.core.decisions.cluster.job_store import Candidacy, JobStore, Lease
from resilient_run.core.decisions.cluster.log import Change
from resilient_run.core.decisions.cluster.parts import Parts


class SimulatedStore(JobStore):
    """The store of one job, with a log of all its changes.

    Args:
        on_change: is called after each change was appended to `log`.
    """

    def __init__(self, ttl_s: float, on_change: Callable[[Change], None]) -> None:
        super().__init__(ttl_s)
        self.log: list[Change] = []
        self._last_campaigns: dict[Lease, Candidacy] = {}
        self.follow(self.log.append)
        self.follow(on_change)
        self.log_of_parts: list[Parts] = []
        self.follow_parts(self.log_of_parts.append)

    def rearm(self, now_s: float) -> None:
        """Give every lease its full time again, after the store was down."""
        for known in self.nodes.values():
            self.keep_alive(known.lease, now_s)

    def campaign_anew(self, lease: Lease, elected: Callable[[int], None]) -> int | None:
        """Return the new term if the node leads now. Otherwise return None, and call
        `elected(term)` when it does.

        An earlier campaign that still waits is withdrawn, as a real one is when its connection
        ends. A campaign that fails later gets no answer, because the node learns of the end of its
        lease or of the job in other ways.
        """
        earlier = self._last_campaigns.pop(lease, None)
        if earlier is not None and earlier.term is None:
            self.withdraw(earlier)

        def answer(result: int | RendezvousError) -> None:
            has_waited = lease in self._last_campaigns
            if has_waited and isinstance(result, int):
                elected(result)

        candidacy = self._last_campaigns[lease] = self.campaign(lease, answer)
        return candidacy.term
