"""Pins the code of a job, and lets `resilient update` replace it while the job runs.
Begin to read at loading.py.

The agent and the interpreter of an unmodified script use the code versions, so their modules import
no torch.
"""
