"""What a fault means: its root cause, and who is to blame. Begin to read at policy.py."""
