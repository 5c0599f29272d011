"""Compares the first step after a recovery with its original. Begin to read at comparison.py.

Each module uses only those above it.

    originals.py   says what is kept of a step, and when two steps differ
    readings.py    reads the losses and the settings without waiting for the device
    sizes.py       finds a learning rate that follows the number of ranks, without an original
    comparison.py  keeps the originals, repeats a step that differs, and draws the conclusion
"""
