"""Makes the results independent of the number of ranks.
Begin to read at __init__.py.
"""
