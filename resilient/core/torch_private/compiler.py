"""Lets `torch.compile` work in a process that calls the train function more than once."""

import sys
from contextlib import ExitStack
from dataclasses import asdict, replace
from typing import Any

from resilient.core.patches import around, patch


def renew_recompile_limits(until: ExitStack) -> None:
    """Let only the compilations from now on count for the limits of recompilations.

    A class that the train function defines is a new one in each call, so its code is compiled
    again. At the limit, torch raises an error with `fullgraph=True`. Otherwise it stops compiling,
    and this rank would slow down the job and compute other bits. A reset of the compiler would also
    prevent this, but each survivor would lose all its compiled code.
    """
    convert_frame = sys.modules.get("torch._dynamo.convert_frame")
    if convert_frame is None:
        return
    num_earlier: dict[int, int] = {}  # for each compiled function

    def exceeds(below: Any, sizes: Any, compile_id: Any) -> Any:
        frame, number = compile_id.frame_id, compile_id.frame_compile_id
        num_earlier[frame] = min(num_earlier.get(frame, number), number)  # a reset begins at 0
        num_own = number - num_earlier[frame]
        own = {name: min(size, num_own) for name, size in asdict(sizes).items()}
        return below(replace(sizes, **own), replace(compile_id, frame_compile_id=num_own))

    patch(convert_frame, "exceeds_recompile_limit", around(exceeds), until=until)
