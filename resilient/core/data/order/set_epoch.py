"""Finds out in the first epoch whether a `DistributedSampler` will get the later epochs, too.

A job that shrinks to one rank must set them itself (first_sampler.py). But in epoch 0, the sampler
is the same after `set_epoch(epoch)`, after `set_epoch(0)`, and without any call. Only the argument
in the script tells them apart. This is no proof. If it errs, each epoch on one rank still has a new
order of all samples, which is what `shuffle=True` asks for there.
"""

import dis
import functools
import sys
from itertools import pairwise
from types import CodeType
from typing import Any
from weakref import WeakSet

from torch.utils.data import DistributedSampler

from resilient.core.imports import instruction_at
from resilient.core.patches import patch

with_each_epoch: WeakSet[Any] = WeakSet()
"""The samplers that have got the variable of a loop over `job.epochs`, a variable `epoch`, or an
attribute `current_epoch`."""


@functools.cache
def watch() -> None:
    """Fill `with_each_epoch` from now on."""

    def wrap(usual: Any) -> Any:
        @functools.wraps(usual)
        def set_epoch(self: Any, epoch: int) -> None:
            usual(self, epoch)
            caller = sys._getframe(1)
            if type(self) is DistributedSampler and _passes_epoch(caller.f_code, caller.f_lasti):
                with_each_epoch.add(self)

        return set_epoch

    patch(DistributedSampler, "set_epoch", wrap)


@functools.lru_cache
def _passes_epoch(code: CodeType, offset: int) -> bool:
    """Return whether the argument of the call at this offset is the epoch."""
    instructions = [its for its in dis.get_instructions(code) if its.opname != "EXTENDED_ARG"]
    call = [its.offset for its in instructions].index(instruction_at(code, offset))
    argument = instructions[call - 1 - (instructions[call].opname == "CALL_KW")]
    if argument.opname == "LOAD_ATTR":
        return bool(argument.argval == "current_epoch")
    lines = {its.line_number for its in instructions if its.argval == "epochs"}
    loops = (pair for pair in pairwise(instructions) if pair[0].opname == "FOR_ITER")
    names = (_names_in(store)[0] for loop, store in loops if loop.line_number in lines)
    return "LOAD" in argument.opname and _names_in(argument)[-1] in ("epoch", *names)


def _names_in(instruction: dis.Instruction) -> list[str]:
    """One instruction may store and load two variables."""
    value = instruction.argval
    return list(map(str, value if isinstance(value, tuple) else [value]))
