"""Lets a spare run the train function once, so that it is warm when it gets a rank.
Begin to read at rehearsal.py.
"""
