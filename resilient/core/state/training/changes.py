"""Keeps what a script has changed since the start that wrote its checkpoint.

A job that starts from disk may have new objects, or other hyperparameters; see settings.py. The
user is told of each change, and the code that runs again before the first step must not undo it.
"""

from resilient.core.state.objects.values import load
from resilient.core.state.small_state.record import EpochStart
from resilient.core.state.training import settings
from resilient.core.state.training.live import LiveState


class ScriptChanges:
    """The differences between the script and its checkpoint, until the first step.

    Attributes:
        new_settings: the hyperparameters that the script has changed. It is None until
            `keep_settings` has looked for them.
    """

    def __init__(self, live: LiveState) -> None:
        self._live = live
        self._changes: list[str] = []
        self._restored_settings: settings.Settings = {}  # only at a start from disk
        self.new_settings: settings.Settings | None = None

    def clear(self) -> None:
        """Forget what was noted, because a restore begins that finds the changes again."""
        self._changes = []

    def read_restored(self) -> None:
        """Remember the hyperparameters that a start from disk has restored."""
        assert self._live.registry is not None
        self._restored_settings = settings.settings_of(self._live.registry.read_schedules())

    def release(self) -> None:
        self._restored_settings, self.new_settings = {}, None

    def keep_settings(self) -> None:
        """At a start from disk, keep what the script has changed in its schedules since `protect`.
        `Replay` does not undo it. A second call does nothing."""
        if (
            self._restored_settings
            and self.new_settings is None
            and self._live.registry is not None
        ):
            now = settings.settings_of(self._live.registry.read_schedules())
            self.new_settings = settings.changed(self._restored_settings, now)

    def read_rates(self, start: EpochStart, *, keeps_new: bool = False) -> settings.Settings:
        """Return the hyperparameters that the code before the batches of an epoch has set. They
        replace those of `keep_settings`.

        Args:
            keeps_new: this code has run before, in an earlier start. Keep the values that it sets
                otherwise now.
        """
        assert self._live.registry is not None
        first = settings.settings_of(load(start.schedules), with_schedulers=False)
        now = settings.settings_of(self._live.registry.read_schedules(), with_schedulers=False)
        if self.new_settings is not None:
            kept = {k: data for k, data in self.new_settings.items() if now.get(k, data) == data}
            new = settings.changed(first | start.rates, now) if keeps_new else {}
            self.new_settings = kept | new
        return dict(now.items() - first.items())

    def compare_rates(self, start: EpochStart) -> tuple[settings.Settings, settings.Settings]:
        """Return the hyperparameters after the first run of the code before the batches, and those
        after its repetition."""
        assert self._live.registry is not None
        before = settings.settings_of(load(start.schedules), with_schedulers=False) | start.rates
        now = settings.settings_of(self._live.registry.read_schedules(), with_schedulers=False)
        return before, now

    def describe_dropped_rates(self, start: EpochStart) -> list[str]:
        """Return in words the changed hyperparameters that `read_rates` has not kept."""
        before, now = self.compare_rates(start)
        dropped = settings.changed(before | (self.new_settings or {}), now)
        return settings.describe(before, dropped)

    def note(self, changes: list[str]) -> None:
        """Note in words how the script differs from the checkpoint of an earlier start."""
        self._changes += changes

    @property
    def are_found(self) -> bool:
        """Whether `take` would return a change."""
        return bool(self._changes or self.new_settings)

    def take(self) -> list[str]:
        """Return all these changes, and forget them, because the next checkpoint includes them."""
        changes = self._changes + settings.describe(
            self._restored_settings, self.new_settings or {}
        )
        self._changes, self._restored_settings, self.new_settings = [], {}, None
        return list(dict.fromkeys(changes))
