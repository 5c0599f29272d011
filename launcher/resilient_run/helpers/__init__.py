"""The programs that use tensors outside of a training process. Begin to read at writer_process.py.

The zygote forks a process for each of them. The agent never imports them.
"""
