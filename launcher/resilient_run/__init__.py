"""Everything that runs outside of a training process. Begin to read at agent/loop.py.

Only decisions/ decides about a job. The other packages observe, and carry out its effects.

    commands/      `resilient-run`, the tools of `resilient`, and `resilient.launch`
    slurm.py       the rendezvous from a Slurm allocation, and the command `resilient-srun`
    agent/         the event loop of a node, its session in the rendezvous, and its leadership
    decisions/     who is in the next generation, and from which step it continues
    rendezvous/    how the agents of several nodes find each other and agree
    workers/       starts, watches and stops the workers of this node
    services/      starts and watches the services of this node, and gives the ranks their turns
    zygote/        the process from which workers are forked, and the start of a script in them
    helpers/       the programs of the writer process and of the node test
    checkpoints/   watches the writer process, uploads checkpoints, and locks their directory
    health/        the checks of hosts, links and GPUs
    network/       the name and the address of this node, and its connections to other agents
    output/        the journal, the console, the status, the live page and the metrics
    report/        the numbers and the texts that follow from a journal
"""
