"""What the kernel knows about a script: the values that a recovery may lose, and its loops.
Begin to read at suspicions.py.
"""
