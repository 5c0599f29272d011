"""The trainings of a script, and their stored results. Begin to read at sequence.py."""
