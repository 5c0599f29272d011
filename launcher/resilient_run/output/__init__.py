"""Everything that the agent writes for people and for their tools. Begin to read at console.py."""
