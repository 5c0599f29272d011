"""These tests need the environment of `make test-large`, `test-torchtitan` or `test-megatron`."""

from importlib.util import find_spec

collect_ignore_glob = [] if find_spec("deepspeed") or find_spec("torchtitan") else ["test_*.py"]
collect_ignore = ["test_megatron.py"]  # its target names this file
