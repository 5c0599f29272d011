"""The report as text for people. Begin to read at whole.py."""
