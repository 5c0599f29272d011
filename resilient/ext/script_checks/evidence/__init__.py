"""Finds out by repeated steps whether a value that a recovery does not restore has any effect.
Begin to read at recomputation.py.

Other packages report such a value with `suspect` of resilient/core/checks/suspicions.py.

    files.py          lets the suspicions outlive the process and the job
    lists.py          filters them, and words them for the user
    history.py        knows from which step on the training can be repeated
    checksums.py      summarizes the state of all ranks, so that two runs can be compared
    recomputation.py  asks for the repetition, and draws the conclusion
"""
