"""All decisions of the control plane, as pure functions without a clock, a socket or torch.

model.py, ranks.py   the values that all decisions share
events.py            what the coordinator is told, and what it asks for
mesh/                which meshes a model allows, and which of them is the fastest
job/                 what the leader decides about the job; begin to read at coordinator.py
cluster/             how the nodes agree: leases, the leader, and the order of the changes
"""
