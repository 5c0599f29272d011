"""The programs that use tensors outside of a training process. Begin to read at writer_process.py.

The zygote forks a process for each of them, except for plain_program.py, which torchrun starts.
The agent never imports them.
"""
