"""Keeps the attributes of modules, callbacks and plain objects, which declare no state.

An attribute that has changed since `job.protect` is copied at each checkpoint. All other attributes
stay as the train function has set them. They may depend on the rank, or be too large to copy.

walk.py says which parts count, and a `Mark` shows each change of them. A value of the setup that
cannot be copied, such as a configuration with cycles, is left to scope.py, which restores its parts
in place. A new value that cannot be copied is *left out* as far as left_out.py allows, and the
record lists its attribute.
"""

import functools
import io
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain, compress, count, filterfalse, repeat
from operator import attrgetter, is_, is_not
from types import FunctionType, MethodType
from typing import Any

import numpy
import torch
from torch import Tensor, nn
from torch.jit import RecursiveScriptModule
from torch.nn.parallel import DistributedDataParallel

from resilient.core.state.encoding import decode, pack
from resilient.core.state.fingerprint import hash_of
from resilient.core.state.objects.aliases import NO_ALIASES, Aliases
from resilient.core.state.objects.left_out import Parts, is_own, refusal
from resilient.core.state.objects.marks import Mark, is_same
from resilient.core.state.objects.paths import is_within
from resilient.core.state.objects.plain import (
    MAX_SMALL_BYTES,
    Declared,
    Fields,
    InPlace,
    State,
    StateDict,
    has_state_dict,
)
from resilient.core.state.objects.values import (
    Converter,
    charged_size,
    dump,
    is_generator,
    is_large_result,
    is_plain_object,
    load,
    num_bytes_in,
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
    has_slots,
    is_class_of_script,
    is_constant,
    is_flat,
    is_of_platform,
    is_of_process,
    is_options,
    is_readable,
    is_value,
    names_of_framework,
    walk,
)
from resilient.core.torch_private.ddp import wrappers_in
from resilient.core.torch_private.tensors import (
    derived_attributes,
    flat_views,
    forward_hooks,
    is_dtensor,
    module_dicts,
    parameters_in,
    pruning_hooks,
    scripted_names,
    submodules,
)
from resilient.errors import ConfigError

MAX_FIRST_COST = 1 << 24
"""The cost of the largest value whose first content is kept, so that a change can be undone."""

_UNCOPYABLE = "a new process could not create its value"
_TOO_MUCH = f"the changed attributes of a module may have only {MAX_SMALL_BYTES >> 20} MiB"
_IN_GRAPH = "it is a large result of the forward pass, whose graph cannot be restored"
_DESCRIBES = "it may describe another attribute or a hook that is not restored"

_LEFT_OUT = "(left out)"  # the field that lists the attributes which have changed, but are missing
_ORDER = "(order)"  # the field with the order of the parameters in the submodules
_DELETED = "<resilient.deleted>"  # stands for the value of an attribute that does not exist

_OF_TORCH = ("_dynamo", "_fsdp", "_ddp", "_is_", "_has_", "_local_tensor", "_spec")
"""The beginnings of the attributes that torch and the frameworks give to a parameter."""

_OF_SAVING = frozenset({"architectures", "dtype"})  # `save_pretrained` notes these in the config
_OF_SAVED_MODULES = ("_weight_conversions",)  # it also changes how the names of weights were read


_Key = tuple[str, str]  # the path of an owner, and the name of its attribute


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
    holders: list[_Key]
    mark: Mark


