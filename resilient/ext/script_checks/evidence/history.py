"""Knows from which step on the training can be repeated with bitwise identical results.

Steps that other code, other arguments or another number of ranks have made would differ in any
case. A comparison with them would blame a value that is harmless.
"""

import re
import sys
import time
from typing import Any

from resilient.core.devices.generation import GenerationContext
from resilient.core.state.encoding import encode
from resilient.core.state.fingerprint import digest_of
from resilient.core.state.objects.protectable import Replicated
from resilient.ext.updates.loading import CODE

# Many job scripts give each start another directory for its output.
_NO_SETTING = re.compile(r"/|^--local[-_]rank=")
_AGE_UNIT_S, _MAX_YOUNG_AGE = 600, 2


class TrainingHistory(Replicated):
    """The circumstances under which the steps of a state were made. This is a protected object.

    Attributes:
        first_step: the steps can be repeated from each copy with at least this many steps.
        is_deterministic: False: two repetitions of the same steps have differed.
        clocks: the small values that have differed in this way, although the model has not.
        earlier_code: the code version that has made the restored step, if it is another one.
        has_new_arguments: an earlier start has made the restored step with other arguments.
        change: what is new in this generation, for people; "" if nothing is.
    """

    NAME = "job.history"

    def __init__(self, place: GenerationContext) -> None:
        self.first_step, self.is_deterministic = 0, True
        self.clocks: list[str] = []
        self.earlier_code = self.change = ""
        self.has_new_arguments = False
        self._point = place.resume_point
        arguments = [argument for argument in sys.argv[1:] if not _NO_SETTING.search(argument)]
        self._arguments = digest_of(encode(ascii(arguments)))
        self._mesh = "x".join(map(str, place.sizes))
        self._age, self._loaded_s = 0, time.monotonic()

    @property
    def is_young(self) -> bool:
        """Whether the job may go back to step 0, because it has trained for about 30 minutes at
        most."""
        return not self.first_step and self._age <= _MAX_YOUNG_AGE

    def cut(self, change: str) -> None:
        """Note that the steps after the restored one are made under other circumstances."""
        if self._point.step:
            self.first_step = max(self.first_step, self._point.step + 1)
            self.change = self.change or change

    def state_dict(self) -> dict[str, Any]:
        return {
            "code": CODE.digest,
            "arguments": self._arguments,
            "mesh": self._mesh,
            "first_step": self.first_step,
            "is_deterministic": self.is_deterministic,
            "clocks": "\n".join(self.clocks),
            "age": self._age + int(time.monotonic() - self._loaded_s) // _AGE_UNIT_S,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        # `job.epochs` restores this object once more, so nothing that it has learned may be lost.
        self.first_step = max(self.first_step, state["first_step"])
        self._age, self._loaded_s = state["age"], time.monotonic()
        if self._point.is_start and state["code"] != CODE.digest:
            self.earlier_code = state["code"]
            self.cut("the code has changed")
        elif self._point.is_start and state["arguments"] != self._arguments:
            self.has_new_arguments = True
            self.cut("the arguments of the script have changed")
        else:
            self.is_deterministic &= state["is_deterministic"]
            self.clocks = sorted({*self.clocks, *state["clocks"].splitlines()})
        if state["mesh"] != self._mesh:
            self.cut("the number of ranks or the mesh has changed")
