"""The process from which all workers are forked, and the start of a script in a worker. Begin to
read at zygote.py."""
