"""The name and the address of this node, and its connections to other agents. Begin to read at
addresses.py."""
