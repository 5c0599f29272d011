"""Preloads the modules that skip the initialization of weights in a recovery.
Begin to read at __init__.py.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

    from resilient_run.options import Options


def preloaded_modules(options: Options) -> Iterator[str]:
    yield "resilient.ext.deferred_init.worker"
    yield "resilient.ext.deferred_init.call"
