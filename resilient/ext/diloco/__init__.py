"""Lets groups of ranks exchange their parameters only after each round of many steps.
Begin to read at __init__.py.
"""
