"""Brings the compiler's cache of the job to the nodes that come later. Begin to read at sharing.py.

The entries are pickles and machine code, which torch and Triton load. This package treats them as
bytes, and gives them the same protection as the code of the job; see docs/operate/security.md.
"""
