"""Keeps the attributes of modules, callbacks and plain objects, which declare no state.

An attribute that has changed since `job.protect` is copied at each checkpoint. All other attributes
stay as the train function has set them. They may depend on the rank, or be too large to copy.
module_attributes.py and plain_object.py have what is special about these two kinds of objects.

walk.py says which parts count, and a `Mark` shows each change of them. A value of the setup that
cannot be copied, such as a configuration with cycles, is left to scope.py, which restores its parts
in place. A new value that cannot be copied is *left out* as far as left_out.py allows, and the
record lists its attribute.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import filterfalse, islice
from types import MethodType
from typing import Any

import numpy
from torch import Tensor, nn

from resilient.core.state.encoding import pack
from resilient.core.state.objects.aliases import NO_ALIASES, Aliases
from resilient.core.state.objects.baseline import Baseline
from resilient.core.state.objects.left_out import Parts, is_own, refusal
from resilient.core.state.objects.marks import Mark, is_same
from resilient.core.state.objects.paths import is_within
from resilient.core.state.objects.plain import (
    MAX_SMALL_BYTES,
    Fields,
)
from resilient.core.state.objects.values import (
    Converter,
    charged_size,
    dump,
    is_large_result,
    load,
)
from resilient.core.state.objects.walk import (
    ATOMS,
    COPIED,
    FRAMEWORKS,
    IS_CODE,
    MODELS,
    UNPROTECTED,
    Classifier,
    Fate,
    Ruling,
    as_dict,
    attributes_of,
    belongs_to,
    elements_of,
    is_class_of_script,
    is_constant,
    is_flat,
    is_of_platform,
    is_options,
    is_readable,
    is_value,
    names_of_framework,
    walk,
)
from resilient.core.state.objects.writing import DELETED, set_variable
from resilient.core.torch_private.tensors import (
    flat_views,
    module_dicts,
    scripted_names,
)
from resilient.errors import ConfigError

MAX_FIRST_COST = 1 << 24
"""The cost of the largest value whose first content is kept, so that a change can be undone."""

_UNCOPYABLE = "a new process could not create its value"
_TOO_MUCH = f"the changed attributes of a module may have only {MAX_SMALL_BYTES >> 20} MiB"
_IN_GRAPH = "it is a large result of the forward pass, whose graph cannot be restored"
_DESCRIBES = "it may describe another attribute or a hook that is not restored"

_LEFT_OUT = "(left out)"  # the field that lists the attributes which have changed, but are missing


Key = tuple[str, str]  # the path of an owner, and the name of its attribute


@dataclass
class Surroundings:
    """The things that the attributes of all protected objects share.

    Attributes:
        classifier: knows the protected objects.
        converter: the one that will encode the fields.
        has_new_hooks: returns whether the script has added hooks to its modules since `protect`.
        has_shards: a framework keeps its own things in the attributes of the parameters.
        handled: the arguments of `job.mark_handled`.
    """

    classifier: Classifier = field(default_factory=Classifier)
    converter: Converter = field(default_factory=Converter)
    aliases: Aliases = NO_ALIASES
    has_new_hooks: Callable[[], bool] = lambda: False
    has_shards: bool = False
    handled: Collection[str] = ()


@dataclass(eq=False)
class _Mutable:
    """An object that attributes have had since `job.protect`, and that can change in place."""

    value: Any
    holders: list[Key]
    mark: Mark


class Attributes(Fields):
    """The attributes of some objects that have changed since they were protected.

    An adapter protects the callbacks and the trainer of a script with this class. Each attribute is
    one field.

    Args:
        owners: the objects, by names that are the same in each call of the train function.
        frameworks: the packages whose state the adapter restores itself. Their objects are left
            alone, and so are the attributes that their classes assign.
        settings: objects of these packages, by name. Only their public values count, which a
            callback may change.
        skipped: the names of attributes that are no state.
    """

    def __init__(
        self,
        owners: Mapping[str, Any],
        frameworks: Iterable[str] = (),
        settings: Mapping[str, Any] | None = None,
        skipped: Iterable[str] = (),
    ) -> None:
        self._settings, self._skipped = dict(settings or {}), frozenset(skipped)
        self.owners, self.name = {**owners, **self._settings}, ""
        self._ignored: dict[str, frozenset[str]] = {}  # the names that others look after, by owner
        self._watched: list[_Mutable] = []
        self._mutated: list[_Mutable] = []  # those that have changed, and have several holders
        self._code: dict[int, tuple[str, Any]] = {}
        self.uncopied: dict[str, Any] = {}  # the first values that cannot be copied, by path
        self._frameworks = (*FRAMEWORKS, *frameworks)
        self._options: dict[str, Any] = {}  # see `_find_options`
        self._first_content: dict[int, bytes] = {}  # by id, unless it is large or cannot be kept
        self._left_out: dict[Key, str] = {}  # with the reason
        self._missing: list[Key] = []  # those that the last restored fields have left out
        self._of_set_up: dict[Key, Any] = {}  # see `_is_no_state`
        self.has_committed = False
        self.replaced: dict[str, Any] = {}  # the owners that have got another class, by path
        self._sizes: dict[Key, int] = {}  # of the values of the current read that have a limit

    # ------------------------------------------------------------ at `job.protect`

    def begin(self, name: str, surroundings: Surroundings) -> None:
        """Take the current values as the first ones. `name` is that of the protected object."""
        self.name, self._surroundings = name, surroundings
        whole = (owner for path, owner in self.owners.items() if path not in self._settings)
        self._classifier = surroundings.classifier.variant(whole, self._frameworks)
        self._follow_owners()
        if options := self._find_options():
            self._options, self._classifier = options, self._classifier.variant(options.values())
            self._follow_owners()
        self._converter = Converter(self._classifier.is_foreign, surroundings.aliases)
        known = (*FRAMEWORKS, *self._frameworks, *MODELS)
        for kind in {base for owner in self.owners.values() for base in type(owner).__mro__}:
            if not is_of_platform(kind) and not belongs_to(kind, known):
                surroundings.converter.packages.add(kind.__module__.partition(".")[0])
        self._baseline = Baseline(self._holders(), self._select)
        self._watch(self._first)
        self._converter.set_anchor("first", ((self.path_of(k), v) for k, v in self._mutable()))
        self._watched = list(filter(self._keep_first_content, self._watched))
        self._join_marks()

    def _keep_first_content(self, watched: _Mutable) -> bool:
        """Copy a first value unless it is large. Return False if it is left to scope.py."""
        path = self.path_of(watched.holders[0])
        if not watched.mark.has_native:
            with suppress(ConfigError):
                if watched.mark.cost <= MAX_FIRST_COST:
                    plain = self._converter.to_plain(watched.value, path)
                    self._first_content[id(watched.value)] = dump(plain, path, MAX_SMALL_BYTES)
                return True
        self.uncopied[path] = watched.value
        return False

    def _find_options(self) -> dict[str, Any]:
        """Return the namespaces and the dataclasses in the attributes, by path.

        They become owners, so that only their changed attributes return. A copy of the whole object
        would undo the options with which a user starts the job again.
        """
        found: dict[int, tuple[str, Any]] = {}
        for key, value in Baseline(self._holders(), self._select).first.items():
            if type(value) not in ATOMS and is_options(type(value)):
                found.setdefault(id(value), (".".join(filter(None, key)), value))
        return {k: v for k, v in found.values() if self._classifier.classify(v) == COPIED}

    def _follow_owners(self) -> None:
        self.owners |= self._options
        self._ignored = {path: self._ignored_in(owner) for path, owner in self.owners.items()}
        for path, owner in self._settings.items():
            self._ignored[path] = _no_settings_in(owner, self._ignored[path])

    def _holders(self) -> dict[str, Any]:
        # The slots of a DTensor are torch's own.
        return {
            path: as_dict(vars(owner)) if isinstance(owner, (Tensor, type)) else owner
            for path, owner in self.owners.items()
        }

    def _ignored_in(self, owner: Any) -> frozenset[str]:
        """Return the names of the attributes that others look after."""
        names = names_of_framework(owner, self._frameworks) | self._skipped
        return names.union(["training"], of_zero(owner)) if isinstance(owner, nn.Module) else names

    def _select(self, path: str, variables: dict[str, Any]) -> dict[str, Any]:
        """Return those attributes of an owner that are state."""
        ignored, has_private = self._ignored.get(path, ()), path not in self._settings
        found = (item for item in variables.items() if item[0] not in ignored)
        return {name: value for name, value in found if has_private or not name.startswith("_")}

    @property
    def _first(self) -> dict[Key, Any]:
        return self._baseline.first

    def _mutable(self) -> Iterator[tuple[Key, Any]]:
        """Yield the first values that are not flat."""
        return (item for item in self._first.items() if not is_flat(item[1]))

    def first_tensors(self) -> dict[str, Tensor]:
        """Return the tensors in the first values, by path."""
        classify = self._classifier.classify
        parts = (part for k, v in self._mutable() for part in walk(self.path_of(k), v, classify))
        return {path: part for path, part, _ in parts if isinstance(part, Tensor)}

    def code(self) -> list[tuple[str, Any]]:
        """Return the classes of the owners, and `Mark.code` of their first values."""
        kinds = dict.fromkeys(map(type, self.owners.values()))
        return [*self._code.values(), *(("", kind) for kind in kinds)]

    def path_of(self, key: Key) -> str:
        return ".".join(filter(None, (self.name, *key)))

    # ------------------------------------------------------------ finding the changes

    def _watch(self, values: Mapping[Key, Any]) -> None:
        """Take a mark of each of these values that can change in place."""
        holders: dict[int, list[Key]] = {}
        for key, value in values.items():
            if not (is_flat(value) or is_constant(value)):
                holders.setdefault(id(value), []).append(key)
        for keys in holders.values():
            mark = Mark(values[keys[0]], self._classifier, self.path_of(keys[0]))
            self._code |= mark.code
            if mark.cost:
                self._watched.append(_Mutable(values[keys[0]], keys, mark))
        self._join_marks()

    def _join_marks(self) -> None:
        """Prepare one comparison for the many small containers that a large model may have."""
        self._joint = Mark.of_all(watched.mark for watched in self._watched)

    def _find_changes(self) -> None:
        """Add to `Baseline.changed`. One attribute that still has an object can restore it."""
        self._baseline.find_changes()
        found = []
        if self._joint.has_changed():
            found = [watched for watched in self._watched if watched.mark.has_changed()]
            self._watched = [watched for watched in self._watched if watched not in found]
            self._join_marks()
        for watched in (*found, *self._mutated):
            keys = (key for key in watched.holders if self._value_of(key) is watched.value)
            self._baseline.changed |= dict.fromkeys(islice(keys, 1))
        self._mutated += (watched for watched in found if watched.holders[1:])

    def _value_of(self, key: Key) -> Any:
        return self._baseline.value_of(key)

    def _has_returned(self, key: Key) -> bool:
        value = self._value_of(key)
        return is_constant(value) and is_same(self._first.get(key, DELETED), value)

    # ------------------------------------------------------------ the fate of a changed attribute

    def _changed_values(self) -> dict[Key, Any]:
        """Return the attributes that have changed, and that were not left out so far."""
        self._find_changes()
        keys = sorted(self._baseline.changed.keys() - self._left_out.keys())
        values = ((key, self._value_of(key)) for key in keys)
        return {
            k: value for k, value in values if k in self._first or not self._is_as_absent(k, value)
        }

    def _is_as_absent(self, key: Key, value: Any) -> bool:
        """Return whether an owner behaves as without this attribute. Lightning replaces `forward`
        in each step under DDP, and then assigns the method of the class again."""
        if type(value) is not MethodType:
            return value is DELETED
        owner = self.owners[key[0]]
        return value.__self__ is owner and value.__func__ is getattr(type(owner), key[1], None)

    def _restored_values(self) -> dict[Key, Any]:
        """Return the changed attributes that can be restored, and leave out the others."""
        values, incomplete = {}, set()
        self._sizes = {}
        for key, value in self._changed_values().items():
            if type(value) in ATOMS:
                values[key] = value
            elif self._is_no_state(key, value):
                incomplete.add(key[0])
            elif reason := self._obstacle(key, value):
                self._left_out[key] = reason
            else:
                values[key] = value
        total = 0
        # The largest values go first, so that a growing list does not displace a small tensor.
        for key in sorted(filter(values.__contains__, self._sizes), key=self._sizes.__getitem__):
            if (total := total + self._sizes[key]) > MAX_SMALL_BYTES:
                self._left_out[key] = _TOO_MUCH
                del values[key]
        incomplete.update(
            key[0]
            for key, reason in self._left_out.items()
            if reason != _IN_GRAPH and self._value_of(key) is not self._first.get(key, DELETED)
        )
        for key in self._flags_in(values, incomplete):
            self._left_out[key] = _DESCRIBES
            del values[key]
        return values

    def _is_no_state(self, key: Key, value: Any) -> bool:
        """Return whether each call of the train function makes this value by itself.

        This also holds for a function without a name, or a protected object, that is filled in
        before the first checkpoint, as by `self.model = model` at the beginning of the training.
        """
        ruling = self._classifier.classify(value)
        if (ruling.fate is not Fate.REFERENCE and ruling != IS_CODE) or isinstance(value, Tensor):
            return ruling.fate is Fate.PROCESS
        if ruling == IS_CODE and not self._obstacle(key, value):
            return False
        if not self.has_committed and self._first.get(key) is None:
            self._of_set_up[key] = value
        return key in self._of_set_up and is_same(self._of_set_up[key], value)

    def _obstacle(self, key: Key, value: Any) -> str:
        """Return the reason why a changed attribute cannot be restored, or ""."""
        tensors: list[Tensor] = []

        def put(path: str, tensor: Tensor) -> str:
            tensors.append(tensor)
            return path

        try:
            plain = self._surroundings.converter.to_plain(value, self._field_path_of(key))
            if isinstance(self.owners[key[0]], nn.Module) and is_large_result(plain):
                return _IN_GRAPH
            if self._has_limit(key, value):
                self._sizes[key] = charged_size(plain)
                if self._sizes[key] > MAX_SMALL_BYTES:
                    return _TOO_MUCH
            pack(plain, "", put)
        except ConfigError as error:
            self._check_may_lose(key, value, str(error))
            ruling = self._classifier.classify(value)
            return ruling.reason if ruling.fate is Fate.LEFT_OUT else _UNCOPYABLE
        if not any(map(self._is_uncopyable, tensors)):
            return ""
        self._check_may_lose(key, value, "it has a DTensor. Register that as a buffer")
        return _UNCOPYABLE

    def _check_may_lose(self, key: Key, value: Any, cause: str) -> None:
        """Raise ConfigError if the script keeps state in a value that cannot be copied."""
        is_of_library = value is self._first.get(key) and not is_own(value)
        if self._is_of_script(key) and not is_of_library and not self._is_handled(key):
            parts = Parts(value, self._classifier.classify)
            is_code = any(ruling == UNPROTECTED for _, ruling in parts.all)  # see `new_code`
            if parts.have_state and not is_code:
                raise refusal(self._name_of(key), cause)

    def _is_of_script(self, key: Key) -> bool:
        """Return whether an attribute is state of the script, and no cache of a library. A hook of
        a framework may complete the setup after `job.protect`, which it does in each call."""
        kinds = type(self.owners[key[0]]).__mro__
        return self.has_committed and any(map(is_class_of_script, kinds))

    def _name_of(self, key: Key) -> str:
        """Return the name of an attribute for `job.mark_handled`."""
        return self.path_of(key)

    def _is_handled(self, key: Key) -> bool:
        names = self.path_of(key), self._name_of(key)
        return any(is_within(name, self._surroundings.handled) for name in names)

    def _has_limit(self, key: Key, value: Any) -> bool:
        """Return whether an attribute counts against the limit of modules; see `ModuleAttributes`.

        A `LightningModule` is also the training loop of its script. So its public numbers, strings
        and tensors have no limit, like those of a callback.
        """
        is_of_module = isinstance(self.owners[key[0]], nn.Module)
        return is_of_module and (key[1].startswith("_") or not _has_only_tensors_and_atoms(value))

    def _is_uncopyable(self, tensor: Tensor) -> bool:
        is_parameter = type(tensor) is not Tensor and tensor.requires_grad and tensor.is_leaf
        return is_parameter or not is_readable(tensor)

    def _field_path_of(self, key: Key) -> str:
        """Return the path under which `ProtectedFields` knows an attribute."""
        return self.path_of(key)

    def _flags_in(self, values: Mapping[Key, Any], incomplete: set[str]) -> list[Key]:
        """Return the attributes that may say that something exists which a new process lacks.

        Examples are `_is_ready` beside a new writer, and `cached_length` beside a large table. With
        such a flag restored, the script would not create the other thing again. A number can only
        describe a table, and otherwise counts something.

        Args:
            incomplete: the owners in which an attribute has got a value that is not restored.
        """
        with_table = {key[0] for key, reason in self._left_out.items() if reason == _TOO_MUCH}
        flags = [
            key
            for key, value in values.items()
            if self._is_flag(key[1], value) and (key[0] in with_table or not _is_number(value))
        ]
        booleans = {key for key in flags if type(values[key]) is bool}
        has_hooks = bool(booleans) and self._surroundings.has_new_hooks()
        return [key for key in flags if key[0] in incomplete or (has_hooks and key in booleans)]

    def _is_flag(self, name: str, value: Any) -> bool:
        return name.startswith("_") or type(value) is bool

    def new_code(self) -> dict[str, Any]:
        """Return the functions and modules that the script has assigned since `job.protect`, and
        that no checkpoint has, by path."""
        keys = (*self._left_out, *self._of_set_up)
        now = {key: self._value_of(key) for key in keys}
        return self.replaced | {
            self.path_of(key): value
            for key, value in now.items()
            if not is_same(self._first.get(key), value) and not self._is_as_absent(key, value)
            if self._classifier.classify(value) in (IS_CODE, UNPROTECTED)
        }

    # ------------------------------------------------------------ for `ProtectedFields`

    def objects(self) -> dict[str, Any]:
        found = ((key, value) for key, value in self._baseline.read().items() if not is_flat(value))
        classify = self._classifier.classify
        return self._fields_of({k: v for k, v in found if classify(v).fate is not Fate.PROCESS})

    def read(self) -> dict[str, Any]:
        fields = self._fields_of(self._restored_values())
        missing = sorted(filterfalse(self._has_returned, self._left_out))
        return fields | {_LEFT_OUT: missing} if missing else fields

    def write(self, values: dict[str, Any]) -> None:
        new = self._attributes_in({k: v for k, v in values.items() if k != _LEFT_OUT})
        self._missing = values.get(_LEFT_OUT, [])
        for key in self._restored_values().keys() - new.keys() - {*self._missing}:
            first = self._first.get(key, DELETED)
            if content := self._first_content.get(id(first)):
                holders = (holder for holder, value in self._mutable() if value is first)
                self._converter.from_plain(load(content), self.path_of(next(holders)))  # fills it
            self._set(key, first)
        for key, value in new.items():
            if key[0] in self.owners:  # else another pipeline stage has this module now
                self._set(key, value)
                self._baseline.changed[key] = None

    def _set(self, key: Key, value: Any) -> None:
        owner, name = self.owners[key[0]], key[1]
        (setattr if name in scripted_names(owner) else set_variable)(owner, name, value)

    def _fields_of(self, values: Mapping[Key, Any]) -> dict[str, Any]:
        return {f"{path}.{name}": value for (path, name), value in values.items()}

    def _attributes_in(self, fields: Mapping[str, Any]) -> dict[Key, Any]:
        """Return the inverse of `_fields_of`. A field without a path belongs to the first owner."""
        first = next(iter(self.owners), "")
        keys = (key.rpartition(".")[::2] for key in fields)
        pairs = zip(keys, fields.values(), strict=True)
        return {(path or first, name): value for (path, name), value in pairs}

    def fates(self) -> Iterator[tuple[str, Ruling]]:
        """Yield the ruling of each attribute, and of each part that is not copied with it."""
        restored = self._restored_values()
        for key, value in self._baseline.read().items():
            path = self.path_of(key)
            if key in self._left_out:
                yield path, Ruling(Fate.LEFT_OUT, self._left_out[key])
            elif key in restored:
                yield path, Ruling(Fate.COPIED, "it has changed")
            elif not isinstance(self.owners[key[0]], type):  # a class has mostly methods
                for place, _, ruling in walk(path, value, self._classifier.classify):
                    if ruling != COPIED:
                        yield place, ruling
                    elif place == path:
                        yield path, Ruling(Fate.COPIED, "each checkpoint looks for a change")


def _no_settings_in(owner: Any, assigned: frozenset[str]) -> frozenset[str]:
    """Return the attributes of an object of a framework that are no settings.

    Args:
        assigned: those that its class assigns. A dataclass does so only to complete its fields.
    """
    others = {name for name, value in attributes_of(owner).items() if not is_value(value, 4096)}
    return assigned.difference(getattr(type(owner), "__dataclass_fields__", ())) | others


def _is_number(value: Any) -> bool:
    return type(value) in (int, float) or isinstance(value, (Tensor, numpy.number))


def _has_only_tensors_and_atoms(value: Any) -> bool:
    """Return whether a value consists of these, and of lists, tuples, sets and dicts."""
    if type(value) not in (list, tuple, set, dict):
        return type(value) in ATOMS or type(value) is Tensor
    parts = elements_of(value)
    return ATOMS.issuperset(map(type, parts)) or all(map(_has_only_tensors_and_atoms, parts))


def of_zero(module: nn.Module) -> list[str]:
    """Return the attributes that ZeRO 3 gives to a module. One is the table of parameters that it
    replaces, and the other has the parameters that it has learned to gather in advance. FSDP1 gives
    it views."""
    is_divided = belongs_to(type(module_dicts(module)[0]), ["deepspeed"])
    return ["_original_parameters", "_external_params"] if is_divided else flat_views(module)
