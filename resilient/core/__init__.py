"""The kernel of a training process, which knows no extension. Begin to read at loop/steps.py.

    process/        the life of the process: the orders of the agent, and one call per generation
    loop/           the commit of a step, epochs and sections
    checks/         what the kernel must know about the source of a script, and its doubts
    setup/          what makes a repeated setup fast, and equal to the first one
    data/           which sample is used in which step, and on which rank
    gradients/      the averaging of gradients
    devices/        the device of a rank and its process groups
    state/          the protected state: its copies, its transfer between ranks, and resharding
    protocol/       what the launcher must know, too: values, messages and shared memory
    torch_private/  everything that uses private APIs of torch

An extension joins through process/extension.py, loop/extension.py and state/extension.py.
"""
