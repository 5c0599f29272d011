"""The decisions of each agent, by which the nodes agree. Begin to read at node.py."""
