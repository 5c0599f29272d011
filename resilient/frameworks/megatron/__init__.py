"""The adapters for Megatron-Core and for the loop of Megatron-LM. Begin to read at core.py.

Both keep process groups, buffers and counters in global variables. So no process runs them twice,
and the patches need no end.
"""
