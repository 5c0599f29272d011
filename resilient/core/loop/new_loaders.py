"""Lets a loader that an epoch creates before its batches take the place of the protected ones.

A script may choose another resolution or batch size in this way. But it may also create a loader
for an evaluation there, and nothing tells the two apart before an optimizer steps. So each pass
over such a loader is *tentative* at first: the loader notes all that a recovery needs, but the
steps know nothing of it. The first optimizer step adopts the pass, and begins the epoch's batches.

A recovery runs the code before the batches again, which creates the same loaders in the same order.
So the number of a loader in its epoch, and the number of its pass, show which pass continues.
"""

from typing import Any, Protocol

import msgspec
import torch
from torch.utils.hooks import RemovableHandle

from resilient.core.data.base import BaseLoader
from resilient.core.data.variables import Writes
from resilient.core.loop.steps import StepPhase, Steps
from resilient.core.state.small_state.rank_state import RankState
from resilient.errors import ConfigError

_NAME = "new loader "


class LoaderHooks(Protocol):
    """The members of `BatchHooks` that a new loader needs."""

    loader: BaseLoader
    writes: Writes
    name: str
    trains: bool
    is_tentative: bool

    @property
    def protected(self) -> bool: ...
    @property
    def has_peers(self) -> bool: ...
    @property
    def is_resized(self) -> bool: ...
    @property
    def has_unused_batch(self) -> bool: ...
    def keep_size(self, why: str) -> None: ...
    def announce_step(self, *, is_last: bool) -> None: ...
    def confirm_pass(self) -> None: ...
    def end_protection(self) -> None: ...


