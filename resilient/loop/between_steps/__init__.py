"""What lies between two steps: the work of the runtime on the committed one (monitors.py), and the
rest of the script's loop (body.py)."""
