"""Compares the first step after a recovery with its original. Begin to read at comparison.py.

originals.py   says what is kept of a step, and when two steps differ
readings.py    reads the losses and the settings without waiting for the device
comparison.py  keeps the originals, repeats a step that differs, and draws the conclusion
"""