class NewLoaders:
    """The loaders that the current epoch has created before its batches.

    Attributes:
        protected: the protected objects by their ids, once `job.protect` has been called.
        watched: has the `writes` of each loader that is protected now.

    Args:
        rank_state: keeps the position of each rank.
    """

    def __init__(self, steps: Steps, rank_state: RankState) -> None:
        self.protected: dict[int, Any] = {}
        self.watched: list[Writes] = []
        self._steps, self._rank_state = steps, rank_state
        self._hooks: list[RemovableHandle] = []
        self._names: dict[LoaderHooks, str] = {}
        self._num_passes: dict[LoaderHooks, int] = {}
        self._adopted: list[LoaderHooks] = []
        self._saved: dict[str, Any] = {}  # the states whose passes have not begun again yet

    @property
    def loaders(self) -> list[BaseLoader]:
        """The loaders on which the epoch trains."""
        return [hooks.loader for hooks in self._adopted]

    @property
    def are_expected(self) -> bool:
        """Whether the epoch has trained on a loader that the script has not read again yet."""
        return bool(self._saved)

    def add(self, hooks: LoaderHooks) -> None:
        """Note a loader that the script has just created."""
        steps = self._steps
        if steps.optimizers and steps.phase is StepPhase.BEFORE_BATCHES:
            if not steps.strategy.ends_with_update and not self._hooks:  # no vote precedes it
                self._hooks = [
                    optimizer.register_step_pre_hook(lambda *_: self.adopt())
                    for optimizer in steps.optimizers
                ]
            self._names[hooks] = name = f"{_NAME}{len(self._names) + 1}"
            self._num_passes[hooks] = 0
            if name in self._saved:  # the script may ask for this number before the pass
                hooks.loader.num_restored = self._saved[name]["num_done"]

    def begin_pass(self, hooks: LoaderHooks) -> None:
        """Handle a new iterator of any loader, before it reads or draws anything."""
        if self._steps.phase is not StepPhase.BEFORE_BATCHES:
            return
        for other in self._names:  # the script has only peeked at their batches
            if other.is_tentative and (other is hooks or other.has_unused_batch or hooks.protected):
                self.withdraw(other)
        if hooks not in self._names or hooks in self._adopted:
            return
        self._num_passes[hooks] += 1
        name, loader = self._names[hooks], hooks.loader
        if loader.has_prepared_order:
            return  # an evaluation would read it in another way
        if name in self._saved and self._saved[name]["pass"] == self._num_passes[hooks]:
            self._protect(hooks, self._saved.pop(name)["state"])
        elif name not in self._saved and torch.is_grad_enabled():
            self._protect(hooks, None)

    def _protect(self, hooks: LoaderHooks, state: dict[str, Any] | None) -> None:
        """Let a pass continue from a state. Without one, it is tentative."""
        loader = hooks.loader
        hooks.name, hooks.trains, hooks.is_tentative = self._names[hooks], True, state is None
        loader.num_restored = 0
        loader.end_epoch()  # the script may have read it before
        loader.watch_writes(hooks.name, self.protected)
        self.watched.append(hooks.writes)
        if state is not None:
            self._adopt(hooks)
            loader.load_state_dict(state)
        if state is not None or loader.is_kept:  # a built loader has nothing to compare otherwise
            loader.begin_training(hooks.name)

    def _adopt(self, hooks: LoaderHooks) -> None:
        """Let the loader belong to the state. Collective.

        Raises:
            ConfigError: the job has another size already, which this loader cannot serve.
        """
        self._adopted.append(hooks)
        if hooks.has_peers:
            hooks.loader.compare_data()
        if why := hooks.loader.why_fixed():
            if hooks.is_resized:
                raise ConfigError(f"the job has changed its size, but the {hooks.name} {why}")
            hooks.keep_size(f"the {hooks.name} {why}")

    def adopt(self) -> None:
        """Confirm the tentative passes whose batches an optimizer is about to use. Collective."""
        if self._steps.phase is not StepPhase.BEFORE_BATCHES:
            return
        used = [hooks for hooks in self._names if hooks.is_tentative and hooks.has_unused_batch]
        for hooks in used:
            hooks.confirm_pass()
            self._steps.reached("batch")
            self._adopt(hooks)
            hooks.announce_step(is_last=hooks.loader.is_at_end)

    def withdraw(self, hooks: LoaderHooks) -> None:
        """Let a loader be one for an evaluation again."""
        own = self._rank_state.of_loaders.items()
        names = hooks.name, _name_of_writes(hooks)
        self._rank_state.of_loaders = {name: data for name, data in own if name not in names}
        self._release(hooks)

    def _release(self, hooks: LoaderHooks) -> None:
        self.watched.remove(hooks.writes)
        hooks.end_protection()

    def check_continued(self) -> None:
        """Raise ConfigError if a step begins, although a restored pass has not begun again."""
        for name in self._saved:
            raise ConfigError(
                f"this epoch has trained on its {name}, but now it reads another one. Create the "
                "same loaders before the batches of an epoch, also after an interruption"
            )

    def begin_epoch(self) -> None:
        """Forget the loaders. If their epoch was cut short, the next ones continue for them."""
        saved = self.state_dict()
        self.end_epoch(keeps_positions=True)
        self._saved = saved

    def end_epoch(self, *, keeps_positions: bool = False) -> None:
        """Let all new loaders be for an evaluation, because their epoch is over."""
        for hooks in (hooks for hooks in self._names if hooks.protected):
            is_kept = keeps_positions and hooks in self._adopted
            self._release(hooks) if is_kept else self.withdraw(hooks)
            if not hooks.loader.is_kept:  # the script may use its own one again
                hooks.loader.release()
        self._names, self._num_passes, self._adopted, self._saved = {}, {}, [], {}

    def close(self) -> None:
        """Release the objects of the script, because the call of the train function is over."""
        self.protected, self._names, self._num_passes, self._adopted = {}, {}, {}, []
        for hook in self._hooks:
            hook.remove()
        self.watched, self._hooks = [], []

    # ------------------------------------------------------------ the state

    def keep_writes(self) -> None:
        """Put what the steps have changed in the loaders into the small state."""
        for hooks in self._adopted:
            data = msgspec.msgpack.encode(hooks.writes.read())
            self._rank_state.of_loaders = self._rank_state.of_loaders | {
                _name_of_writes(hooks): data
            }

    def restore_writes(self, hooks: LoaderHooks) -> None:
        """Undo `keep_writes`, because the restored pass has found its position."""
        if data := self._rank_state.of_loaders.get(_name_of_writes(hooks)):
            hooks.writes.write(msgspec.msgpack.decode(data))

    def state_dict(self) -> dict[str, Any]:
        """Return the positions by the names of the loaders."""
        return self._saved | {
            hooks.name: {
                "pass": self._num_passes[hooks],
                "num_done": hooks.loader.num_done,
                "state": hooks.loader.state_dict(),
            }
            for hooks in self._adopted
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Take the entries that `state_dict` has added to a state."""
        self._saved = {name: entry for name, entry in state.items() if name.startswith(_NAME)}
        for hooks in self._adopted:
            if hooks.name in self._saved:
                hooks.loader.load_state_dict(self._saved.pop(hooks.name)["state"])


def _name_of_writes(hooks: LoaderHooks) -> str:
    return f"{hooks.name} writes"
