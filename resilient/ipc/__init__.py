"""The channels between an agent and the workers of its node: messages and shared memory."""
