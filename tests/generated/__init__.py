"""Scripts that are drawn from a grammar, and that must compute after a fault what plain torch does.

Each script trains a tiny model, and writes to one further value. The value is called `tally`, and
enters each later step. grammar.py draws who holds it, what it is, and how and when it is written.
It also draws an optimizer and a variable of the loop. agent.py causes the fault, node.py runs the
job, and verdicts.py says which outcomes are right. Begin to read at grammar.py, or look at a
script with `python -m tests.generated --seed 1 --show`.
"""
