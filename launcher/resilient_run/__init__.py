"""The launcher: the command `resilient-run`, which takes every option of torchrun.

The launcher observes and carries out effects. The decisions are in resilient/control.

    cli.py         turns a command line into `options`, forks the zygote, and runs the agent
    slurm.py       the rendezvous from a Slurm allocation, and the command `resilient-srun`
    agent/         the event loop of a node, its session in the rendezvous, and its leadership
    workers/       starts, watches and stops the workers of this node
    zygote/        the process from which workers are forked, and the start of a script in them
    checkpoints/   the writer process, the upload, and the lock of the directory
    network/       the name and the address of this node, and its connections to other agents
    output/        the journal, the console, the status, the live page and the metrics
"""
