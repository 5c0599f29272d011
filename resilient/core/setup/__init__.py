"""Makes a repeated set-up fast, and equal to the first one. Begin to read at initial_globals.py."""
