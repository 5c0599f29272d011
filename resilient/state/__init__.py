"""The training state: how it is kept, copied, moved and written. Begin to read at protect.py.

    keeping/   the committed step of this process, and everything that happens to it
    objects/   reads and writes modules, optimizers and other objects
    small/     the generators and the other values that each rank keeps for itself
    moving/    the restore, with the transfer between ranks and the resharding
    blocks/    memory for tensors that outlives its process
    places/    the arena, the checkpoints in the memory of the node, and those on disk

The objects give and take a `StateSnapshot` (snapshot.py). Outside of its process, the state is a
`Part` (parts.py), which its `Manifest` describes (manifest.py).
"""
