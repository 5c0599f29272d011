"""All decisions about a job, as pure functions. Begin to read at job/coordinator.py.

They use no clock, no socket and no torch. resilient/core/protocol has their events and effects.

    state.py, draft.py   what the coordinator knows, and the decision that it is making
    records.py           what it knows and has decided about each node
    roster.py            what it knows of each worker
    members/             who can be in the next generation, and at which place
    policy.py, news.py   how the extensions take part
    faults/              what a fault means: its root cause, and who is to blame
    job/                 what the leader does about it
    cluster/             how the nodes agree: leases, the leader, and the order of the changes
"""
