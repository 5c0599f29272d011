"""The classes of which `Protected` consists, with one job each. Begin to read at live.py.

Each of them uses only those above it. Their methods are called from the training thread.

    closures.py     finds the moment at which an optimizer begins to change the state
    names.py        finds the names under which an export writes the tensors
    context.py      knows the rank, its peers and its options
    live.py         reads the state for a checkpoint, and knows whether it is intact
    settings.py     reads and writes the hyperparameters
    changes.py      keeps what a script has changed since the start that wrote its checkpoint
    replay.py       undoes the effects of code that runs again after a fault
    result.py       sets the result of a training aside
    memory.py       makes the memory checkpoints
    sources.py      lists and opens the copies that this process can give
    disk.py         has the checkpoints written to disk
    replicas.py     finds out whether the ranks have the same state
    resumption.py   finds what this rank has of the resume point
"""
