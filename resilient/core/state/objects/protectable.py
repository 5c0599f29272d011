"""The interface with which modules, optimizers, loaders and a script's objects give their state."""

from collections.abc import Mapping
from itertools import repeat
from operator import is_
from typing import Any

from torch import Tensor

from resilient.errors import ConfigError


class Protectable:
    """Base class of an object with large tensors that is neither a module nor an optimizer.

    `job.protect` copies the state of any other object for each checkpoint, and cannot reshard it.
    The tensors of this one are treated like the parameters of a module. They are kept by reference,
    follow a new mesh, and have their names in a checkpoint:

        class Average(resilient.Protectable):
            def __init__(self, model):  # without the wrapper of DDP, which changes the names
                self.weights = {k: p.detach().clone() for k, p in model.named_parameters()}
                self.num_updates = 0

            def tensors(self):
                return self.weights

            def state_dict(self):
                return {"num_updates": self.num_updates}

            def load_state_dict(self, state):
                self.num_updates = state["num_updates"]

    Protect the object on all ranks. Change its tensors in place, between `optimizer.step()` and the
    end of the step. After a change at another time, a fault returns to a memory checkpoint.
    """

    def tensors(self) -> Mapping[str, Tensor]:
        """Return the tensors by name, and not copies or new views. This is called often.

        A restore writes into them. So all of them must exist at `job.protect`, and keep their
        shapes and dtypes. With FSDP2 or `parallel=`, a tensor that differs between the ranks must
        be a DTensor. A pipeline stage uses the names of the whole model.
        """
        return {}

    def state_dict(self) -> Any:
        """Return all other values, which are copied for each checkpoint.

        They may be numbers, strings, arrays, tensors with one element, and containers of these.
        They must be equal on all ranks. The job compares them at times, and ends if they differ.
        """
        raise NotImplementedError

    def load_state_dict(self, state: Any) -> None:
        """Take a result of `state_dict`. The tensors already have the values of the same step.

        A recovery may call this several times, so it must not change the tensors.
        """
        raise NotImplementedError


def check_methods(name: str, value: Protectable) -> None:
    """Raise ConfigError now if a recovery would find that an object is incomplete."""
    for method in (Protectable.state_dict, Protectable.load_state_dict):
        if getattr(type(value), method.__name__) is method:
            raise ConfigError(
                f"{name} is a Protectable, but lacks {method.__name__}(): define this method, even "
                "if the object has only tensors"
            )


def tensors_of(name: str, value: Protectable) -> Mapping[str, Tensor]:
    """Return the tensors of an object. Raise ConfigError if it gives anything else."""
    found = value.tensors()
    if not isinstance(found, Mapping) or not all(map(isinstance, found.values(), repeat(Tensor))):
        raise ConfigError(f"{name}.tensors() must return a dict with only tensors as its values")
    if not all(map(is_, found.values(), value.tensors().values())):  # a restore could miss them
        raise ConfigError(
            f"{name}.tensors() returns new tensors in each call: return those that the object "
            "keeps, without detach() or clone()"
        )
    return found


class Replicated(Protectable):
    """Base class of the runtime's own protected objects, such as its loaders."""
