"""Words the refusal. Each variable gets one row, with its place and its own cure."""

from collections.abc import Iterable
from typing import NamedTuple

# In these texts, {name} stands for the variable, and {code} for a piece of the script. A recovery
# from a wrong position trains on other data or at other rates, so only `_OR_ACCEPT` offers to
# accept a loss, and no text about a position has it.
_OR_ACCEPT = ' If it serves only a log, you may call `job.mark_handled("{name}")` instead.'
_IN_STATE = (
    "Create `kept = resilient.State({name}={code})` before job.protect(), pass it to that call, "
    "and write `kept.{name}` in place of `{name}`, also where you reset it."
)
ASSIGNED = f"keeps its value from one step to the next. {_IN_STATE}{_OR_ACCEPT}"
STEP_COUNT = f"is a count. If it counts the steps, begin it at `job.step`. Otherwise: {_IN_STATE}"
BATCH_COUNT = (
    "is a count. If it counts the batches of an epoch, begin it at the `num_done` of the loader. "
    f"Otherwise: {_IN_STATE}"
)
SWITCHED = (
    "gets another object in some turns of the loop. Assign it in each turn, as under "
    "`if epoch >= 1:` in place of `if epoch == 1:`."
)
CHANGED = (
    "is created during the training, and changes from step to step. Create it before the first "
    f"loop, and reset it in place if each epoch needs a new one.{_OR_ACCEPT}"
)
_OF_WEIGHTS = "is computed from the weights, which are newer after a fault."
OF_EPOCH = f"{_OF_WEIGHTS} {_IN_STATE}{_OR_ACCEPT}"
OF_SETUP = f"{_OF_WEIGHTS} Compute it before job.protect().{_OR_ACCEPT}"
UNPROTECTED = "has a state that the training changes. Pass it to job.protect()."
ITERATOR = (
    "would begin again at its first item. Read its data through job.loader(), and pass that loader "
    "to job.protect(). For an evaluation, begin a new pass over the data each time."
)
BATCH_POSITION = (
    "would begin again, while the batches continue. Write `{code}`. If the count decides when the "
    "optimizer steps, also pass accumulate= to job.loader()."
)
EPOCH_POSITION = "would begin again, while the epochs continue. Use the number of the epoch."
STEP_POSITION = "would begin again, while the steps continue. Write `{code}`."
OF_MICROBATCHES = (
    "begins at `job.step`, which counts optimizer steps, but advances faster. Put all microbatches "
    "of a step into one pass of the loop."
)
AFTER_COMMIT = (
    "changes after job.commit(), so the checkpoint of the step lacks this change. Move the change "
    "before that call."
)
OF_OBJECTS = CHANGED, UNPROTECTED, ITERATOR
"""The texts about an object, which may have other names in other functions."""

_MAX_FIRST_VALUE_CHARS = 40


class Carried(NamedTuple):
    """A variable that a fault would reset.

    Attributes:
        place: a file and a line.
        text: one of the texts above.
    """

    name: str
    place: str
    text: str
    code: str = "None"

    def row(self) -> str:
        is_long = _IN_STATE in self.text and len(self.code) > _MAX_FIRST_VALUE_CHARS
        text = self.text.format(name=self.name, code="..." if is_long else self.code)
        return f'  "{self.name}" at {self.place} {text}'


def refusal_of(variables: Iterable[Carried]) -> str:
    heading = "a recovery could not restore these variables of the training loop:"
    return "\n".join([heading, *(variable.row() for variable in variables)])
