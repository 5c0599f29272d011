"""`resilient check`: tells whether a script trains the same model with plain torch and with faults.

`command` starts the runs, and prints the table. `records` defines what the ranks write about each
step, and `compare` finds the first difference between two runs. Nothing here imports torch. The
parts that run in a rank are training/recorder.py and worker/plain_job.py.
"""
