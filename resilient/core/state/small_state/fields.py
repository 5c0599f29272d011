"""Reads and writes the fields of the objects that may differ between the ranks.

A *field* is an attribute of a module, a buffer, a value of another protected object, or a variable
of the script. Its key is the name of its object and its path. The small fields go into the record
of the rank. The large ones are a part of the snapshot, like parameters, because encoding them would
take too long.
"""

import inspect
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from resilient.core.state.encoding import Node, pack, unpack
from resilient.core.state.objects.aliases import NO_ALIASES, Aliases
from resilient.core.state.objects.attributes import Attributes, Surroundings
from resilient.core.state.objects.module_attributes import ModuleAttributes, watch_hooks
from resilient.core.state.objects.optimizers import ProtectedOptimizer
from resilient.core.state.objects.paths import shown
from resilient.core.state.objects.plain import Fields, StateDict, has_state_dict
from resilient.core.state.objects.plain_object import fields_of
from resilient.core.state.objects.reach import MAX_NODES, Roots, hooks_in, tables_of_hooks
from resilient.core.state.objects.shard import Shard, shards_in
from resilient.core.state.objects.values import SET_UP, Converter, is_generator, load, why_too_large
from resilient.core.state.objects.views import Seen
from resilient.core.state.objects.walk import CODE, Classifier, Fate, Ruling, is_of_runtime, walk
from resilient.core.state.small_state import format_10, gradients, loop_scope
from resilient.core.state.small_state.buffers import PREFIX, ModuleBuffers
from resilient.core.state.small_state.gradients import CarriedGradients
from resilient.core.state.small_state.loop_scope import LoopScope
from resilient.core.state.small_state.record import Values, dump_fields
from resilient.core.state.snapshot import StateSnapshot, Tensors, on_device
from resilient.core.torch_private.ddp import comm_hook_states
from resilient.core.torch_private.tensors import parameters_in
from resilient.errors import ConfigError


