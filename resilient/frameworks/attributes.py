"""Attributes that a script changes while a framework trains, such as counters and settings."""

from collections import Counter
from collections.abc import Iterable
from typing import Any, NamedTuple

from resilient.adapter import Attributes
from resilient.frameworks.names import packages_of

_BASES = ("builtins", "abc", "typing", "torch")

NAME = "attributes"
"""The name under which an adapter protects the result of `script_attributes`."""


class ProgramParts(NamedTuple):
    """The parts that a program adds to its framework, as programs.py knows them.

    Attributes:
        without_state: the modules whose objects only log, or only create other objects.
        restored: further attributes of the trainer's state, which all ranks share.
        skipped: the attributes of the trainer or of its state that are no state.
    """

    without_state: set[str]
    restored: set[str]
    skipped: set[str]


OF_PROGRAM = ProgramParts(set(), set(), set())


def script_attributes(
    objects: Iterable[Any], frameworks: tuple[str, ...], **settings: Any
) -> Attributes:
    """Return the attributes of the objects of the script, and the settings of all others.

    Args:
        objects: the trainer or its callbacks, in the same order in each call of the train function.
        frameworks: the packages whose state the adapter restores itself.
        settings: further objects of which only the settings count, whatever their classes are.
    """
    known, owners = {*frameworks, *_BASES, "resilient"}, {}
    for name, value in by_class(objects).items():
        if not known.issuperset(packages := packages_of(value)):
            owners[name] = value
        elif packages[0] in frameworks:
            settings[name] = value
    frameworks = *frameworks, *OF_PROGRAM.without_state
    return Attributes(owners, frameworks, settings, OF_PROGRAM.skipped)


def by_class(objects: Iterable[Any]) -> dict[str, Any]:
    """Return the objects by names that stay the same if the script adds one of another class."""
    named, counts = {}, Counter[str]()
    for value in objects:
        name = type(value).__name__
        named[f"{name}{counts[name]}"] = value
        counts[name] += 1
    return named
