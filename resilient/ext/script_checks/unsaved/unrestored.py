"""Decides which values of the script a recovery may have lost, and passes them to `suspect`.

A suspicion costs only some repeated steps, so the rule is simple: **a value is suspected if no
restore reaches it, and it has changed since `job.protect` or cannot be compared.** The evidence for
a change has four sources:

* **The record.** A commit copies the changed attributes, and lists those that it cannot copy. So
  each process that restores the record knows them.
* **Two surveys,** at `job.protect` and when the call is interrupted. They cover the global
  variables, and the *surroundings* of the protected objects: closures, classes, threads, native
  objects, and the attributes of objects with a `state_dict()` of the script. A checkpoint on disk
  may outlive all ranks, so the surroundings are also compared when one is written.
* **The hooks and the gradients** that outlive a step; see hooks.py and gradients.py. The code
  between `job.protect` and the loop runs in each call. So a hook without state that appears before
  the first commit is suspected only if the next call lacks it at its first optimizer step.
* **No evidence.** A rank that was killed could not make its second survey. So the next process
  suspects all that may change in the surroundings, and the attributes that are too large for a step
  to compare them. Usual scripts have none of these. For global variables, it relies on the other
  ranks, and on the check of the loop's variables.

The state of a library or a framework is not watched, because its own resume loses it, too.
"""

import inspect
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import ExitStack, suppress
from itertools import islice, takewhile
from types import FunctionType, ModuleType
from typing import Any

from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from resilient.core.checks.suspicions import suspect
from resilient.core.state.objects.attributes import MODELS, Attributes
from resilient.core.state.objects.optimizers import ProtectedOptimizer
from resilient.core.state.objects.plain import Fields, has_state_dict
from resilient.core.state.objects.shard import Shard, shards_in
from resilient.core.state.objects.values import is_plain_object
from resilient.core.state.objects.walk import (
    CODE,
    FRAMEWORKS,
    UNREADABLE,
    Classifier,
    Fate,
    Ruling,
    attributes_of,
    is_of_process,
    is_of_runtime,
    script_values_in,
    walk,
)
from resilient.core.state.small_state.rank_state import RankState, is_comparison_due
from resilient.core.torch_private.tensors import parameters_in
from resilient.core.torch_private.waits import never_compile
from resilient.errors import ConfigError
from resilient.ext.script_checks.unsaved.gradients import CarriedGradients
from resilient.ext.script_checks.unsaved.hooks import ScriptHooks
from resilient.ext.script_checks.unsaved.survey import MAX_PARTS, UNREAD, Survey, Variables
from resilient.ext.script_checks.unsaved.variables import GlobalVariables, is_of_script

MAX_COST_AROUND, MAX_COST_GLOBAL = 1 << 26, 1 << 30
"""The limits for a survey of the surroundings and of the global variables; see `ValueScan.cost`."""

_MAX_PATHS = 4
_PROTECT = (
    "If the training needs it, keep it in a buffer or a resilient.State, or pass it to "
    "job.protect() under a name of its own"
)
_SAVE = "If the training needs it, add it to state_dict() and load_state_dict()"

# Each reason with its advice.
_CHANGED = "the loop has changed it without protection", _PROTECT
_UNCOPIED = "it has changed, and it is too large or cannot be copied", _PROTECT
_LATE = "it is large, so its first change was found too late", _PROTECT
_UNCOMPARED = "it is too large to be compared, or cannot be read", _PROTECT
_UNSEEN = "its rank has ended before it could compare the value", _PROTECT
_NOT_LOADED = "the state_dict() or the load_state_dict() of its object leaves it out", _SAVE
_REPLACED = "the setup creates a module of another class there", "Create it before job.protect()"
_HOOKS = (
    "the setup registers other hooks",
    "Register each hook before job.protect(), and let it test job.step",
)
_IN_NEW_HOOK = "it belongs to a hook that was registered after job.protect()", _PROTECT
_CARRIED = (
    "the script carries its gradients from one step into the next one",
    "If the training needs them, add them up in a protected tensor",
)


