"""The simulated hosts, workers, network and time."""
