"""Everything that runs outside of a training process. Begin to read at agent/loop.py.

Only decisions/ decides about a job. The other packages observe, and carry out its effects.

    commands/      `resilient-run`, the tools of `resilient`, and `resilient.launch`
    slurm.py       the command `resilient-srun`; slurm_step.py is its counterpart in each agent
    builtin/       puts an agent together, and has the services that belong to no extension
    ext/           the extensions, each with its service of the agent and its policy
    agent/         the event loop of a node, its session in the rendezvous, and its leadership
    decisions/     who is in the next generation, and from which step it continues
    rendezvous/    how the agents of several nodes find each other and agree
    workers/       starts, watches and stops the workers of this node
    zygote/        the process from which workers are forked, and the start of a script in them
    helpers/       the program of the writer process
    network/       the name and the address of this node, and its connections to other agents
    journal/       the lines of the journal, and how an agent writes them
    health/        the public types for the health checks of users
    output/        the console, the status, the live page and the metrics
    report/        the numbers and the texts that follow from a journal
"""
