"""The copies of the state outside of the process. Begin to read at memory_checkpoint.py.

memory_checkpoint.py   the checkpoints in the memory of the node, with these parts:
roles.py           which rank copies which shard
shares.py          which tensors, if a shard has replicas on its node
schedule.py        at which steps
slots.py           the memory; pinning.py lets a GPU write to it
budget_watch.py    gives it up if the node needs it
slot_writer.py     begins the copies
copier.py          the copies in progress
held_image.py          the result of a training, and the state for a new process
part_files.py          the bytes that all checkpoints and held images share
frozen.py              lets frozen parameters go to each place only once
"""
