"""A simulated cluster, which runs `resilient_run.core.decisions` under random faults."""