class AttributeWatch:
    """Finds the attributes of some objects that are not as the set-up has made them.

    Args:
        owners: the objects, by names that are the same in each call of the train function.
    """

    def __init__(self, owners: Mapping[str, Any]) -> None:
        self.owners = dict(owners)
        self._name, self._classifier = "", Classifier()
        # Only the dictionaries of `vars` stay current, so each read calls any other function again.
        self._read: Callable[[Any], dict[str, Any]] = vars
        self._ignored: dict[str, frozenset[str]] = {}  # the names that others look after, by owner
        self._first: dict[_Key, Any] = {}
        self._changed: set[_Key] = set()
        self._watched: list[_Mutable] = []
        self._mutated: list[_Mutable] = []  # those that have changed, and have several holders
        self._code: dict[int, tuple[str, Any]] = {}
        self.uncopied: dict[str, Any] = {}  # the first values that cannot be copied, by path

    def _begin_watch(self) -> None:
        """Take the current values as the first ones."""
        self._first = self._find_all()
        self._watch(self._first)
        self._list_attributes()

    def code(self) -> list[tuple[str, Any]]:
        """Return the classes of the owners, and `Mark.code` of their first values."""
        kinds = dict.fromkeys(map(type, self.owners.values()))
        return [*self._code.values(), *(("", kind) for kind in kinds)]

    def _find_all(self) -> dict[_Key, Any]:
        return {
            (path, name): value
            for path, owner in self.owners.items()
            for name, value in self._read(owner).items()
            if name not in self._ignored.get(path, ())
        }

    def _watch(self, values: Mapping[_Key, Any]) -> None:
        """Take a mark of each of these values that can change in place."""
        holders: dict[int, list[_Key]] = {}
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

    def path_of(self, key: _Key) -> str:
        return ".".join(filter(None, (self._name, *key)))

    # ------------------------------------------------------------ finding the changes

    def _list_attributes(self) -> None:
        """Find the new attributes, and prepare the comparison of those that have not changed."""
        self._changed.update(self._find_all().keys() - self._first.keys())
        self._dicts = {path: as_dict(self._read(owner)) for path, owner in self.owners.items()}
        self._num_attributes = sum(map(len, self._dicts.values()))
        self._keys = [key for key in self._first if key[0] in self._dicts]
        self._owners_of_keys = [self._dicts[path] for path, _ in self._keys]
        self._names = [name for _, name in self._keys]
        self._first_values = [self._first[key] for key in self._keys]

    def _find_changes(self) -> None:
        """Add to `_changed`. Unless something has changed, Python loops only over the arrays."""
        if self._read is not vars or sum(map(len, self._dicts.values())) != self._num_attributes:
            self._list_attributes()
        keys = self._keys
        now = list(map(dict.get, self._owners_of_keys, self._names, repeat(_DELETED)))
        is_equal = all(map(is_, now, self._first_values))
        if not is_equal:
            for place in compress(count(), map(is_not, now, self._first_values)):
                key, value = keys[place], now[place]
                if key not in self._changed and not is_same(self._first[key], value):
                    self._changed.add(key)
                    if value is _DELETED:  # a new attribute may have kept their number the same
                        self._list_attributes()
        if self._joint.has_changed():
            self._take_mutated([watched for watched in self._watched if watched.mark.has_changed()])
        for watched in self._mutated:
            self._changed.update(self._holders_of(watched)[:1])

    def _holders_of(self, watched: _Mutable) -> list[_Key]:
        """Return the attributes that still have an object. One of them is enough to restore it."""
        return [key for key in watched.holders if self._value_of(key) is watched.value]

    def _take_mutated(self, found: list[_Mutable]) -> None:
        for watched in found:
            self._changed.update(self._holders_of(watched)[:1])
            self._watched.remove(watched)
            if len(watched.holders) > 1:
                self._mutated.append(watched)
        self._join_marks()

    def _value_of(self, key: _Key) -> Any:
        return self._dicts.get(key[0], {}).get(key[1], _DELETED)

    def _has_returned(self, key: _Key) -> bool:
        value = self._value_of(key)
        return is_constant(value) and is_same(self._first.get(key, _DELETED), value)


