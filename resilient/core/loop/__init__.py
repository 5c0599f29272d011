"""One call of the train function, with its steps, its epochs and its sections.
Begin to read at steps.py.

    extension.py        the hooks through which an extension takes part in the call
    call.py             creates the parts of the call, and releases them
    protect.py          the sequence of `job.protect`, which restores the state
    steps.py            the phases of a step, and the end of each loop body
    optimizer_hooks.py  what happens before and after the update of an optimizer
    checkpoints.py      chooses the steps that get a checkpoint, and takes it
    loaders.py          connects the loaders with the steps, through batch_hooks.py
"""
