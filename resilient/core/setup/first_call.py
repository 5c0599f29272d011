"""Remembers the world size, the seed and the hyperparameters of the train function's first call.

A script may compute a hyperparameter from the number of ranks. On fewer ranks it then gets another
value, although the global batch stays the same. The first values are a part of the protected state,
so new processes and jobs that continue from a checkpoint know them, too.

A script without a seed may draw its split of the data in the set-up. So each call begins with
random states that follow from the rank and from the *seed of the training*. It serves any number
of ranks, and needs no copy from a lost node.
"""

from collections.abc import Mapping
from typing import Any

from torch import Tensor
from torch.distributed import Store
from torch.optim import Optimizer

from resilient.core.state.objects.protectable import Replicated
from resilient.errors import ConfigError

NAME = "job.first_call"
"""Name of the `FirstCall` object among the protected objects."""

CHOICE = "choice:"
"""The beginning of the keys in `FirstCall.choices`."""

_CLASS = "class"
_EDITED = "edited:"
_SEED_KEY = "first_call/seed"


class FirstCall(Replicated):
    """The values of the first call of the train function. This is a protected object.

    Attributes:
        world_size: see `Job.first_world_size`. It is 0 until this process knows the value.
        seed: the seed of the training, or 0 until this process knows it.
        hyperparameters: a result of `hyperparameters_of`.
        built: the same for the current call.
        choices: the values of choices.py as JSON. Those of this start replace the restored ones.
    """

    def __init__(self) -> None:
        self.world_size = self.seed = 0
        self.hyperparameters: dict[str, str] = {}
        self.built: dict[str, str] = {}
        self.choices: dict[str, str] = {}
        self._edited: dict[str, str] = {}  # what the user has changed, by `_EDITED` and the name

    def offer_seed(self, store: Store) -> None:
        """Put the seed into the store of a generation, if it is known to be that of the state."""
        if self.hyperparameters:
            store.compare_set(_SEED_KEY, "", str(self.seed))  # `set` would not wait for the store

    def fetch_seed(self, store: Store) -> None:
        """Take an offered seed, because a new node may not have the checkpoints. Does not wait."""
        if not self.hyperparameters and store.check([_SEED_KEY]):
            self.seed = int(store.get(_SEED_KEY))

    def note_changes(self, *, is_new_setting: bool) -> str:
        """Return a line about the hyperparameters that differ from the first ones, or "".

        Args:
            is_new_setting: the user has changed them, in an update or for a start with the first
                number of ranks. Later recoveries expect these values.
        """
        first = self.hyperparameters
        new = {name: value for name, value in self.built.items() if first.get(name, value) != value}
        if is_new_setting:
            self._edited = {_EDITED + name: value for name, value in new.items()}
        changes = [
            f"{name} is {value} and was {first[name]}"
            for name, value in new.items()
            if is_new_setting or self._edited.get(_EDITED + name) != value
        ]
        if not changes:
            return ""
        if is_new_setting:
            return (
                f"the optimizer has new arguments: {'; '.join(changes)}. The checkpoint overwrites "
                "them, as load_state_dict() does. To change the rate, write `for group in "
                'optimizer.param_groups: group["lr"] = ...` after job.protect(), or in the '
                "callback at the beginning of a framework's training. Also set the base_lrs of a "
                "scheduler"
            )
        return (
            "the train function builds its optimizer with other hyperparameters than at its first "
            f"call: {'; '.join(changes)}. job.protect() restores the optimizer, but not the "
            "variables of the script. If these values depend on the number of ranks, compute them "
            f"from job.first_world_size, which is {self.world_size}"
        )

    def state_dict(self) -> dict[str, Any]:
        # A flat dictionary is cheap in each commit, and a checkpoint stores it as it is.
        numbers = {"world_size": self.world_size, "seed": self.seed}
        return {**numbers, **self.hyperparameters, **self._edited, **self.choices}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        _check_classes(state, self.built)
        rest = dict(state)
        self.world_size, self.seed = rest.pop("world_size"), rest.pop("seed")
        self.choices = {
            key: rest.pop(key) for key in state if key.startswith(CHOICE)
        } | self.choices
        # `job.epochs` restores this object once more, after `note_changes`.
        edited = {key: rest.pop(key) for key in state if key.startswith(_EDITED)}
        self._edited = edited | self._edited
        self.hyperparameters = rest


def _check_classes(first: Mapping[str, str], built: Mapping[str, str]) -> None:
    """Raise ConfigError if an optimizer has another class than the first one, and also an argument
    that the first one lacks. With torch, its first step would fail."""
    for name in sorted(built.keys() - first.keys()):
        optimizer = name.rpartition(".")[0]
        key = f"{optimizer}.{_CLASS}"
        if key in first and first[key] != built[key]:
            raise ConfigError(
                f"{optimizer} is {built[key]}, but the state to be restored is that of {first[key]}"
            )


def hyperparameters_of(objects: Mapping[str, Any], *, has_stages: bool) -> dict[str, str]:
    """Return the values of each numeric hyperparameter as text, by names such as "optimizer.lr".
    The class of each optimizer counts as one, too.

    Args:
        has_stages: each pipeline stage has its own parameter groups, so only the defaults count.
    """
    found: dict[str, set[str]] = {}
    for name, optimizer in objects.items():
        if not isinstance(optimizer, Optimizer):
            continue
        found[f"{name}.{_CLASS}"] = {type(optimizer).__name__}
        for group in [optimizer.defaults] if has_stages else optimizer.param_groups:
            for key in optimizer.defaults:
                # A scheduler has changed the learning rate already, often to zero.
                value = group.get(f"initial_{key}", group.get(key))
                if isinstance(value, Tensor) and value.numel() == 1:
                    value = value.item()
                numbers = value if isinstance(value, (tuple, list)) else [value]
                if all(isinstance(number, (int, float)) for number in numbers):
                    text = "/".join(f"{number:g}" for number in numbers)
                    found.setdefault(f"{name}.{key}", set()).add(text)
    return {name: ", ".join(sorted(values)) for name, values in found.items()}
