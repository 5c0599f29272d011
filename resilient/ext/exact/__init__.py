"""Makes the results independent of the number of ranks.
Begin to read at call.py.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from resilient.core.loop.call import TrainCall
    from resilient.core.loop.extension import CallExtension


class Exact:
    """The option `exact=True` of `@resilient.train`."""


def call_extension(call: TrainCall) -> CallExtension | None:
    if call.context.options.get(Exact) is None:
        return None
    from resilient.ext.exact.call import ExactCall

    return ExactCall(call)
