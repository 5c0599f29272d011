"""What a train function sees: the `Job`, its steps, its epochs and its sections."""
