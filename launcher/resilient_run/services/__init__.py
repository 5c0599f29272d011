"""Runs the services of `--service`, such as inference engines. Begin to read at desk.py."""
