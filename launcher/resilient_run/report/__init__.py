"""The report of a job, made from its journal. Begin to read at summary.py.

`journal` reads the lines, `summary` computes numbers from them, and `text` writes these as text.
"""
