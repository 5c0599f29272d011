"""The programs that use tensors outside of a training process. Begin to read at writer_process.py.

The zygote forks a process for each of them, except for plain_program.py, which torchrun starts, and
arena_probe.py, which runs in a new interpreter. The agent never imports them.
"""
