"""The copies of the state outside of the process. Begin to read at memory_checkpoint.py.

memory_checkpoint.py   the checkpoints in the store of the node; pace.py times them
held_image.py          the result of a training, and the state for a new process
arena.py               the memory in which a rank without a replica trains
checkpoint_*.py        the checkpoints on a disk or in a bucket; begin at checkpoint_catalog.py
part_files.py          the bytes that all checkpoints and held images share
frozen.py              lets frozen parameters go to each place only once
"""