class UnrestoredValues:
    """The suspicions of one process. This is a `FieldWatcher`.

    Attributes:
        variables: None: only the surroundings are compared.

    Args:
        rank_state: is watched from now on. Until the first commit, its `early_hooks` are those of
            the restored record.
    """

    def __init__(self, rank_state: RankState) -> None:
        self.variables: GlobalVariables | None = None
        self._rank_state = rank_state
        rank_state.fields.watch(self)
        self._until_step = ExitStack()
        self._call: _WatchedCall | None = None
        self._has_looked = False  # at the end of the last call
        self._expected: set[str] = set()  # the changes that a `load_state_dict()` must bring back
        self._suspected: dict[str, str] = {}  # in this call, each path with its reason

    def attach(
        self,
        objects: Mapping[str, Any],
        kept: list[Attributes],
        parts: Mapping[str, Any],
        classifier: Classifier,
        optimizers: Collection[ProtectedOptimizer],
    ) -> None:
        """Make the first survey, before the objects are restored."""
        self.detach(is_interrupted=False)
        self._call = _WatchedCall(objects, kept, parts, classifier, optimizers, self.variables)
        self._suspected = {}

    def restored(self, *, is_start: bool = False) -> None:
        """Suspect what the restore of a step has not brought back.

        Args:
            is_start: the step comes from a checkpoint of an earlier start.
        """
        call = self._call
        assert call is not None
        call.has_state = True
        for watcher in call.kept:
            self._suspect(watcher.lost(), _UNCOPIED)
        is_blind = not self._has_looked and not is_start
        now = call.survey(finds_variable=is_blind)
        loaded = now.changes_since(call.first)
        self._suspect(self._expected - loaded, _NOT_LOADED)
        if is_blind:
            unseen = now.variable - loaded
            self._suspect(unseen - call.saved_among(unseen, now), _UNSEEN)
            self._suspect(call.unseen(), _UNSEEN)
        if self._rank_state.early_hooks:
            for optimizer in call.optimizers.values():
                handle = optimizer.register_step_pre_hook(self._check_early_hooks)
                table: Any = self._until_step.enter_context(handle).hooks_dict_ref()
                table.move_to_end(
                    handle.id, last=False
                )  # a later suspicion would miss this recovery

    def _check_early_hooks(self, *_: Any) -> None:
        if self._call is not None:
            self._suspect(set(self._rank_state.early_hooks) - self._call.hooks.changed(), _HOOKS)

    def follow_modules(self) -> None:
        """Watch the parts that the script has put into its modules."""
        if (call := self._call) is not None:
            call.follow_modules()
            for watcher in call.kept:
                self._suspect(watcher.replaced, _REPLACED)

    def before_commit(self, step: int) -> None:
        if is_comparison_due(step):
            self.look()

    def commit(self, step: int) -> None:
        """End a step, whose fields have been read."""
        if (call := self._call) is not None:
            if not call.has_committed:
                self._until_step.close()
                self._check_early_hooks()
                self._rank_state.early_hooks = tuple(sorted(call.hooks.changed()))
                self._suspect(call.state_in_new_hooks(), _IN_NEW_HOOK)
                call.hooks.accept()
            call.commit(has_looked=is_comparison_due(step))
            self._suspect(call.hooks.changed(), _HOOKS)
            self._suspect(call.gradients.carried, _CARRIED)

    def look(self, *, is_checkpoint: bool = False) -> None:
        """Compare the large attributes, so that a changed one is copied from now on."""
        if (call := self._call) is not None:
            self._suspect(call.look(), _LATE)
            if is_checkpoint:
                self._compare_surroundings(call, is_final=False)

    def detach(self, *, is_interrupted: bool) -> None:
        """End a call of the train function, and make the second survey if another call follows."""
        if (call := self._call) is None:
            return
        call.gradients.close()
        self._until_step.close()
        if call.has_state:  # else the result of the call before still counts
            self._has_looked, self._expected = False, set()
        if call.has_state and is_interrupted:
            with suppress(ConfigError, RuntimeError):  # the fault may be one of the device
                self._look_at_all(call)
        self._call = None

    def _look_at_all(self, call: _WatchedCall) -> None:
        self._suspect(call.gradients.carried, _CARRIED)
        self.look()
        for watcher in call.kept:
            self._suspect(watcher.uncompared(was_compared=True), _UNCOMPARED)
        now = self._compare_surroundings(call, is_final=True)
        if call.first_globals is not None and (found := call.survey_globals(now)) is not None:
            self._suspect(found.changes_since(call.first_globals), _CHANGED)
            self._suspect(found.unread(), _UNCOMPARED)
        self._has_looked = True

    def fates(self) -> Iterator[tuple[str, Ruling]]:
        """Yield a ruling for each path outside of the attributes that a fault would now lose."""
        self.look(is_checkpoint=True)
        return ((path, Ruling(Fate.LEFT_OUT, why)) for path, why in self._suspected.items())

    def _compare_surroundings(self, call: _WatchedCall, *, is_final: bool) -> Survey:
        now = call.survey()
        changed, unread = now.changes_since(call.first), now.unread() if is_final else set()
        saved = call.saved_among(changed | unread, now)
        declared = call.declared_among(changed)
        if is_final:
            self._expected = (changed & saved) - unread - call.first.unread()
        self._suspect(declared - saved, _NOT_LOADED)
        self._suspect(changed - declared, _CHANGED)
        self._suspect(unread - saved, _UNCOMPARED)
        return now

    def _suspect(self, paths: Iterable[str], reason: tuple[str, str]) -> None:
        """Suspect each new path. Many parts of one variable get the path that they share."""
        # A list stands for its elements.
        if reason in (_CHANGED, _UNSEEN, _NOT_LOADED, _IN_NEW_HOOK):
            paths = {re.sub(r"(\.\d+)+$", "", path) for path in paths}
        by_variable = defaultdict(list)
        for path in sorted(path for path in paths if path not in self._suspected):
            self._suspected[path], names = reason[0], path.split(".")
            by_variable[tuple(name for name in names[:2] if not name.isdigit())].append(names)
        for group in by_variable.values():
            if len(group) > _MAX_PATHS:
                shared = takewhile(lambda names: len(set(names)) == 1, zip(*group, strict=False))
                group[:] = [[names[0] for names in shared]]
            for names in group:
                suspect(".".join(names), *reason)


