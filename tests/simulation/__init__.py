"""A simulated cluster, which runs the decisions of `resilient.control` under random faults."""
