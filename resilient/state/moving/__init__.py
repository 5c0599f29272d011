"""Gives each rank of a new generation its share of the state. Begin to read at restore.py.

`transfer` moves tensors between ranks. `reshard` uses it to fill the parts of a new mesh, which
`sharding` describes and `shard_checks` checks. `routes` and `reshard_plan` are the pure plans.
"""