class Attributes(AttributeWatch, Fields):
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
        super().__init__({**owners, **self._settings})
        self._frameworks = (*FRAMEWORKS, *frameworks)
        self._options: dict[str, Any] = {}  # see `_find_options`
        self._first_content: dict[int, bytes] = {}  # by id, unless it is large or cannot be kept
        self._left_out: dict[_Key, str] = {}  # with the reason
        self._missing: list[_Key] = []  # those that the last restored fields have left out
        self._of_set_up: dict[_Key, Any] = {}  # see `_is_no_state`
        self.has_committed = False
        self.replaced: dict[str, Any] = {}  # the owners that have got another class, by path
        self._sizes: dict[_Key, int] = {}  # of the values of the current read that have a limit
        self._tensors: dict[str, Tensor] = {}  # all that were compared, by path

    # ------------------------------------------------------------ at `job.protect`

    def begin(self, name: str, surroundings: Surroundings) -> None:
        """Take the current values as the first ones. `name` is that of the protected object."""
        self._name, self._surroundings = name, surroundings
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
        self._begin_watch()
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
        for key, value in self._find_all().items():
            if type(value) not in ATOMS and is_options(type(value)):
                found.setdefault(id(value), (".".join(filter(None, key)), value))
        return {k: v for k, v in found.values() if self._classifier.classify(v) == COPIED}

    def _follow_owners(self) -> None:
        self.owners |= self._options
        self._ignored = {path: self._ignored_in(owner) for path, owner in self.owners.items()}
        for path, owner in self._settings.items():
            self._ignored[path] = _no_settings_in(owner, self._ignored[path])
        # The slots of a DTensor are torch's own.
        kinds = {type(owner) for owner in self.owners.values() if not isinstance(owner, Tensor)}
        has_others = RecursiveScriptModule in kinds or any(map(has_slots, kinds))
        self._read = _all_attributes if has_others else vars

    def _ignored_in(self, owner: Any) -> frozenset[str]:
        """Return the names of the attributes that others look after."""
        names = names_of_framework(owner, self._frameworks) | self._skipped
        return names.union(["training"], _of_zero(owner)) if isinstance(owner, nn.Module) else names

    def _find_all(self) -> dict[_Key, Any]:
        found = super()._find_all()
        if self._settings:
            for key in list(found):
                if key[0] in self._settings and key[1].startswith("_"):
                    del found[key]
        return found

    def _mutable(self) -> Iterator[tuple[_Key, Any]]:
        """Yield the first values that are not flat."""
        return (item for item in self._first.items() if not is_flat(item[1]))

    # ------------------------------------------------------------ the records of earlier releases

    def _join_marks(self) -> None:
        super()._join_marks()
        self._tensors.update(self._joint.tensors)

    @property
    def unseen_key(self) -> str:
        """The key under which a record of an earlier release has the bytes of all tensors on the
        device, if a write through `.data` had changed one of them."""
        return f"{self._name}.(tensors on the device)"

    def repeat_writes(self, saved: Mapping[str, bytes]) -> None:
        """Write the changed tensors under `unseen_key`, after `write` has got the other fields."""
        marked = dict(item for watched in self._watched for item in watched.mark.tensors)
        tensors, end = self._tensors | marked, 0
        for path, size, first_hash in decode(saved["parts"]):
            data, end = saved["data"][end : end + size], end + size
            tensor = tensors.get(path)  # the rank may have another pipeline stage now
            if tensor is not None and 0 < size == tensor.nbytes and hash_of(data) != first_hash:
                flat = torch.frombuffer(bytearray(data), dtype=tensor.dtype)
                tensor.detach().copy_(flat.view(tensor.shape))

    # ------------------------------------------------------------ the fate of a changed attribute

    def _changed_values(self) -> dict[_Key, Any]:
        """Return the attributes that have changed, and that were not left out so far."""
        self._find_changes()
        values = ((k, self._value_of(k)) for k in sorted(self._changed - self._left_out.keys()))
        return {
            k: value for k, value in values if k in self._first or not self._is_as_absent(k, value)
        }

    def _is_as_absent(self, key: _Key, value: Any) -> bool:
        """Return whether an owner behaves as without this attribute. Lightning replaces `forward`
        in each step under DDP, and then assigns the method of the class again."""
        if type(value) is not MethodType:
            return value is _DELETED
        owner = self.owners[key[0]]
        return value.__self__ is owner and value.__func__ is getattr(type(owner), key[1], None)

    def _restored_values(self) -> dict[_Key, Any]:
        """Return the changed attributes that can be restored, and leave out the others."""
        values, incomplete = {}, set()
        self._sizes = {}
        for key, value in self._changed_values().items():
            if type(value) in ATOMS:
                values[key] = value
            elif self._is_no_state(key, value):
                incomplete.add(key[0])
            elif reason := self._obstacle(key, value):
                self._leave_out(key, reason)
            else:
                values[key] = value
        total = 0
        # The largest values go first, so that a growing list does not displace a small tensor.
        for key in sorted(filter(values.__contains__, self._sizes), key=self._sizes.__getitem__):
            if (total := total + self._sizes[key]) > MAX_SMALL_BYTES:
                self._leave_out(key, _TOO_MUCH)
                del values[key]
        incomplete.update(
            key[0]
            for key, reason in self._left_out.items()
            if reason != _IN_GRAPH and self._value_of(key) is not self._first.get(key, _DELETED)
        )
        for key in self._flags_in(values, incomplete):
            self._leave_out(key, _DESCRIBES)
            del values[key]
        return values

    def _is_no_state(self, key: _Key, value: Any) -> bool:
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

    def _obstacle(self, key: _Key, value: Any) -> str:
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

    def _check_may_lose(self, key: _Key, value: Any, cause: str) -> None:
        """Raise ConfigError if the script keeps state in a value that cannot be copied."""
        is_of_library = value is self._first.get(key) and not is_own(value)
        if self._is_of_script(key) and not is_of_library and not self._is_handled(key):
            parts = Parts(value, self._classifier.classify)
            is_code = any(ruling == UNPROTECTED for _, ruling in parts.all)  # see `new_code`
            if parts.have_state and not is_code:
                raise refusal(self._name_of(key), cause)

    def _is_of_script(self, key: _Key) -> bool:
        """Return whether an attribute is state of the script, and no cache of a library. A hook of
        a framework may complete the setup after `job.protect`, which it does in each call."""
        kinds = type(self.owners[key[0]]).__mro__
        return self.has_committed and any(map(is_class_of_script, kinds))

    def _name_of(self, key: _Key) -> str:
        """Return the name of an attribute for `job.mark_handled`."""
        return self.path_of(key)

    def _is_handled(self, key: _Key) -> bool:
        names = self.path_of(key), self._name_of(key)
        return any(is_within(name, self._surroundings.handled) for name in names)

    def _has_limit(self, key: _Key, value: Any) -> bool:
        """Return whether an attribute counts against the limit of modules; see `ModuleAttributes`.

        A `LightningModule` is also the training loop of its script. So its public numbers, strings
        and tensors have no limit, like those of a callback.
        """
        is_of_module = isinstance(self.owners[key[0]], nn.Module)
        return is_of_module and (key[1].startswith("_") or not _has_only_tensors_and_atoms(value))

    def _is_uncopyable(self, tensor: Tensor) -> bool:
        is_parameter = type(tensor) is not Tensor and tensor.requires_grad and tensor.is_leaf
        return is_parameter or not is_readable(tensor)

    def _field_path_of(self, key: _Key) -> str:
        """Return the path under which `ProtectedFields` knows an attribute."""
        return self.path_of(key)

    def _flags_in(self, values: Mapping[_Key, Any], incomplete: set[str]) -> list[_Key]:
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

    def _leave_out(self, key: _Key, reason: str) -> None:
        self._left_out[key] = reason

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
        found = ((key, value) for key, value in self._find_all().items() if not is_flat(value))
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
            first = self._first.get(key, _DELETED)
            if content := self._first_content.get(id(first)):
                holders = (holder for holder, value in self._mutable() if value is first)
                self._converter.from_plain(load(content), self.path_of(next(holders)))  # fills it
            self._set(key, first)
        for key, value in new.items():
            if key[0] in self.owners:  # else another pipeline stage has this module now
                self._set(key, value)
                self._changed.add(key)
        self._list_attributes()

    def _set(self, key: _Key, value: Any) -> None:
        owner, name = self.owners[key[0]], key[1]
        if type(value) is str and value == _DELETED:
            with suppress(AttributeError):
                (type if isinstance(owner, type) else object).__delattr__(owner, name)
        elif isinstance(owner, type):
            type.__setattr__(owner, name, value)
        elif name in scripted_names(owner):
            setattr(owner, name, value)
        elif has_slots(type(owner)):
            object.__setattr__(owner, name, value)
        else:
            vars(owner)[name] = value

    def _fields_of(self, values: Mapping[_Key, Any]) -> dict[str, Any]:
        return {f"{path}.{name}": value for (path, name), value in values.items()}

    def _attributes_in(self, fields: Mapping[str, Any]) -> dict[_Key, Any]:
        """Return the inverse of `_fields_of`. A field without a path belongs to the first owner."""
        first = next(iter(self.owners), "")
        keys = (key.rpartition(".")[::2] for key in fields)
        pairs = zip(keys, fields.values(), strict=True)
        return {(path or first, name): value for (path, name), value in pairs}

    def fates(self) -> Iterator[tuple[str, Ruling]]:
        """Yield the ruling of each attribute, and of each part that is not copied with it."""
        restored = self._restored_values()
        for key, value in self._find_all().items():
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


