"""test_releases.py needs the environment of `make test-programs`."""

from importlib.util import find_spec

collect_ignore = [] if find_spec("llamafactory") else ["test_releases.py"]
