"""Programs that run as processes of their own, because what they call may hang. Begin to read at
nvml_probe.py."""
