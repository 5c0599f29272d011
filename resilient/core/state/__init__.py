"""The training state: how it is kept, copied, moved and written. Begin to read at protect.py.

    committed_step/   the committed step of this process, and when it is copied
    disk/             the files of the checkpoints on a disk or in a bucket
    copies/           the memory checkpoints, and the other images in the memory of the node
    moving/           the restore, with the transfer between ranks and the resharding
    small_state/      the generators and the other values that each rank keeps for itself
    objects/          reads and writes modules, optimizers and other objects

The objects give and take a `StateSnapshot` (snapshot.py). Outside of its process, the state is a
`Part` (parts.py), which its `Manifest` describes (manifest.py). extension.py has the hooks
through which extensions add objects, sources and checks.
"""
