"""Keeps the results of a step from one call to the next, which computes this step again."""

import functools
from typing import TYPE_CHECKING

from resilient.core.process.extension import WorkerExtension

if TYPE_CHECKING:
    from resilient.ext.verify.repetition import Repetitions


class VerifyWorker(WorkerExtension):
    """In a job of several nodes, it exists without `--verify-every`, which another may have."""

    @functools.cached_property
    def repetitions(self) -> Repetitions:
        from resilient.ext.verify.repetition import Repetitions

        return Repetitions()
