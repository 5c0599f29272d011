"""Lets a script run several trainings, one after another.
Begin to read at __init__.py.
"""
