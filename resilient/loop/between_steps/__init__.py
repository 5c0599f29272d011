"""The work of the runtime on committed steps. Begin to read at monitors.py."""
