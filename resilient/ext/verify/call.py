"""Adds the checks of `--verify-every` to a call of the train function."""

from resilient.core.loop.call import TrainCall
from resilient.core.loop.extension import CallExtension, Objects
from resilient.core.loop.protect import refuse_shards
from resilient.ext.verify.checks import RepeatedSteps, ReplicaChecks


class VerifiedCall(CallExtension):
    """Begins the checks when the state is restored."""

    def __init__(self, call: TrainCall) -> None:
        self._call = call

    def check_objects(self, objects: Objects) -> None:
        refuse_shards(objects, "--verify-every")

    def restored(self, objects: Objects, step: int) -> None:
        every = self._call.context.protected.context.verify_every
        self._call.extensions.add(ReplicaChecks(self._call, every))
        self._call.extensions.add(RepeatedSteps(self._call, every))