class PlainObject(Attributes):
    """An object without `state_dict()`. Its small attributes are one field, because they are valid
    only together. The script has asked for this object, so a new value that cannot be kept is
    refused, and so is a new module.

    Args:
        names: the attributes to keep. None: all.
    """

    def __init__(self, owner: Any, names: Iterable[str] | None = None) -> None:
        super().__init__({"": owner})
        self._frameworks, self._wanted = (), names and frozenset(names)

    def _find_options(self) -> dict[str, Any]:
        return {}

    def _ignored_in(self, owner: Any) -> frozenset[str]:
        return frozenset(attributes_of(owner).keys() - self._wanted if self._wanted else ())

    def _restored_values(self) -> dict[_Key, Any]:
        values = {}
        for key, value in self._changed_values().items():
            if is_of_process(value) or (self._wanted and key[1] not in self._wanted):
                continue
            # The set-up may have put a helper here that works by itself, such as a log writer.
            is_helper = value is self._first.get(key) and type(value) not in ATOMS
            reason = self._obstacle(key, value) if is_helper else ""
            parts = walk("", value, self._classifier.classify) if reason else ()
            if reason and all(ruling != UNPROTECTED for _, _, ruling in parts):
                self._leave_out(key, reason)
            else:
                values[key] = value
        return values

    def _has_limit(self, key: _Key, value: Any) -> bool:
        return False

    def _is_uncopyable(self, tensor: Tensor) -> bool:
        return False

    def _is_of_script(self, key: _Key) -> bool:
        return not self._wanted

    def objects(self) -> dict[str, Any]:
        found = self._find_all().items()
        return {name: value for (_, name), value in found if not is_of_process(value)}

    def _fields_of(self, values: Mapping[_Key, Any]) -> dict[str, Any]:
        small = {name: value for (_, name), value in values.items()}
        large = [name for name, value in small.items() if num_bytes_in(value) > MAX_SMALL_BYTES]
        return {**{name: small.pop(name) for name in large}, "": small}

    def _attributes_in(self, fields: Mapping[str, Any]) -> dict[_Key, Any]:
        values = {**fields.get("", {}), **fields}
        return {("", name): value for name, value in values.items() if name}


