"""Records which functions and branches of the product each test reaches, for `pytest --reach DIR`.

Most of the product runs in processes that are forked and killed, where coverage.py would lose its
data. So all processes of a test set bytes in one shared map, at a hash of each branch. A process
that is not forked from pytest or from the warm server records nothing. tools/choose_gate.py reads
the result.
"""

import gc
import mmap
import re
import sys
import zlib
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType, FunctionType

VARIABLE = "RESILIENT_TEST_REACH"
"""The environment variable with the path of the map of the current test."""

_ROOT = Path(__file__).resolve().parents[2]
_PRODUCT = f"{_ROOT}/resilient/", f"{_ROOT}/launcher/"
_SIZE = 1 << 22
_TOOL, _EVENTS = sys.monitoring.COVERAGE_ID, sys.monitoring.events
_map: mmap.mmap | None = None


def _note(code: CodeType, *offsets: int) -> object:
    if _map is not None:
        place = code.co_filename.removeprefix(str(_ROOT)), code.co_qualname, offsets
        _map[zlib.crc32(repr(place).encode()) % _SIZE] = 1
    return sys.monitoring.DISABLE


def _watch(code: CodeType | None) -> CodeType | None:
    if code is not None and code.co_filename.startswith(_PRODUCT):
        events = _EVENTS.PY_START | _EVENTS.BRANCH_LEFT | _EVENTS.BRANCH_RIGHT
        sys.monitoring.set_local_events(_TOOL, code, events)
        for inner in code.co_consts:
            if isinstance(inner, CodeType):
                _watch(inner)
    return code


def watch_product() -> None:
    """Watch the code of the product that this process has imported, or will import."""
    sys.monitoring.use_tool_id(_TOOL, "reach")
    for event in (_EVENTS.PY_START, _EVENTS.BRANCH_LEFT, _EVENTS.BRANCH_RIGHT):
        sys.monitoring.register_callback(_TOOL, event, _note)
    for function in gc.get_objects():
        if type(function) is FunctionType:
            _watch(function.__code__)
    get_code = SourceFileLoader.get_code
    SourceFileLoader.get_code = lambda self, name: _watch(get_code(self, name))


def record_in(path: str) -> None:
    """Let this process and its future children set the bytes of this map."""
    global _map
    with open(path, "a+b") as file:
        file.truncate(_SIZE)
        _map = mmap.mmap(file.fileno(), _SIZE, trackfd=False)


def take() -> list[int]:
    """Return the hashes of all that has been reached, and begin again."""
    found = [match.start() for match in re.finditer(b"\x01", _map)]
    _map[:] = bytes(_SIZE)
    sys.monitoring.restart_events()
    return found
