"""A simulated cluster, which runs `resilient_run.decisions` under random faults."""
