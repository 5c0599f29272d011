"""Settles by repeated steps whether a value that a recovery does not restore affects the training."""
