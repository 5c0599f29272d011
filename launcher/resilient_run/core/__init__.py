"""The kernel of the launcher, which knows no extension. Begin to read at agent/loop.py.

Only decisions/ decides about a job. The other packages observe, and carry out its effects.

    agent/       the event loop of a node, its session in the rendezvous, and its leadership
    decisions/   who is in the next generation, and from which step it continues
    rendezvous/  how the agents of several nodes find each other and agree
    workers/     starts, watches and stops the workers of this node
    zygote/      the process from which workers are forked, and the start of a script in them
    helpers/     the program of the writer process
    network/     the name and the address of this node, and its connections to other agents
    journal/     the lines of the journal, and how an agent writes them

An extension joins through agent/service.py and decisions/policy.py.
"""
