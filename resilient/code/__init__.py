"""Code versions, with which all processes of a job run the same source files. Begin to read at
loading.py.

The agent and the interpreter of an unmodified script use this package, so it imports no torch.
"""
