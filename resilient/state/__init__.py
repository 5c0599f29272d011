"""The training state: how it is kept, copied, moved and written. Begin to read at protect.py.

    committed_step/   the committed step of this process, and when it is copied
    copies/           the images in the store of the node, the arena, and the checkpoints on disk
    moving/           the restore, with the transfer between ranks and the resharding
    small_state/      the generators and the other values that each rank keeps for itself
    objects/          reads and writes modules, optimizers and other objects
    shared_memory/    memory for tensors that outlives its process

The objects give and take a `StateSnapshot` (snapshot.py). Outside of its process, the state is a
`Part` (parts.py), which its `Manifest` describes (manifest.py).
"""
