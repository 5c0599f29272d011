"""Prepares a worker for any script, before a train function runs. Begin to read at preamble.py.

A script may never call a train function, so importing these modules does not load the rest of the
library.
"""