class _WatchedCall:
    """The objects of one call of the train function, and their first surveys; see `attach`."""

    def __init__(
        self,
        objects: Mapping[str, Any],
        kept: list[Attributes],
        parts: Mapping[str, Any],
        classifier: Classifier,
        optimizers: Collection[ProtectedOptimizer],
        variables: GlobalVariables | None,
    ) -> None:
        self._objects, self._variables = objects, variables
        # A `ProtectedOptimizer` would keep the parameters alive that the script replaces.
        self.optimizers = {entry.name: entry.optimizer for entry in optimizers}
        self._of_optimizers = [entry.attributes.left_out for entry in optimizers]
        self.kept, self._has_unseen = kept, False  # a step was committed without a `look`
        self.has_state = False  # a step was restored or committed
        self.has_committed = False
        self._params = _parameters_in(objects)
        self.hooks = ScriptHooks(objects, self._params)
        self.gradients = CarriedGradients(objects.values())
        self._with_threads = _with_threads(objects, parts)
        with_state = {name: value for name, value in objects.items() if _declares_state(value)}
        self._declaring = {
            name: value for name, value in with_state.items() if _has_own_class(value)
        }
        self._of_libraries = {
            k: value for k, value in with_state.items() if k not in self._declaring
        }

        restored = [*objects.values(), *(variables.take_left_out() if variables else ())]
        restored += [owner for attributes in kept for owner in attributes.owners.values()]
        restored += [part for optimizer in optimizers for part in optimizer.made_parts()]
        restored += [
            part
            for part in parts.values()
            if not issubclass(type(part), CODE) and classifier.classify(part) != UNREADABLE
        ]
        self._closed = classifier.variant(restored, (*FRAMEWORKS, *MODELS))
        self._classifier = self._closed.with_code(_is_entered)
        self.first, self.first_globals = self.survey(), None
        if variables is not None:
            met: list[Any] = []

            def note(code: Any) -> bool:
                met.append(code)
                return _is_entered(code)

            noting = self._closed.with_code(note)
            self.first_globals = Survey(
                variables.find(met), noting, MAX_COST_GLOBAL, self.first.ids
            )

    def follow_modules(self) -> None:
        self._params = _parameters_in(self._objects)
        self.hooks.follow(self._objects, self._params)

    def commit(self, *, has_looked: bool) -> None:
        self.has_state, self.has_committed, self._has_unseen = True, True, not has_looked
        self.gradients.commit(self._params)
        for watcher in self.kept:
            watcher.has_committed = True

    def look(self) -> list[str]:
        """Return the large attributes whose changes the last commits may lack."""
        late = [path for watcher in self.kept for path in watcher.compare_exactly()]
        return late if self._has_unseen else []

    def survey(self, *, finds_variable: bool = False) -> Survey:
        """Return a survey of the surroundings."""
        groups = self._surroundings()
        return Survey(groups, self._classifier, MAX_COST_AROUND, finds_variable=finds_variable)

    def state_in_new_hooks(self) -> set[str]:
        """Return what may change in the hooks that the first survey lacks."""
        groups = [("", self.hooks.by_path(are_new=True))]
        return Survey(groups, self._classifier, 0, finds_variable=True).variable

    def survey_globals(self, surroundings: Survey) -> Survey | None:
        if self._variables is None:
            return None
        return Survey(self._variables.read(), self._classifier, MAX_COST_GLOBAL, surroundings.ids)

    def _surroundings(self) -> Iterator[Variables]:
        yield from self._declaring.items()
        yield "", self.hooks.by_path()
        yield from ((path, _in_threads(owner)) for path, owner in self._with_threads.items())
        yield from (("", left_out) for left_out in self._of_optimizers)
        for name, optimizer in self.optimizers.items():
            yield name, {"step": inspect.unwrap(type(optimizer).step)}
        for path, param in self._params.items():
            if not isinstance(self._objects[path.partition(".")[0]], nn.Module):
                yield path, vars(param)  # a module restores those of its parameters
        found = [item for watcher in self.kept for item in watcher.surroundings()]
        found += [("", type(value)) for value in self._objects.values()]
        for name, value in self._of_libraries.items():  # such as the functions of a `LambdaLR`
            parts = islice(walk(name, attributes_of(value), self._closed.classify), MAX_PARTS)
            found += [(path, part) for path, part, _ in parts if issubclass(type(part), CODE)]
        for path, part in found:
            if isinstance(part, type):
                yield "", {kind.__qualname__: kind for kind in part.__mro__ if is_of_script(kind)}
            else:
                yield "", {path: part}

    def declared_among(self, paths: Iterable[str]) -> set[str]:
        """Return the paths within the objects whose `state_dict()` decides what is restored."""
        return {path for path in paths if path.partition(".")[0] in self._declaring}

    def saved_among(self, paths: Iterable[str], now: Survey) -> set[str]:
        """Return those of `declared_among` whose content is somewhere in this `state_dict()`."""
        saved, declared = set(), self.declared_among(paths)
        for name in {path.partition(".")[0] for path in declared}:
            try:
                state = self._declaring[name].state_dict()
            except Exception:  # it may need the groups that an abort has ended
                continue
            found = Survey([(name, {"": state})], self._classifier, MAX_COST_AROUND)
            contents = set(found.contents.values())
            for path in (path for path in declared if path.partition(".")[0] == name):
                content = now.contents.get(path)
                is_scan = type(content) is tuple  # a limit may have ended either scan
                if content is None or content in contents or (is_scan and UNREAD in contents):
                    saved.add(path)
        return saved

    def unseen(self) -> set[str]:
        """Return further paths whose changes only the rank that has made the step could see."""
        paths = {path for watcher in self.kept for path in watcher.uncompared(was_compared=False)}
        for name, optimizer in self.optimizers.items():
            # The job never calls this method, so it does not restore what that takes from outside.
            if _reads_global_data(inspect.unwrap(type(optimizer).state_dict)):
                paths.add(f"{name}.state_dict()")
        return paths