class ModuleAttributes(Attributes):
    """The attributes of a module and its submodules, `requires_grad`, and the states of metrics.

    The attributes that a script gives to the parameters, to the classes of its modules and to a DDP
    module around them count, too.

    All attributes with the same name are one field, with the values by submodule. So a field is the
    same for all stages of a pipeline. The changed attributes of a library's modules, which are
    usually caches, have a limit. So have those that the script has marked as handled.

    Args:
        taken: the ids of modules whose attributes another object keeps.
    """

    def __init__(self, module: nn.Module, taken: Iterable[int] = ()) -> None:
        super().__init__({})
        self._module, self._taken = module, set(taken)
        self._further: dict[str, Any] = {}  # the owners that are no submodules
        self.metrics = {
            f"{path}.metric_state".lstrip("."): PlainObject(
                part,
                [*part.metric_state, "_update_count"],  # type: ignore[misc]
            )
            for path, part in submodules(module).items()
            if hasattr(type(part), "metric_state")
        }
        self._find_parts()
        self._first_order = self._read_order()
        self._first_trained = {path: param.requires_grad for path, param in self._params.items()}

    def _find_parts(self) -> None:
        parts = submodules(self._module).items()
        self.owners = {k: v for k, v in parts if not isinstance(v, DistributedDataParallel)}
        self._params = dict(parameters_in(self._module))
        tables = ((path, module_dicts(owner)[0]) for path, owner in self.owners.items())
        self._tables = {path: table for path, table in tables if isinstance(table, dict)}
        self._seen_names: list[str] = []
        self._order: dict[str, list[str]] = {}  # where it differs from the first one
        self._seen_trained: list[bool] = []
        self._trained: dict[str, bool] = {}  # where it differs from the first value

    def _read_order(self) -> dict[str, list[str]]:
        """Return the names of the parameters of each submodule. Pruning moves one to the end, which
        changes the order of a sum such as that of `clip_grad_norm_`."""
        tables = self._tables.items()
        return {path: [name.removesuffix("_orig") for name in table] for path, table in tables}

    def _follow_owners(self) -> None:
        parts = submodules(self._module)
        kinds = (base for kind in dict.fromkeys(map(type, parts.values())) for base in kind.__mro__)
        further: dict[str, Any] = {f"({k.__name__})": k for k in kinds if is_class_of_script(k)}
        further |= wrappers_in(parts)
        if not self._surroundings.has_shards:  # a tied parameter has one path
            further |= dict(
                {id(param): (path, param) for path, param in self._params.items()}.values()
            )
        self._further = further
        self.owners |= further
        self._classifier = self._classifier.variant(further.values())
        super()._follow_owners()

    def begin(self, name: str, surroundings: Surroundings) -> None:
        super().begin(name, surroundings)
        for key, metric in self.metrics.items():
            metric.begin(f"{name}.{key}", surroundings)

    def _ignored_in(self, owner: Any) -> frozenset[str]:
        if not isinstance(owner, nn.Module):
            return _OF_SAVING if belongs_to(type(owner), MODELS) else frozenset()
        if id(owner) in self._taken or belongs_to(type(owner), ["torch._dynamo"]):
            return frozenset(vars(owner)) - {"training"}
        states: Any = owner.metric_state if hasattr(type(owner), "metric_state") else ()
        states = [*states, *_of_zero(owner), *_OF_SAVED_MODULES]
        return names_of_framework(owner, self._frameworks).union(states, derived_attributes(owner))

    def _find_all(self) -> dict[_Key, Any]:
        found = super()._find_all()
        for key in [key for key in found if key[0] in self._further]:
            if _is_bookkeeping(self._further[key[0]], key[1]):
                del found[key]
        for path, name in [key for key, value in found.items() if isinstance(value, Tensor)]:
            if isinstance(owner := self.owners[path], nn.Module) and name in pruning_hooks(owner):
                del found[path, name]  # it was pruned since `begin`; see pruning.py
        if self._taken:
            for path, owner in self.owners.items():
                if id(owner) in self._taken:  # also those that it has got since `begin`
                    for name in vars(owner).keys() - {"training"}:
                        found.pop((path, name), None)
        return found

    def follow_module(self) -> None:
        """Watch the submodules and the parameters that the module has now."""
        self._find_changes()
        before = self.owners
        self._find_parts()
        self._follow_owners()
        new = {path for path, owner in self.owners.items() if before.get(path) is not owner}
        if self.has_committed:
            for path in new - self._further.keys():
                if type(before.get(path)) is not type(self.owners[path]):
                    self.replaced[self.path_of((path, ""))] = self.owners[path]
        # Only a constant can be compared with that of the submodule which was there before.
        now = {key: value for key, value in self._find_all().items() if key[0] in new}
        for key in [key for key in self._first if key[0] in new and key not in now]:
            del self._first[key]
        mutable = {key: value for key, value in now.items() if not is_constant(value)}
        self._first |= mutable
        self._changed = {key for key in self._changed if key[0] in self.owners.keys() - new}
        self._watch(mutable)
        self._list_attributes()

    def _restored_values(self) -> dict[_Key, Any]:
        values = super()._restored_values()
        # A mode that has returned to its first value would else stay in each record.
        for key, value in list(values.items()):
            if type(value) in ATOMS and is_same(self._first.get(key, _DELETED), value):
                self._changed.remove(key)
                del values[key]
        return values

    def _has_limit(self, key: _Key, value: Any) -> bool:
        return not self._is_of_script(key) or self._is_handled(key)

    def _is_of_script(self, key: _Key) -> bool:
        owner = self.owners[key[0]]
        kinds = (owner if isinstance(owner, type) else type(owner)).__mro__
        # Torch's layers and namespaces have no caches, unless a framework with shards adds some.
        first = next(kind for kind in kinds if not belongs_to(kind, ["torch.distributed"]))
        is_bare = belongs_to(first, ["torch.nn.modules", "argparse", "types"])
        return any(map(is_class_of_script, kinds)) or (
            is_bare and not self._surroundings.has_shards
        )

    def _name_of(self, key: _Key) -> str:
        return f"{self._name}.{key[1]}"

    def _is_uncopyable(self, tensor: Tensor) -> bool:
        return is_dtensor(tensor) or super()._is_uncopyable(tensor)

    def _field_path_of(self, key: _Key) -> str:
        return f"{self._name}.{key[1]}.{key[0]}"

    def _is_flag(self, name: str, value: Any) -> bool:
        return name.startswith("_") or "cache" in name

    def _fields_of(self, values: Mapping[_Key, Any]) -> dict[str, Any]:
        fields: dict[str, dict[str, Any]] = {}
        for (path, name), value in values.items():
            fields.setdefault(name, {})[path] = value
        return fields

    def _attributes_in(self, fields: Mapping[str, Any]) -> dict[_Key, Any]:
        return {(path, name): v for name, values in fields.items() for path, v in values.items()}

    def read(self) -> dict[str, Any]:
        seen = list(map(attrgetter("requires_grad"), self._params.values()))
        if seen != self._seen_trained:
            now = zip(self._params, seen, strict=True)
            self._trained = {k: flag for k, flag in now if flag != self._first_trained.get(k)}
            self._seen_trained = seen
        if (names := [*chain.from_iterable(self._tables.values())]) != self._seen_names:
            now, first = self._read_order().items(), self._first_order
            self._order = {k: new for k, new in now if _is_permutation(first.get(k, new), new)}
            self._seen_names = names
        fields = super().read() | {key: metric.read() for key, metric in self.metrics.items()}
        further = {"requires_grad": self._trained, _ORDER: self._order}
        return fields | {field: value for field, value in further.items() if value}

    def write(self, values: dict[str, Any]) -> None:
        values = dict(values)
        for key, metric in self.metrics.items():
            metric.write(values.pop(key, {}))
        for path, flag in (self._first_trained | values.pop("requires_grad", {})).items():
            if path in self._params and self._params[path].requires_grad != flag:
                self._params[path].requires_grad_(flag)
        wanted = self._first_order | values.pop(_ORDER, {})
        for path, order in self._read_order().items():
            if _is_permutation(order, wanted.get(path, order)):
                names = dict(zip(order, table := self._tables[path], strict=True))
                table.update({names[name]: table.pop(names[name]) for name in wanted[path]})
        super().write(values)


