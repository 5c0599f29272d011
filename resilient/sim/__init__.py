"""A simulated cluster, which runs the decisions of `resilient.core` under random faults."""
