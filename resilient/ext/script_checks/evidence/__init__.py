"""Finds out by repeated steps whether a value that a recovery does not restore has any effect.
Begin to read at recomputation.py.

Other packages need only `suspicions.suspect`.

    suspicions.py     collects the values that a recovery may lose
    files.py          lets them outlive the process and the job
    history.py        knows from which step on the training can be repeated
    checksums.py      summarizes the state of all ranks, so that two runs can be compared
    recomputation.py  asks for the repetition, and draws the conclusion
"""
