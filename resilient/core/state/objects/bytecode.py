"""Reads from compiled code which names a function uses, with the functions that it defines."""

import dis
import functools
from types import CodeType


@functools.lru_cache(1 << 14)
def names_in(code: CodeType) -> frozenset[str]:
    """Return the attributes, global variables and strings that some code names."""
    inner = (names_in(part) for part in code.co_consts if type(part) is CodeType)
    texts = (part for part in code.co_consts if type(part) is str)
    return frozenset(code.co_names).union(texts, *inner)


@functools.lru_cache(1 << 12)
def rebound_by(code: CodeType) -> frozenset[str]:
    """Return the variables of enclosing functions that some code assigns, after `nonlocal`."""
    own = (one.argval for one in dis.get_instructions(code) if one.opname == "STORE_DEREF")
    inner = (rebound_by(part) for part in code.co_consts if type(part) is CodeType)
    return frozenset(own).union(*inner).intersection(code.co_freevars)
