"""What a rank needs from outside the job. Begin to read at waiting.py."""
