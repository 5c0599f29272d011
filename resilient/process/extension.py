"""The interface through which an extension takes part in the life of a worker."""

from __future__ import annotations

from resilient.loop.context import ProcessContext


class WorkerExtension:
    """The part of an extension that lives as long as one training in a worker process.

    The factory `worker_extension(context)` creates it. Every hook does nothing by default.
    """

    def __init__(self, context: ProcessContext) -> None:
        self.context = context
