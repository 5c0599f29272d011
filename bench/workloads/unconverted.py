"""Runs transformer.py under `--adapt`, which leaves alone a main module that imports resilient."""

import runpy

runpy.run_module("bench.workloads.transformer", run_name="__main__")
