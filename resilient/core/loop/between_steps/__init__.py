"""The work of the runtime on committed steps, and the rest of the script's loop after a commit.
Begin to read at monitors.py."""
