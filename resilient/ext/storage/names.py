"""The names of files in the checkpoint directory that other extensions need."""

REQUEST_PREFIX = ".roll-back-"
"""Begins the names of the files beside the checkpoints that ask a job to go back."""
