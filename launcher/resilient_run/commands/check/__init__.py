"""`resilient check`, which compares several runs of a script. Begin to read at command.py.

`compare` finds the first difference between two runs. Nothing here imports torch. The parts that
run in a rank are resilient/ext/inject/recorder.py and resilient/ext/inject/plain_job.py.
"""