def _is_permutation(first: list[str], now: list[str]) -> bool:
    return first != now and sorted(first) == sorted(set(now))


def _all_attributes(owner: Any) -> dict[str, Any]:
    """Return `attributes_of`, with the values that a module of TorchScript keeps in C++."""
    scripted = ((name, getattr(owner, name)) for name in scripted_names(owner))
    return attributes_of(owner) | {name: value for name, value in scripted if is_value(value)}


def _no_settings_in(owner: Any, assigned: frozenset[str]) -> frozenset[str]:
    """Return the attributes of an object of a framework that are no settings.

    Args:
        assigned: those that its class assigns. A dataclass does so only to complete its fields.
    """
    others = {name for name, value in attributes_of(owner).items() if not is_value(value, 4096)}
    return assigned.difference(getattr(type(owner), "__dataclass_fields__", ())) | others


def _is_number(value: Any) -> bool:
    return type(value) in (int, float) or isinstance(value, (Tensor, numpy.number))


@functools.cache
def _names_of_ddp() -> frozenset[str]:
    """Return the names that the methods of DDP use, and those that each module has."""
    methods = (method for base in DistributedDataParallel.__mro__ for method in vars(base).values())
    names = set(vars(nn.Module()))
    for method in methods:
        while isinstance(method, FunctionType):
            names.update(method.__code__.co_names)
            method = vars(method).get("__wrapped__")
    return frozenset(names)


