"""The memory that the agent of a node holds, so that a state outlives its ranks. Begin to read at
images.py.

    images.py   the store, with its table and the slots for the memory checkpoints
    loose.py    its other slots, for records, for a result, and for the state of a new process
    files.py    the files in which the store lies
    budget.py   decides which images the node keeps, and whether it has spares
    ledger.py   the facts for this decision, which all processes of the node share
"""
