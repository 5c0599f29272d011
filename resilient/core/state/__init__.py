"""The training state: how it is kept, copied, moved and written. Begin to read at protect.py.

    training/         the state with which this process trains, and its checkpoints
    disk/             the files of the checkpoints on a disk or in a bucket
    copies/           the memory checkpoints, and the other images in the memory of the node
    moving/           the restore, with the transfer between ranks and the resharding
    small_state/      the generators and the other values that each rank keeps for itself
    objects/          reads and writes modules, optimizers and other objects

The objects give and take a `StateSnapshot` (snapshot.py). Outside of its process, the state is a
`Part` (parts.py), which its `Manifest` describes (manifest.py). extension.py has the hooks
through which extensions add objects, sources and checks.
"""