def _is_bookkeeping(owner: Any, name: str) -> bool:
    """Return whether Python or torch has given an attribute to a class, a parameter or DDP."""
    if isinstance(owner, DistributedDataParallel):
        # After a forward pass without gradients, DDP skips its next broadcast of the buffers.
        is_state = name == "require_forward_param_sync" and next(owner.buffers(), None) is not None
        return name in _names_of_ddp() and not is_state
    return name.startswith("__" if isinstance(owner, type) else _OF_TORCH)


def _has_only_tensors_and_atoms(value: Any) -> bool:
    """Return whether a value consists of these, and of lists, tuples, sets and dicts."""
    if type(value) not in (list, tuple, set, dict):
        return type(value) in ATOMS or type(value) is Tensor
    parts = elements_of(value)
    return ATOMS.issuperset(map(type, parts)) or all(map(_has_only_tensors_and_atoms, parts))


def watch_hooks(modules: Iterable[nn.Module]) -> Callable[[], bool]:
    """Return a function for `Surroundings.has_new_hooks`. The runtime's own hooks do not count."""
    parts = [part for module in modules for part in module.modules()]
    dicts = [hooks for part in parts for hooks in forward_hooks(part)]

    def count_hooks() -> int:
        hooks = (hook for hooks in filter(None, dicts) for hook in hooks.values())
        return sum(not belongs_to(hook, ["resilient"]) for hook in hooks)

    first = count_hooks()
    return lambda: count_hooks() > first


