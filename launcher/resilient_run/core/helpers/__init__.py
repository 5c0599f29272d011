"""The programs that use tensors outside of a training process. Begin to read at writer_process.py.

The zygote forks them, and the agent never imports them.
"""
