"""The programs that use tensors outside of a training process. Begin to read at writer_process.py.

The zygote forks the writer process, and `resilient check` lets torchrun start plain_program.py. The
agent never imports them.
"""
