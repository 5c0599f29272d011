"""The files of the script, when a recovery goes back to an earlier step. Begin with tracker.py."""
