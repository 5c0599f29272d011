"""The journal of a job: its lines, and how an agent writes them. Begin to read at lines.py."""
