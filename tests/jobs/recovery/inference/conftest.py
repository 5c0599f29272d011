"""These tests need the packages of `make test-vllm`, and this target names their file."""

collect_ignore = ["test_vllm.py"]
