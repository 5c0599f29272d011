"""One call of the train function, with its steps, its epochs and its sections.
Begin to read at steps.py.

    extension.py        the hooks through which an extension takes part in the call
    call.py             creates the parts of the call, and releases them
    protect.py          the sequence of `job.protect`, which restores the state
    steps.py            the phases of a step, and its commit
    optimizer_hooks.py  what happens before and after the update of an optimizer
    commits.py          confirms a provisional commit, or takes it back
    loaders.py          connects the loaders with the steps, through batch_hooks.py
"""
