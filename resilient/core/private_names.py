"""Finds out at the start whether another package still has the private names that we use.

Many of these names are used only after a fault, or with a default for objects of other classes. A
release without such a name would fail after days, or would silently skip a part of a recovery. So
torch_private/names.py and frameworks/names.py list all names, each in one of two ways:

* A job is refused if it lacks a name that its safety needs (`require`).
* A `Feature` only saves time or helps to explain a fault. If it lacks a name or fails, one line
  says so, and the job runs without it.
"""

import functools
import importlib.util
import os
import pkgutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from importlib.machinery import PathFinder
from types import CodeType
from typing import Any

from resilient.errors import ConfigError
from resilient.notices import warn

Names = Mapping[str, str]
"""Names with spaces between them, by their place.

There are two kinds of places:

* "torch.nn:Module" is an object, which must have the names as attributes.
* "torch/nn/modules/module" is a module, whose code must use the names. This finds the attributes of
  objects that do not exist yet, and needs no import.
"""


def missing(names: Names) -> list[str]:
    """Return the names that do not exist, each with its place."""
    return [
        f"{name} in {place.replace('/', '.').replace(':', '.').rstrip('.')}"
        for place, words in names.items()
        for name in _missing_in(place, words)
    ]


def require(names: Names) -> None:
    """Raise ConfigError unless all names exist."""
    if lacks := missing(names):
        more = f", and {len(lacks) - 1} further private names" if len(lacks) > 1 else ""
        raise unsupported(f"lacks {lacks[0]}{more}", lacks[0].split()[-1].partition(".")[0])


def unsupported(problem: str, package: str) -> ConfigError:
    """Return the error for a release that safety does not allow."""
    return ConfigError(
        f"this release of {package} {problem}, so a job could not recover safely: install a "
        f"release of {package} that resilient supports, or upgrade resilient"
    )


class Feature:
    """Something without which a job computes the same.

    Args:
        loss: a sentence that says what the user loses without it.
    """

    def __init__(self, loss: str, names: Names) -> None:
        self.names, self._loss = names, loss
        self._has_failed = False

    def is_usable(self) -> bool:
        """Return whether all names exist, and no attempt has failed."""
        if lacks := missing(self.names):
            self._fail(f"there is no {lacks[0]}")
        return not self._has_failed

    @contextmanager
    def attempt(self) -> Iterator[None]:
        """Let an error end only this block. The first error in a process prints a line."""
        try:
            yield
        except Exception as error:
            self._fail(f"of {error!r}")

    def _fail(self, reason: str) -> None:
        if not self._has_failed:
            self._has_failed = True
            warn(self._loss, f"{self._loss}, because {reason}. The job continues")


@functools.cache  # forked workers inherit the results, and a recovery repeats no search
def _missing_in(place: str, words: str) -> list[str]:
    try:
        if ":" in place:
            owner = pkgutil.resolve_name(place)
            return [name for name in words.split() if not hasattr(owner, name)]
        package, *folders, module = place.split("/")
        spec: Any = importlib.util.find_spec(package)
        paths = [os.path.join(location, *folders) for location in spec.submodule_search_locations]
        spec = PathFinder.find_spec(module, paths)
        used = set(_names_in(spec.loader.get_code(module)))
    except ImportError, AttributeError:  # the place itself is gone
        used = set()
    return [name for name in words.split() if name not in used]


def _names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names_in(constant)
        elif isinstance(constant, str):
            yield constant
