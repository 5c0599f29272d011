"""The small state, which each rank keeps for itself. Begin to read at rank_state.py.

fields.py       reads and writes the fields of the objects
record_log.py   keeps the records of the last steps, and finds them after a fault
comparison.py   finds the values that differ between the ranks
"""
