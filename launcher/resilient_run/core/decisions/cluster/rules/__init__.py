"""The handlers and the rules of decisions/cluster/node.py, one module for each topic. Begin to read
at node_fence.py.
"""
