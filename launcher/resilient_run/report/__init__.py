"""The report of a job, made from its journal. Begin to read at summary.py.

`journal` reads the lines, and `history` joins the journals of a training. `summarizer` computes
the numbers of `summary` from them, with the help of `standstills`, `slowdowns` and `machine_log`.
`incidents` groups these numbers by cause. `text` and `as_json` write the result.
"""
