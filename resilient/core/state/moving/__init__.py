"""Gives each rank of a new generation its share of the state. Begin to read at restore.py.

`transfer` moves tensors between ranks. `reshard` uses it to fill tensors with other boxes, which
`sharding` describes. `assembly` prepares the objects for this, and `shard_checks` checks them.
`holders`, `routes` and `reshard_plan` are the pure plans.
"""
