"""The rendezvous, in which the agents of a job find each other and agree. Begin to read at
interface.py, and then at local.py.

A rendezvous is a small store with leases. Each agent registers its node and reports events. One
agent is the leader, and writes the plans. The leader watches one ordered stream of all changes, and
every agent watches its own part of this stream.
decisions/cluster/node.py and coordinator.py decide what an agent does with them.

A plan is written in a transaction that also checks who the leader is, so a former leader cannot
write any more. The transaction also checks that the generation is newer than the last one, so each
generation has only one plan.

Every call has a deadline. The class of an error says what the caller should do:

    RendezvousTimeout   There was no answer in time. Repeat the call, which is always safe.
    LeaseLost           Register again, which gives a new incarnation.
    NotLeader           This node is not the leader. Stop deciding.
    StaleGeneration     This generation already has a plan. Read the stream.
    NameTaken           Another agent has this name. Wait until its lease ends, or give up.
    Compacted           Changes were missed. Treat the lease as lost, and begin a new watch.
    StoreLost           The store has lost the state of the job, so the job cannot continue.
    RendezvousClosed    The job has ended.
    JobDone             The job has succeeded, and this id must not be used for another one.
    ConfigError         The user must act: another job has this id, or the credentials are wrong.
"""

from resilient.errors import RendezvousClosed, RendezvousError
from resilient_run.core.decisions.cluster.job_store import (
    JobSpec,
    Lease,
    LeaseLost,
    NameTaken,
    NotLeader,
)
from resilient_run.core.decisions.cluster.log import (
    Change,
    Closed,
    LeaderChanged,
    NodeArrived,
    NodeGone,
    Ordered,
    Published,
    Reported,
)
from resilient_run.core.decisions.cluster.parts import NodeChange

__all__ = [
    "Change",
    "Closed",
    "Compacted",
    "JobDone",
    "JobSpec",
    "LeaderChanged",
    "Lease",
    "LeaseLost",
    "NameTaken",
    "NodeArrived",
    "NodeChange",
    "NodeGone",
    "NotLeader",
    "Ordered",
    "Published",
    "Reported",
    "StoreLost",
]

DEFAULT_TIMEOUT_S = 5.0


class Compacted(RendezvousError):
    """The store has deleted changes that this watch has not read yet, so the watch cannot
    continue."""


class StoreLost(RendezvousError):
    """The store has lost data: it is empty, or older than what was read from it before."""


class JobDone(RendezvousClosed):
    """The job with this id has succeeded, and the store remembers this."""