def _is_entered(code: Any) -> bool:
    """Return whether a survey enters code. `GlobalVariables` lists the variables of a module."""
    return not issubclass(type(code), ModuleType) and is_of_script(code)


def _reads_global_data(function: Any) -> bool:
    if type(function) is not FunctionType or not is_of_script(function):
        return False
    names = function.__globals__.keys() & function.__code__.co_names
    values = map(function.__globals__.get, names)
    return not all(callable(value) or isinstance(value, ModuleType) for value in values)


def _declares_state(value: Any) -> bool:
    """Return whether the `state_dict()` of an object decides what is restored of it."""
    is_read = isinstance(value, (nn.Module, Optimizer, GradScaler, DataLoader, Fields, Shard))
    return has_state_dict(value) and not is_read and not is_of_runtime(type(value))


def _has_own_class(value: Any) -> bool:
    return any(map(is_of_script, type(value).__mro__))


def _parameters_in(objects: Mapping[str, Any]) -> dict[str, Tensor]:
    """Return each parameter of the modules and of the optimizers under one path."""
    found: dict[int, tuple[str, Tensor]] = {}
    # The framework of a shard keeps its own things in the parameters and in their gradients.
    if not shards_in(objects):
        for name, value in objects.items():
            if isinstance(value, nn.Module):
                found |= {
                    id(param): (f"{name}.{path}", param) for path, param in parameters_in(value)
                }
            elif isinstance(value, Optimizer):
                params = (param for group in value.param_groups for param in group["params"])
                for index, param in enumerate(params):
                    found.setdefault(id(param), (f"{name}.param.{index}", param))
    return dict(found.values())


def _with_threads(objects: Mapping[str, Any], parts: Mapping[str, Any]) -> dict[str, Any]:
    """Return the objects of the process, and the objects that may get one at any time."""
    found = {path: part for path, part in parts.items() if is_of_process(part)}
    for name, owner in objects.items():
        if isinstance(owner, Attributes):
            found |= {f"{name}.{path}": part for path, part in owner.owners.items()}
        elif is_plain_object(owner) and not has_state_dict(owner) and not isinstance(owner, Fields):
            found[name] = owner
    return found


def _in_threads(owner: Any) -> dict[str, Any]:
    """Return the values of the script in an object of the process, or in its attributes."""
    if is_of_process(owner):
        return script_values_in(owner)
    parts = attributes_of(owner).items()
    return {f"{key}.{k}": v for key, part in parts for k, v in script_values_in(part).items()}


never_compile(UnrestoredValues._check_early_hooks, with_callees=True)  # a step may be compiled
