"""Lets the ranks wait for servers outside of the job, and send them weights.
Begin to read at call.py.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from resilient.loop.call import TrainCall
    from resilient.loop.extension import CallExtension


def call_extension(call: TrainCall) -> CallExtension | None:
    if not (call.context.orders.services or call.context.abandoned):
        return None
    from resilient.ext.services.call import Services

    return Services(call)
