"""The values and messages that training processes share with the launcher. Begin to read at
wire.py.

    model.py, ranks.py, steps.py,     the values that both sides use
    activity.py
    messages.py, installed.py         how extensions add messages, and fields to the structs here
    events.py                         what the coordinator is told, and what it asks for
    resume_point.py, mesh/            the choices that both sides must understand
    setbacks.py                       the rate of faults, and the interval of the copies
    wire.py, startup.py               the messages between an agent and its workers
    page.py, peer_page.py             the shared memory with a rank's progress and small state
    node_memory/                      the shared memory in which a state outlives its ranks

Nothing here imports torch.
"""
