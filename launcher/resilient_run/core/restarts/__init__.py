"""`--restart-args`, with which an unmodified script continues from its own checkpoints.
Begin to read at arguments.py.
"""
