"""Features that only some simulated jobs use. Each module has a model and its checks."""
