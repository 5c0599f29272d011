"""The commands that users call. Begin to read at run.py, which is `resilient-run`.

tools.py is the command `resilient`, and launch/ starts a job from Python. The other modules are the
subcommands of `resilient`.
"""
