"""The message with which `resilient update` reaches the control socket of an agent."""

from typing import Annotated

import msgspec

MAX_NUMBER = 10**9


class UpdateCommand(msgspec.Struct, frozen=True, tag=True):
    """The options of `resilient update`; see `model.Update`."""

    at_next_fault: bool
    num_steps: Annotated[int, msgspec.Meta(ge=1, le=MAX_NUMBER)]
    timeout_s: Annotated[int, msgspec.Meta(ge=1, le=MAX_NUMBER)]
    ignored: tuple[str, ...] = ()  # see `taking.take`