class ProtectedFields:
    """The fields of the objects of one call of the train function.

    Attributes:
        first: the values before the objects were restored.
        of_script: the objects that the script has not protected.
        step: returns the number of steps that have ended.

    Args:
        keeps_buffers: the buffers of the modules may differ between the ranks.
    """

    def __init__(self, *, keeps_buffers: bool) -> None:
        self.first: Values = {}
        self.of_script = LoopScope()
        self.step: Callable[[], int] = int
        self._gradients = CarriedGradients({}, (), int)
        self._last: Values = {}  # of `read`
        self._keeps_buffers = keeps_buffers
        self._objects: dict[str, Fields] = {}
        self._converter, self._aliases = Converter(), NO_ALIASES
        self._classifier = Classifier()
        self._modules: list[nn.Module] = []
        self._attributes: list[Attributes] = []
        self._unlinked: dict[str, Values] = {}  # the fields of the objects for `_link`, by name
        self._has_unlinked = False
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
        protected = protected or objects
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
        self._gradients.close()
        self._gradients = CarriedGradients(protected, self.of_script.handled, self.step)
        self._objects[gradients.NAME] = self._gradients
        copied = [name for name, fields in self._objects.items() if isinstance(fields, StateDict)]
        self._converter = Converter(classifier.is_foreign, aliases, copied)
        views = self._converter.views = self.of_script.views
        views.aliases, views.bases = aliases, self._bases
        views.skipped = tuple(f"{name}." for name in (*copied, gradients.NAME))
        # A reference to another protected object is no state of the object that has it.
        surroundings = Surroundings(
            classifier.variant(objects.values()),
            self._converter,
            aliases,
            watch_hooks(modules),
            bool(shards_in(protected)),
            self.of_script.handled,
        )
        self._attributes = []
        for name, fields in self._objects.items():
            if isinstance(fields, Attributes):
                fields.begin(name, surroundings)
                self._attributes += _attributes_in(fields)
        self.set_anchor(SET_UP)
        self.first = self.read()[0]
        self._converter.learns = False
        self._converter.link_of, self._converter.object_named = self.of_script.link_of, self._linked
        self._converter.made, self.of_script.after_begin = self.of_script.made, self._link
        self.of_script.attach(self._roots_in(protected, optimizers), aliases)

    def _bases(self) -> Iterator[tuple[str, Any, bool]]:
        yield from self._converter.arrays()
        if (scope := self.of_script.scope) is not None:
            yield from scope.converter.arrays()
            yield from ((f"{loop_scope.NAME}.{path}", one, True) for path, one in scope.arrays())

    def _linked(self, path: str) -> Any:
        self._has_unlinked |= (found := self.of_script.linked(path)) is None
        return found

    def _link(self) -> None:
        """Let the protected objects refer to those of the scope again, in place of copies."""
        unlinked, self._unlinked = self._unlinked, {}
        for name, values in unlinked.items():
            self._write_object(name, values, {k: load(data) for k, data in values.items() if data})

    def _roots_in(
        self, protected: Mapping[str, Any], optimizers: Collection[ProtectedOptimizer]
    ) -> Roots:
        """Return what the protected objects restore, and what they only hold."""
        uncopied = [item for one in self._attributes for item in one.uncopied.items()]
        owners = [owner for one in self._attributes for owner in one.owners.values()]
        known = self._classifier.variant([*protected.values(), *owners])
        parts = (walk("", value, known.classify, samples=True) for _, value in uncopied)
        in_uncopied = {id(part) for found in parts for _, part, _ in islice(found, MAX_NODES)}
        restored = [
            part
            for _, part in self._converter.anchored()
            if id(part) not in in_uncopied and not isinstance(part, CODE)
        ]
        inner = [*uncopied, *hooks_in(tables_of_hooks(protected))]
        inner += [item for one in self._attributes for item in one.code()]
        inner += [("", type(value)) for value in protected.values()]
        inner += [("<hooks>", state) for state in comm_hook_states()]
        for entry in optimizers:
            restored += entry.made_parts()
            inner += entry.attributes.left_out.items()
            inner.append((f"{entry.name}.step", inspect.unwrap(type(entry.optimizer).step)))
        for value in protected.values():
            if isinstance(value, nn.Module):
                params = [param for _, param in parameters_in(value)]  # a shard may derive them
                restored += params + [param.grad for param in params if param.grad is not None]
        declaring = {name: value for name, value in protected.items() if _declares_state(value)}
        return Roots(
            inner=inner, declaring=declaring, named=protected, classifier=known.variant(restored)
        )

    def begin_checkpoint(self, step: int) -> None:
        """Prepare for the first read of a step that has ended."""
        self._gradients.begin_checkpoint(step)
        self.of_script.release_garbage()

    def end_checkpoint(self) -> None:
        for attributes in self._attributes:
            attributes.has_committed = True
        self.of_script.made.clear()
        self.of_script.views.made.clear()

    def new_code(self) -> dict[str, Any]:
        """See `Attributes.new_code`."""
        return dict(item for one in self._attributes for item in one.new_code().items())

    def is_restored(self, value: Any) -> bool:
        """Return whether a recovery restores the changes of an object, or of a cell, in place."""
        return self.of_script.restores(value)

    def is_known(self, value: Any) -> bool:
        """Return whether an object is protected, or has existed at the beginning of the loop."""
        scope = self.of_script.scope
        return (scope is not None and id(value) in scope.reach.nodes) or self.is_restored(value)

    def is_anchored(self, value: Any) -> bool:
        """Return whether a restored object has held this one at an anchor. This takes a search."""
        scope = self.of_script.scope
        anchored = self._converter.anchored() + (scope.converter.anchored() if scope else [])
        return any(value is other for _, other in anchored)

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
            (_key_of(name, field), value)
            for name, fields in self._objects.items()
            for field, value in fields.objects().items()
        ]
        self._converter.set_anchor(anchor, found)
        self.of_script.set_anchor(anchor)

    def detach(self, *, resets: bool) -> None:
        """Release the objects.

        Args:
            resets: return them to the values with which they were attached. An object may outlive
                the call of the train function, and must not keep values of an interrupted step.
        """
        self._gradients.close()
        if resets:
            self._objects = {
                name: fields
                for name, fields in self._objects.items()
                if not isinstance(fields, (StateDict, ModuleBuffers, CarriedGradients))
            }
            # A value that cannot be kept, or a fault of the device, may have ended the function.
            with suppress(ConfigError, RuntimeError):
                self.of_script.write({}, ())
            self.of_script = LoopScope()
            self._converter.link_of = self.of_script.link_of
            with suppress(ConfigError):
                self.write(self.first)
        self.of_script, self._gradients = LoopScope(), CarriedGradients({}, (), int)
        self._objects, self._converter, self._last = {}, Converter(), {}
        self._aliases, self._attributes, self._modules, self._unlinked = NO_ALIASES, [], [], {}

    def fates(self) -> Iterator[tuple[str, Ruling]]:
        """Yield what a fault does to each path of the objects of this class."""
        for name, fields in self._objects.items():
            if isinstance(fields, Attributes):
                yield from fields.fates()
            elif not isinstance(fields, (ModuleBuffers, CarriedGradients)):
                reason = "its state_dict() decides" if isinstance(fields, StateDict) else ""
                yield name, Ruling(Fate.COPIED, reason or "it is state as a whole")
            for key in getattr(fields, "metrics", ()):
                yield f"{name}.{key}", Ruling(Fate.COPIED, "it is state as a whole")
        yield from self.of_script.fates()

    def read(self) -> tuple[Values, dict[str, Any]]:
        """Return all fields, and the large ones as results of `Converter.to_plain`. This waits for
        the device."""
        values: Values = {}
        objects = {}
        self._aliases.follow_buffers()
        for name, fields in self._objects.items():
            if isinstance(fields, ModuleBuffers):
                values |= {f"{name}.{field}": value for field, value in fields.encoded().items()}
            for field, value in fields.read().items():
                values[key := _key_of(name, field)], objects[key] = b"", value

        def convert(seen: Seen) -> dict[str, Any]:
            self._converter.seen = seen
            plains = {key: self._converter.to_plain(value, key) for key, value in objects.items()}
            self._converter.seen = None
            of_script = self.of_script.read(seen).items()
            return plains | {f"{loop_scope.NAME}.{field}": plain for field, plain in of_script}

        plains = self.of_script.views.convert(convert)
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
        with format_10.repeating_writes(values, self._attributes) as others:
            self._write_fields(others, snapshot)

    def _write_fields(self, values: Values, snapshot: StateSnapshot | None) -> None:
        now, _ = self.read()
        nodes: dict[str, Node] = {} if snapshot is None else snapshot.metadata.fields
        others = {} if snapshot is None else snapshot.others

        def plains_of(name: str) -> dict[str, Any]:
            plains = {field: load(data) for field, data in fields_in(values, name).items() if data}
            for field, node in fields_in(nodes, name).items():
                plains[field] = unpack(node, lambda key, kind: on_device(others[key].clone(), kind))
            for field, plain in plains.items():
                if why_too_large(plain, key := _key_of(name, field)):
                    self._unlimited.add(key)  # what a checkpoint holds must continue
            return plains

        for name in self._objects:
            own, current = fields_in(values, name), fields_in(now, name)
            is_same = all(not data or data == current.get(field) for field, data in own.items())
            if is_same and current.keys() <= own.keys() and not fields_in(nodes, name):
                continue
            self._has_unlinked = self.of_script.views.lacks_base = False
            self._write_object(name, own, plains_of(name))
            self._unlinked.pop(name, None)
            if self._has_unlinked or self.of_script.views.lacks_base:
                self._unlinked[name] = own
        # The scope comes last, because a `load_state_dict()` may have changed its objects.
        own = fields_in(values, loop_scope.NAME)
        kept = [field for field, data in own.items() if not data]
        self.of_script.write(plains_of(loop_scope.NAME), kept)

    def _write_object(self, name: str, values: Values, plains: dict[str, Any]) -> None:
        fields = self._objects[name]
        new = {field: value for field, value in fields.read().items() if values.get(field) == b""}
        for field, plain in plains.items():
            new[field] = self._converter.from_plain(plain, _key_of(name, field))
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


def _key_of(name: str, field: str) -> str:
    return f"{name}.{field}" if field else name


def _declares_state(value: Any) -> bool:
    """Return whether the `state_dict()` of an object decides what is restored of it."""
    is_read = isinstance(value, (nn.Module, Optimizer, DataLoader, Fields, Shard))
    return has_state_dict(value) and not is_read and not is_of_runtime(type(value))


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


def name_of_field(key: str) -> str:
    """Return the name under which the script knows a field."""
    # The key of a field of `ModuleBuffers` ends with a checksum.
    return shown(key.partition(" #")[0].removeprefix(f"{loop_scope.NAME}."))


def of_training(values: Values) -> list[str]:
    """Return the keys of the fields that have values of the script, other than buffers."""
    notes = f"{loop_scope.NAME}.{loop_scope.PLACE}", f"{gradients.NAME}.{gradients.LACKING}"
    return [key for key in without_buffers(values) if key not in notes]


def without_buffers(values: Values) -> Values:
    return {key: data for key, data in values.items() if not key.startswith(PREFIX)}
