"""The `Job` of a train function, with its steps, its epochs and its sections. Begin to read at
steps.py."""
