"""The memory that the agent of a node holds, so that a state outlives its ranks. Begin to read at
checkpoints.py.

    checkpoints.py   the slots with the memory checkpoints, also with those of the previous node
    arenas.py        the memory in which a rank without a replica trains
    files.py         the files in which both of them lie
    budget.py        decides which slots the node keeps, and whether it has spares
    ledger.py        the facts for this decision, which all processes of the node share
"""
