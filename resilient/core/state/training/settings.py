"""The hyperparameters that a script changes when it is started again from a checkpoint.

The checkpoint holds the progress, and the script holds the settings. After a fault, the code
between `job.protect` and the batches runs again, and its changes are undone, because the restored
state includes them. But at a start from disk, this code is where a user sets a new learning rate.
These changes stay, as they do after `load_state_dict` of torch.

A *schedule* is the state of a scheduler, or the hyperparameters of an optimizer; see
`ProtectedObjects.read_schedules`.
"""

from collections.abc import Iterator, Mapping
from typing import Any

from resilient.core.state.objects.values import dump, load

Settings = dict[str, bytes]
"""Encoded values of schedules, by names such as "optimizer.param_groups.0.lr"."""


def settings_of(schedules: Mapping[str, Any], *, with_schedulers: bool = True) -> Settings:
    """Return copies of all values in the schedules."""
    wanted = {
        n: schedule
        for n, schedule in schedules.items()
        if with_schedulers or isinstance(schedule, list)
    }
    return {name: dump(owner[key], name) for name, owner, key in _places(wanted)}


def changed(before: Settings, now: Settings) -> Settings:
    """Return the values that exist in both, but are not the same any more."""
    return {name: data for name, data in now.items() if before.get(name, data) != data}


def apply(settings: Settings, schedules: Mapping[str, Any]) -> None:
    """Write values into the schedules."""
    for name, owner, key in _places(schedules):
        if name in settings:
            owner[key] = load(settings[name])


def describe(before: Settings, settings: Settings) -> list[str]:
    """Return the changes in words."""
    return [
        f"{name} is {load(data)!r} and was {load(before[name])!r}"
        for name, data in settings.items()
        if "._" not in name
    ]


def differences(before: Mapping[str, Any], now: Mapping[str, Any]) -> list[str]:
    """Return in words which of these plain values have changed."""
    return [
        f"{name} is {value!r} and was {before.get(name)!r}"
        for name, value in now.items()
        if before.get(name) != value
    ]


def _places(schedules: Mapping[str, Any]) -> Iterator[tuple[str, dict[str, Any], str]]:
    """Yield the name, the dictionary and the key of each value."""
    for name, schedule in schedules.items():
        owners = {name: schedule}
        if isinstance(schedule, list):
            owners = {f"{name}.param_groups.{i}": group for i, group in enumerate(schedule)}
        for path, owner in owners.items():
            yield from ((f"{path}.{key}", owner, key) for key in owner)
