"""The interfaces through which an extension takes part in the life of the protected state.

A generation calls the hooks of each `StateExtension` in this order:

    Protected.protect   own_objects, report, agree, restored
    each checkpoint     check_copy

All ranks call them at the same points, so those of `Protected.protect` may run collectives.
"""

from collections.abc import Iterable, Mapping, Set
from typing import Protocol

from resilient.core.extensions import ByType
from resilient.core.protocol.model import ResumePoint
from resilient.core.state.objects.protectable import Replicated
from resilient.core.state.parts import Part


class CopyCheck(Protocol):
    """A scan that must find nothing before a copy counts as a checkpoint. It runs in any thread."""

    def read_host(self) -> None:
        """Read the tensors on the CPU, which may change afterwards."""

    def objection(self) -> object:
        """Wait for the scan. Return None, or a reason whose `str` the user can read."""


class StateExtension:
    """The part of an extension that lives as long as the `Protected` state of a process.

    The factory `state_extension(protected, settings)` returns a tuple of them. Every hook does
    nothing by default.
    """

    # ------------------------------------------------------------ the restore

    def own_objects(self) -> Mapping[str, Replicated]:
        """Return objects that are protected together with those of the script.

        Checkpoints store their names, so these must not change.
        """
        return {}

    def report(self) -> bytes:
        """Return a few bytes for the other ranks, whose nodes may have other options or files."""
        return b""

    def agree(self, reports: Set[bytes]) -> None:
        """Take the different results of `report` on all ranks. Empty ones are left out."""

    def restored(self, resume_point: ResumePoint) -> None:
        """Complete the restore, which all ranks have accepted. No copy has been made yet."""

    # ------------------------------------------------------------ the checkpoints

    def check_copy(self, part: Part) -> CopyCheck | None:
        """Begin to scan a part that is to become a checkpoint. This must not wait for a device."""
        return None


class StateExtensions(ByType):
    """The extensions of one state. The methods call a hook of each, and combine the results."""

    def __init__(self) -> None:
        super().__init__()
        self.each: tuple[StateExtension, ...] = ()

    def add(self, extensions: Iterable[StateExtension]) -> None:
        self._objects = self.each = (*self.each, *extensions)

    def reports(self) -> tuple[tuple[str, bytes], ...]:
        """Return the reports by class, because another node may lack an extension."""
        pairs = ((type(extension).__name__, extension.report()) for extension in self.each)
        return tuple((name, report) for name, report in pairs if report)

    def agree(self, of_ranks: Iterable[tuple[tuple[str, bytes], ...]]) -> None:
        """Take the results of `reports` on all ranks."""
        pairs = {pair for reports in set(of_ranks) for pair in reports}
        for extension in self.each:
            extension.agree({report for name, report in pairs if name == type(extension).__name__})

    def check_copy(self, part: Part) -> list[CopyCheck]:
        return [check for extension in self.each if (check := extension.check_copy(part))]


def objection_of(checks: Iterable[CopyCheck]) -> object:
    """Wait for these checks, and return the first reason against their copy, or None."""
    return next(filter(None, (check.objection() for check in checks)), None)
