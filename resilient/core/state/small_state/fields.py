"""Reads and writes the fields of the objects that may differ between the ranks.

A *field* is an attribute of a module, a buffer, or a value of another protected object. Its key is
the name of its object and its path. The small fields go into the record of the rank. The large ones
are a part of the snapshot, like parameters, because encoding them would take too long.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any

from torch import Tensor, nn

from resilient.core.state.encoding import Node, pack, unpack
from resilient.core.state.objects.aliases import NO_ALIASES, Aliases
from resilient.core.state.objects.attributes import (
    Attributes,
    ModuleAttributes,
    Surroundings,
    fields_of,
    watch_hooks,
)
from resilient.core.state.objects.optimizers import ProtectedOptimizer
from resilient.core.state.objects.plain import Fields, StateDict
from resilient.core.state.objects.shard import shards_in
from resilient.core.state.objects.values import Converter, is_generator, load, why_too_large
from resilient.core.state.objects.walk import Classifier, Fate, Ruling
from resilient.core.state.small_state.buffers import PREFIX, ModuleBuffers
from resilient.core.state.small_state.field_watcher import FieldWatcher
from resilient.core.state.small_state.record import Values, dump_fields
from resilient.core.state.snapshot import StateSnapshot, Tensors, on_device
from resilient.errors import ConfigError


class ProtectedFields:
    """The fields of the objects of one call of the train function.

    Attributes:
        first: the values before the objects were restored.
        watchers: follow the objects through each call.

    Args:
        keeps_buffers: the buffers of the modules may differ between the ranks.
    """

    def __init__(self, *, keeps_buffers: bool) -> None:
        self.first: Values = {}
        self.watchers: list[FieldWatcher] = []
        self._last: Values = {}  # of `read`
        self._keeps_buffers = keeps_buffers
        self._objects: dict[str, Fields] = {}
        self._converter, self._aliases = Converter(), NO_ALIASES
        self._classifier = Classifier()
        self._modules: list[nn.Module] = []
        self._attributes: list[Attributes] = []
        self._unlimited: set[str] = set()  # fields that were restored beyond the limit of size

    def attach(
        self,
        objects: Mapping[str, Any],
        others: Iterable[Any],
        protected: Mapping[str, Any] | None = None,
        optimizers: Collection[ProtectedOptimizer] = (),
    ) -> None:
        """Begin to watch the modules and the objects that may differ between the ranks.

        Args:
            others: the protected objects that are restored in another way, and their parts.
            protected: all protected objects by name, if there are more than `objects`.

        Raises:
            ConfigError: one of the objects cannot be kept.
        """
        classifier = self._classifier = Classifier()
        aliases = self._aliases = Aliases(objects)
        modules = [value for value in objects.values() if isinstance(value, nn.Module)]
        self._modules = modules
        self._set_protected(others)
        given = [value for value in objects.values() if isinstance(value, Attributes)]
        taken = [id(owner) for value in given for owner in value.owners.values()]
        self._objects = {
            name: ModuleAttributes(value, taken)
            if isinstance(value, nn.Module)
            else fields_of(name, value)
            for name, value in objects.items()
        }
        for name, value in objects.items():
            if isinstance(value, nn.Module) and self._keeps_buffers:
                self._objects[PREFIX + name] = ModuleBuffers(value)
        copied = [name for name, fields in self._objects.items() if isinstance(fields, StateDict)]
        self._converter = Converter(classifier.is_foreign, aliases, copied)
        # A reference to another protected object is no state of the object that has it.
        surroundings = Surroundings(
            classifier.variant(objects.values()),
            self._converter,
            aliases,
            watch_hooks(modules),
            bool(shards_in(protected or objects)),
        )
        self._attributes = []
        for name, fields in self._objects.items():
            if isinstance(fields, Attributes):
                fields.begin(name, surroundings)
                self._attributes += _attributes_in(fields)
        self.set_anchor("protect")
        self.first = self.read()[0]
        self._converter.learns = False
        parts = dict(self._converter.anchored())
        for watcher in self.watchers:
            watcher.attach(protected or objects, self._attributes, parts, classifier, optimizers)

    def watch(self, watcher: FieldWatcher) -> None:
        self.watchers.append(watcher)

    def follow_modules(self, others: Iterable[Any]) -> None:
        """Watch the parts that the script has put into its modules since `attach`.

        Args:
            others: see `attach`.
        """
        # A new object can get the id of a replaced parameter, unless an anchor keeps that alive.
        anchored = self._converter.anchored()
        self._set_protected([*others, *(v for _, v in anchored if self._classifier.is_foreign(v))])
        self._aliases.follow_modules()
        for fields in self._objects.values():
            if isinstance(fields, ModuleAttributes):
                fields.follow_module()
        for watcher in self.watchers:
            watcher.follow_modules()

    def generators(self) -> dict[str, Any]:
        """Return the random number generators in the protected objects, by their paths."""
        return {path: value for path, value in self._converter.anchored() if is_generator(value)}

    def is_restored_tensor(self, value: Any) -> bool:
        """Return whether a value is a protected tensor, or shares the storage of one."""
        return issubclass(type(value), Tensor) and self._classifier.is_foreign(value)

    def _set_protected(self, others: Iterable[Any]) -> None:
        parts = [part for module in self._modules for part in module.modules()]
        self._classifier.set_protected([*others, *parts])

    def buffers(self) -> dict[str, ModuleBuffers]:
        """Return the buffers of each module, by the prefix of their fields."""
        return {
            name: fields
            for name, fields in self._objects.items()
            if isinstance(fields, ModuleBuffers)
        }

    def large_buffers(self, without: Collection[str]) -> Tensors:
        """Return the buffers that are too large for a record, except for those of some modules."""
        modules = (
            pair for pair in self.buffers().items() if pair[0].removeprefix(PREFIX) not in without
        )
        return {f"{name} {k}": v for name, module in modules for k, v in module.large().items()}

    def set_anchor(self, anchor: str) -> None:
        """Note the objects at a point of the script at which a restore may happen."""
        found = [
            (f"{name}.{field}" if field else name, value)
            for name, fields in self._objects.items()
            for field, value in fields.objects().items()
        ]
        self._converter.set_anchor(anchor, found)

    def detach(self, *, resets: bool) -> None:
        """Release the objects.

        Args:
            resets: return them to the values with which they were attached. An object may outlive
                the call of the train function, and must not keep values of an interrupted step.
        """
        for watcher in self.watchers:
            watcher.detach(is_interrupted=resets)
        if resets:
            self._objects = {
                name: fields
                for name, fields in self._objects.items()
                if not isinstance(fields, (StateDict, ModuleBuffers))
            }
            with suppress(ConfigError):  # a value that cannot be kept has ended the function
                self.write(self.first)
        self._objects, self._converter, self._last = {}, Converter(), {}
        self._aliases, self._attributes, self._modules = NO_ALIASES, [], []

    def fates(self) -> Iterator[tuple[str, Ruling]]:
        """Yield what a fault does to each path of the objects of this class."""
        for name, fields in self._objects.items():
            if isinstance(fields, Attributes):
                yield from fields.fates()
            elif not isinstance(fields, ModuleBuffers):
                reason = "its state_dict() decides" if isinstance(fields, StateDict) else ""
                yield name, Ruling(Fate.COPIED, reason or "it is state as a whole")
            for key in getattr(fields, "metrics", ()):
                yield f"{name}.{key}", Ruling(Fate.COPIED, "it is state as a whole")
        for watcher in self.watchers:
            yield from watcher.fates()

    def read(self) -> tuple[Values, dict[str, Any]]:
        """Return all fields, and the large ones as results of `Converter.to_plain`. This waits for
        the device."""
        values: Values = {}
        plains = {}
        self._aliases.follow_buffers()
        for name, fields in self._objects.items():
            if isinstance(fields, ModuleBuffers):
                values |= {f"{name}.{field}": value for field, value in fields.encoded().items()}
            for field, value in fields.read().items():
                key = f"{name}.{field}" if field else name
                values[key], plains[key] = b"", self._converter.to_plain(value, key)
        for key, data in dump_fields(plains).items():
            # Several records are kept, but a value that has not changed takes its memory once.
            values[key] = old if (old := self._last.get(key)) == data else data
        self._last = dict(values)
        return values, {key: plain for key, plain in plains.items() if not values[key]}

    def write(self, values: Values, snapshot: StateSnapshot | None = None) -> None:
        """Write the fields into the objects. Objects that have these values already stay untouched.

        Args:
            snapshot: has the large fields. None: they keep their values.
        """
        values = dict(values)
        unseen = [(watcher, values.pop(watcher.unseen_key, b"")) for watcher in self._attributes]
        self._write_fields(values, snapshot)
        for watcher, data in unseen:
            if data:
                watcher.repeat_writes(load(data))

    def _write_fields(self, values: Values, snapshot: StateSnapshot | None) -> None:
        now, _ = self.read()
        nodes: dict[str, Node] = {} if snapshot is None else snapshot.metadata.fields
        others = {} if snapshot is None else snapshot.others
        for name, fields in self._objects.items():
            own, own_nodes = fields_in(values, name), fields_in(nodes, name)
            current = fields_in(now, name)
            is_same = all(not data or data == current.get(field) for field, data in own.items())
            if is_same and current.keys() <= own.keys() and not own_nodes:
                continue
            new = {field: value for field, value in fields.read().items() if own.get(field) == b""}
            plains = {field: load(data) for field, data in own.items() if data}
            for field, node in own_nodes.items():
                plains[field] = unpack(node, lambda key, kind: on_device(others[key].clone(), kind))
            for field, plain in plains.items():
                key = f"{name}.{field}" if field else name
                if why_too_large(plain, key):  # what a checkpoint holds must continue
                    self._unlimited.add(key)
                new[field] = self._converter.from_plain(plain, key)
            fields.write(new)

    def pack_large(self, large: Mapping[str, Any]) -> tuple[dict[str, Node], Tensors]:
        """Return the large fields as a snapshot has them. Their tensors are not copied."""
        tensors: Tensors = {}

        def put(key: str, tensor: Tensor) -> str:
            while key in tensors:
                key += "'"  # {"a": {"b": x}, "a.b": y}
            tensors[key] = tensor
            return key

        self.check_sizes(large)
        nodes = {name: pack(value, name, put) for name, value in large.items()}
        return nodes, tensors

    def check_sizes(self, large: Mapping[str, Any]) -> None:
        """Raise ConfigError if a field is too large to be encoded."""
        for key, plain in large.items():
            if key not in self._unlimited and (why := why_too_large(plain, key)):
                raise ConfigError(why)


def _attributes_in(fields: Fields) -> list[Attributes]:
    metrics = fields.metrics.values() if isinstance(fields, ModuleAttributes) else ()
    return [fields, *metrics] if isinstance(fields, Attributes) else []


def fields_in(by_key: Mapping[str, Any], name: str) -> dict[str, Any]:
    """Return the items that belong to one object, by field."""
    prefix = f"{name}."
    return {
        key[len(prefix) :]: value
        for key, value in by_key.items()
        if key == name or key.startswith(prefix)
    }


def without_buffers(values: Values) -> Values:
    return {key: data for key, data in values.items() if not key.startswith(PREFIX)}
