"""The small state, which each rank keeps for itself. Begin to read at rank_state.py.

fields.py       reads and writes the fields of the objects
loop_scope.py   adds the objects that the script has not protected
gradients.py    adds the gradients that it carries into the next step
record_log.py   keeps the records of the last steps, and finds them after a fault
comparison.py   finds the values that differ between the ranks
"""
