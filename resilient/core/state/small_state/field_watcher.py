"""The interface through which an extension sees when the fields of the objects are captured."""

from collections.abc import Collection, Iterable, Mapping
from typing import Any, Protocol

from resilient.core.state.objects.attributes import Attributes
from resilient.core.state.objects.optimizers import ProtectedOptimizer
from resilient.core.state.objects.walk import Classifier, Ruling


class FieldWatcher(Protocol):
    """Follows the protected objects through each call of the train function."""

    def attach(
        self,
        objects: Mapping[str, Any],
        kept: list[Attributes],
        parts: Mapping[str, Any],
        classifier: Classifier,
        optimizers: Collection[ProtectedOptimizer],
    ) -> None:
        """Look at the objects before they are restored.

        Args:
            objects: all protected objects by name.
            kept: the attributes of these objects that are restored.
            parts: the objects inside them by path. They are restored, whoever else refers to them.
        """

    def follow_modules(self) -> None:
        """Note that the script has put new parts into its modules."""

    def before_commit(self, step: int) -> None:
        """Prepare for the checkpoint of a step, which reads the fields next."""

    def commit(self, step: int) -> None:
        """End a step, whose fields have been read. Its record is made next."""

    def fates(self) -> Iterable[tuple[str, Ruling]]:
        """Return a ruling for each path outside of the fields that a fault would now lose."""

    def detach(self, *, is_interrupted: bool) -> None:
        """End a call of the train function. The objects still have their last values."""
