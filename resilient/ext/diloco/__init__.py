"""Lets groups of ranks exchange their parameters only after each round of many steps.
Begin to read at rounds.py.
"""

from typing import TYPE_CHECKING

from resilient.ext.diloco.options import DiLoCo

if TYPE_CHECKING:
    from resilient.core.loop.call import TrainCall
    from resilient.core.loop.extension import CallExtension


def call_extension(call: TrainCall) -> CallExtension | None:
    options = call.context.options.get(DiLoCo)
    if options is None or call.is_dry_run:  # DDP warms up the same kernels
        return None
    from resilient.ext.diloco.call import DiLoCoCall

    return DiLoCoCall(call, options)
