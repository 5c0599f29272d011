"""The life of a training process: the orders of its agent, and the calls of the train function."""
