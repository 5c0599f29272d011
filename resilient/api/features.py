"""Finds the extensions that both `Job` and the loop of a framework use, without an early import."""

from typing import TYPE_CHECKING

from resilient.core import extensions
from resilient.core.loop.call import TrainCall

if TYPE_CHECKING:
    from resilient.ext.services.call import Services


def services_of(call: TrainCall) -> Services:
    """Return the extension for services, and turn it on if this is its first use."""
    from resilient.ext.services.call import Services

    return call.extensions.get(Services) or call.extensions.add(Services(call))


def is_exact(call: TrainCall) -> bool:
    """Return whether the train function has the option `exact=True`."""
    if not extensions.is_installed("exact"):
        return False
    from resilient.ext.exact import Exact

    return call.context.options.get(Exact) is not None
