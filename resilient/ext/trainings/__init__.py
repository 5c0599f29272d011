"""Lets a script run several trainings, one after another.
Begin to read at sequence.py.
"""
