"""Turns `--verify-every` on when the ranks have agreed on its value.

The nodes may have been started with different values, so the value is known only after the restore.
"""

from __future__ import annotations

from resilient.ext.verify.state import verify_every
from resilient.loop.call import TrainCall
from resilient.loop.extension import CallExtension, Objects
from resilient.loop.protect import refuse_shards


class VerifyIfAgreed(CallExtension):
    """Adds the checks to one call of the train function, if any rank asks for them."""

    def __init__(self, call: TrainCall) -> None:
        self._call = call

    def check_objects(self, objects: Objects) -> None:
        if verify_every(self._call.context.protected):
            refuse_shards(objects, "--verify-every")

    def restored(self, objects: Objects, step: int) -> None:
        if every := verify_every(self._call.context.protected):
            from resilient.ext.verify.checks import RepeatedSteps, ReplicaChecks

            self._call.extensions.add(ReplicaChecks(self._call, every))
            self._call.extensions.add(RepeatedSteps(self._call, every))
