"""Decides what a job does while something outside it fails. Begin to read at back_off.py."""