def fields_of(name: str, value: Any) -> Fields:
    """Return the fields of an object that is neither a module nor an optimizer.

    Raises:
        ConfigError: the state of the object cannot be read, or not be written in place.
    """
    if isinstance(value, Fields):
        return value
    if isinstance(value, State):
        return Declared(value)
    if has_state_dict(value):
        return StateDict(value)
    if isinstance(value, (list, dict, set, deque, Tensor, numpy.ndarray)) or is_generator(value):
        return InPlace(name, value)
    if not is_plain_object(value):
        raise ConfigError(
            f"job.protect({name}=...) has the type {type(value).__name__}, which cannot be "
            f"restored in place: write stats = resilient.State({name}=...) and protect stats, or "
            "pass an object with state_dict() and load_state_dict()"
        )
    for attribute, item in attributes_of(value).items():
        is_output = isinstance(item, io.IOBase) and (item.closed or not item.readable())
        if hasattr(type(item), "__next__") and not is_output:
            raise ConfigError(
                f"{name}.{attribute} is an iterator, whose position cannot be read: give "
                f"{type(value).__name__} the methods state_dict() and load_state_dict()"
            )
    return PlainObject(value)


def _of_zero(module: nn.Module) -> list[str]:
    """Return the attributes that ZeRO 3 gives to a module. One is the table of parameters that it
    replaces, and the other has the parameters that it has learned to gather in advance. FSDP1 gives
    it views."""
    is_divided = belongs_to(type(module_dicts(module)[0]), ["deepspeed"])
    return ["_original_parameters", "_external_params"] if is_divided else flat_views(module)
