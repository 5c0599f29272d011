"""The built-in types that only Python 3.15 has, as tuples that suit `isinstance` and `in`."""

import builtins
from typing import Any


def _if_known(name: str) -> tuple[Any, ...]:
    return (getattr(builtins, name),) if hasattr(builtins, name) else ()


FROZEN_DICTS, SENTINELS = _if_known("frozendict"), _if_known("sentinel")
DICTS = (dict, *FROZEN_DICTS)
"""A frozendict is no subclass of dict."""
FROZEN = (tuple, frozenset, *FROZEN_DICTS)
"""The containers that cannot change, although their elements can."""
