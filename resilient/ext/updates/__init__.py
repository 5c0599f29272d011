"""Pins the code of a job, and lets `resilient update` replace it while the job runs.
Begin to read at __init__.py.
"""
