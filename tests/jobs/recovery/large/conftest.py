"""These tests need the environment of `make test-large`."""

from importlib.util import find_spec

collect_ignore_glob = [] if find_spec("deepspeed") else ["test_*.py"]
