"""Restores the objects that a loop changes, although the script has not protected them.

**Whatever exists when the loop begins, and the loop can reach, is state.** reach.py finds these
objects. `Scope` keeps a shallow copy of each, and a checkpoint has the differences from these
copies. A recovery runs the setup again, finds the same objects at the same paths, and writes the
differences into them. So each object keeps its identity, and no frame is written to.

Each changed variable or attribute is one field, and so is the content of each changed container.
The tensors in one container or module share a field. What has changed once stays in all later
checkpoints, without further comparisons.

A new value that cannot be copied is refused, unless left_out.py allows its loss, a library keeps it
for itself, or the code before the batches makes it again. It is then *left out*, and is never
overwritten.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from itertools import islice
from types import CellType
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from resilient.core.state.encoding import pack
from resilient.core.state.objects.aliases import Aliases
from resilient.core.state.objects.baseline import Baseline
from resilient.core.state.objects.bytecode import names_in
from resilient.core.state.objects.contents import (
    Items,
    content_of,
    copies_of_small,
    dict_of,
    first_items_of,
    group_of,
    has_other_items,
    write_content,
)
from resilient.core.state.objects.left_out import Parts, refusal, serves_process
from resilient.core.state.objects.marks import (
    MAX_BYTES,
    MAX_ITEMS,
    Mark,
    are_same,
    fingerprints,
    is_array,
    is_same,
)
from resilient.core.state.objects.paths import (
    ARRAYS,
    HANDLES,
    ITEMS,
    MAIN,
    TRAINED,
    is_within,
    shown,
)
from resilient.core.state.objects.plain import MAX_SMALL_BYTES
from resilient.core.state.objects.process import ProcessSettings
from resilient.core.state.objects.reach import Node, Reach, Roots
from resilient.core.state.objects.values import (
    Converter,
    charged_size,
    is_large_result,
)
from resilient.core.state.objects.views import Views
from resilient.core.state.objects.walk import (
    ATOMS,
    MAX_OPENED,
    NUM_SAMPLED,
    UNPROTECTED,
    Fate,
    Ruling,
    elements_of,
    is_class_of_script,
    is_of_platform,
    length_of,
)
from resilient.core.state.objects.writing import DELETED, set_elements, set_item, set_variable
from resilient.core.torch_private.tensors import is_dtensor
from resilient.errors import ConfigError

MAX_READ_BYTES = 128 << 20
"""The bytes of all arrays and tensors that a checkpoint compares. Each gets an equal share."""

MAX_ARRAYS, MAX_ELEMENTS = 4096, 1 << 19
"""The arrays, and the elements of long containers, that it compares. Those with the shortest paths
come first. Of a further container, it compares only the length."""

MIN_RELEASED_BYTES = 1 << 20
"""From this size on, a scope does not keep an object alive that the script has dropped."""

_UNKNOWN: Any = object()  # stands for a first value that was not kept


class Scope:
    """The objects that one loop can reach, and their content at its beginning.

    Attributes:
        converter: for the results of `read`, and the arguments of `write`.

    Args:
        name: that of the scope among the protected objects.
        handled: the arguments of `job.mark_handled`. These objects are left alone.
        settings: their dicts are among the roots.
    """

    def __init__(
        self,
        name: str,
        roots: Roots,
        aliases: Aliases,
        handled: Collection[str],
        settings: ProcessSettings,
        views: Views,
    ) -> None:
        self.reach = reach = Reach(roots)
        self._settings = settings
        self._name, self._aliases, self._handled = name, aliases, handled
        self._classifier = roots.classifier
        self.converter = converter = Converter(roots.classifier.is_foreign, aliases)
        converter.learns, converter.views = False, views
        # A method would form a cycle, which would keep the objects of a dropped scope alive.
        converter.name_of = partial(_path_of, reach, aliases)
        converter.object_named = partial(_object_at, reach, aliases)
        nodes = reach.nodes.values()
        for node in nodes:
            self._allow(node)
        self._cells = [node.path for node in nodes if type(node.value) is CellType]
        self._variables = Baseline(self._holders(), _select)
        codes = (*roots.codes, *(function.__code__ for function in reach.functions))
        values = *self._variables.first.values(), *(value for _, value in roots.variables)
        settings.names = {it for it in values if type(it) is str}.union(*map(names_in, codes))
        settings.read()
        holders = (one for one in nodes if one.has_content and not is_array(one.value))
        self._first_items: dict[Node, Items] = {}
        self._lengths: dict[Node, int] = {}
        num_left = MAX_ELEMENTS
        for node in holders:
            length = length_of(node.value)
            num_left -= min(length, MAX_ITEMS) * (length > NUM_SAMPLED)
            if num_left >= 0 or length <= NUM_SAMPLED:
                self._first_items[node] = first_items_of(node.value)
            else:
                self._lengths[node] = length
        arrays = (node for node in nodes if node.has_content and is_array(node.value))
        self._arrays = list(islice(arrays, MAX_ARRAYS))
        self._max_bytes = _equal_share([node.num_bytes for node in self._arrays], MAX_READ_BYTES)
        self._fingerprints = dict(zip(self._arrays, self._read_arrays(), strict=True))
        self._first_arrays = dict(copies_of_small(self._arrays))
        tensors = (node for node in self._arrays if isinstance(node.value, Tensor))
        self._first_trained = {it: it.value.requires_grad for it in tensors if it.value.is_leaf}
        of_frames = (reach.nodes.get(id(value)) for _, value in roots.variables)
        self._large_roots = {id(node.value) for node in of_frames if node and _is_large(node)}
        self._contents: dict[Node, None] = {}  # the objects whose content has changed
        self._left_out: dict[str, str] = {}  # the fields of the newest `read`, with the reason
        self._dropped: set[str] = set()  # the fields that are left out for good
        self._anchored: dict[str, Any] = {}  # the newest result of `objects`
        self._renewed: set[str] = set()  # its keys with other values than the time before
        self._may_release = False
        self._mark_unchanged()

    def _holders(self) -> dict[Node, Any]:
        return {
            one: one.variables for one in self.reach.nodes.values() if one.variables is not None
        }

    def _allow(self, node: Node) -> None:
        """Let a checkpoint create further objects of the kinds that the setup has made."""
        kind = node.value if issubclass(type(node.value), type) else type(node.value)
        if is_class_of_script(kind):
            self.converter.allow(kind)
        elif node.variables is node.value and not is_of_platform(kind):
            self.converter.packages.add(str(kind.__module__).partition(".")[0])

    def restores(self, value: Any) -> bool:
        """Return whether a recovery restores the changes of an object, or of a cell."""
        node = self.reach.nodes.get(id(value))
        return node is not None and (node.variables is not None or node.has_content)

    def arrays(self) -> Iterator[tuple[str, Any]]:
        """Yield the arrays and tensors whose changes are restored, each after its path."""
        nodes = (node for node in self._fingerprints if not node.is_sample)
        return ((node.path, node.value) for node in nodes if node.value is not None)

    # ------------------------------------------------------------ finding the changes

    def _mark_unchanged(self) -> None:
        """Prepare one comparison for all containers that have not changed so far."""
        unchanged = (node.value for node in self._first_items if node not in self._contents)
        self._unchanged = Mark.of_holders(unchanged)

    def _read_arrays(self) -> list[Any]:
        return fingerprints([node.value for node in self._arrays], self._max_bytes)

    def _find_changes(self, *, in_arrays: bool = True) -> None:
        self._settings.read()
        for node, length in self._lengths.items():
            if len(node.value) != length:
                self._contents[node] = None
        if self._unchanged.has_changed():
            for node, first in self._first_items.items():
                if node not in self._contents and has_other_items(node.value, first):
                    self._contents[node], self._may_release = None, True
            self._mark_unchanged()
        self._may_release |= self._variables.find_changes()
        if in_arrays:
            for node, now in zip(self._arrays, self._read_arrays(), strict=True):
                if now is not None and now != self._fingerprints[node]:  # FSDP2 frees memory
                    self._contents[node] = None
            self._arrays = [node for node in self._arrays if node not in self._contents]

    def _changes(self, *, in_arrays: bool = True) -> Iterator[tuple[str, Node, Any]]:
        """Yield each field with its object and its value. That of an array is the array."""
        self._find_changes(in_arrays=in_arrays)
        found = (self.reach.find(path) for name in self._handled for path in _paths_for(name))
        handled = [*self._handled, *(shown(node.path) for node in found if node)]
        handled += (shown(path) for path in self._cells if path.rpartition(".")[2] in self._handled)

        def counts(field: str) -> bool:
            return field not in self._dropped and not is_within(shown(field), handled)

        for node, name in self._variables.changed:
            if counts(field := f"{node.path}.{name}"):
                yield field, node, self._variables.value_of((node, name))
        for node, first in self._first_trained.items():
            is_changed = node.value.requires_grad != first and node.value.is_leaf
            if is_changed and counts(field := f"{node.path}.{TRAINED}"):
                yield field, node, not first
        for node in self._contents:
            if counts(field := f"{node.path}.{ITEMS}"):
                yield field, node, node.value if is_array(node.value) else self._items_of(node)

    def _items_of(self, node: Node) -> Any:
        """Return the elements of a container. Of a dict, only the changed ones count, because the
        others may be options that a later start sets otherwise."""
        if not isinstance(node.value, dict):
            return list(elements_of(node.value))
        now, first = dict_of(node.value), self._first_items.get(node)
        if not isinstance(first, dict):
            return {"keys": [*self._aliases.name_keys(now)], "values": [*now.values()]}
        changed = {k: v for k, v in now.items() if not is_same(first.get(k, _UNKNOWN), v)}
        found = {"keys": [*self._aliases.name_keys(changed)], "values": [*changed.values()]}
        found["gone"] = [*self._aliases.name_keys({k: None for k in first if k not in now})]
        if not are_same([*filter(now.__contains__, first | now)], [*now]):
            found["order"] = [*self._aliases.name_keys(now)]
        return found

    @contextmanager
    def ignoring_changes(self) -> Iterator[None]:
        """Leave out what this block is the first to change. The flag that a signal handler sets
        would else end each later start at once."""
        before = {field for field, *_ in self._changes(in_arrays=False)}
        dicts = {
            node: dict_of(node.value) for node in self._contents if isinstance(node.value, dict)
        }
        try:
            yield
        finally:
            for field, node, _ in self._changes(in_arrays=False):
                first = self._first_items.get(node) if field.endswith(ITEMS) else None
                if not isinstance(first, dict):
                    self._dropped.update({field} - before)
                    continue
                old = dicts.get(node, first)
                for key, value in dict_of(node.value).items():
                    if is_same(first.get(key, _UNKNOWN), old.get(key, _UNKNOWN)):
                        first[key] = value

    # ------------------------------------------------------------ reading

    def objects(self) -> dict[str, Any]:
        """Return the new values, for which the script may have other names; see values.py."""
        changes = self._changes(in_arrays=False)
        before, self._anchored = self._anchored, {field: value for field, _, value in changes}
        self._renewed = {k for k, value in self._anchored.items() if before.get(k) is not value}
        return {f"{self._name}.{field}": value for field, value in self._anchored.items()}

    def read(self, seen: dict[int, tuple[str, Any]] | None = None) -> dict[str, Any]:
        """Return the fields as results of `Converter.to_plain`. This waits for the device.

        Args:
            seen: the `Converter.seen` of the protected objects.

        Raises:
            ConfigError: the script has made a change that cannot be restored.
        """
        fields: dict[str, Any] = {}
        owners: dict[str, Node] = {}
        self._left_out, self.converter.seen = {}, {} if seen is None else seen
        for field, node, value in list(self._changes()):
            if node.is_sample:
                self._refuse_sample(field, node)
            elif value is node.value and is_array(value):
                group = fields.setdefault(f"{group_of(node).path}.{ARRAYS}", {})
                group[node.path] = content_of(node)
            elif (plain := self._convert(field, node, value)) is not _UNKNOWN:
                fields[field], owners[field] = plain, node
            elif node.variables is node.value and serves_process(value):
                fields.setdefault(f"{node.path}.{HANDLES}", []).append(field.rpartition(".")[2])
        self.converter.seen = None
        # Half of an object of a library would not fit to its other half.
        broken = {field.rpartition(".")[0] for field in self._left_out}
        for field, node in owners.items():
            if node.is_of_library and node.path in broken and not isinstance(node.value, nn.Module):
                self._left_out[field] = "another attribute of its object cannot be copied"
                del fields[field]
        return fields

    def _convert(self, field: str, node: Node, value: Any) -> Any:
        """Return the plain form of a changed value, or `_UNKNOWN` if it is left out."""
        if type(value) in ATOMS:
            return value
        try:
            plain = self._copyable(value, field)
        except ConfigError as error:
            self._check_may_lose(field, node, value, error)
            self._left_out[field] = "a new process could not create its value"
            is_dict = field.endswith(ITEMS) and isinstance(node.value, dict)
            if not is_dict or node.is_of_library:
                return _UNKNOWN
            plain = self._copyable(self._without_left_out(field, node, value), field)
        if node.is_data and charged_size(plain) > MAX_SMALL_BYTES:
            self._dropped.add(field)
            self._left_out[field] = "it is a large part of a dataset"
        elif is_large_result(plain):
            self._left_out[field] = "it is a large result of the forward pass"
        else:
            return plain
        return _UNKNOWN

    def _copyable(self, value: Any, field: str, *, is_trial: bool = False) -> Any:
        def put(path: str, tensor: Tensor) -> str:
            if is_dtensor(tensor) or isinstance(tensor, nn.Parameter):
                raise ConfigError(f"{path} is a DTensor or a new parameter")
            return path

        seen = {} if self.converter.seen is None else self.converter.seen
        num_seen, is_kept = len(seen), False
        try:
            plain = self.converter.to_plain(value, f"{self._name}.{field}")
            pack(plain, shown(field), put)
            is_kept = not is_trial
        finally:
            while not is_kept and len(seen) > num_seen:  # no other field may refer to these paths
                seen.popitem()
        return plain

    def _without_left_out(self, field: str, node: Node, items: dict[str, Any]) -> dict[str, Any]:
        """Return those changes of a dict that can be copied."""
        kept: dict[str, Any] = {"keys": [], "values": [], "gone": []}
        for key, value in zip(items["keys"], items["values"], strict=True):
            try:
                self._copyable([key, value], field, is_trial=True)
            except ConfigError as error:
                self._check_may_lose(field, node, [key, value], error)
            else:
                kept["keys"].append(key)
                kept["values"].append(value)
        return kept

    def _check_may_lose(self, field: str, node: Node, value: Any, error: ConfigError) -> None:
        """Raise ConfigError unless a library or the process owns what cannot be copied."""
        if node.is_of_library or node.is_data:
            return

        def classify(part: Any) -> Ruling:
            is_known = id(part) in self.reach.nodes
            return Ruling(Fate.REFERENCE) if is_known else self._classifier.classify(part)

        parts = Parts(value, classify)
        for part, ruling in parts.all:
            if ruling == UNPROTECTED and (isinstance(part, Optimizer) or [*part.parameters()]):
                raise refusal(
                    shown(field),
                    f"the loop has put a new {type(part).__name__} there. Create it before "
                    "job.protect(), and protect it",
                )
        if parts.foreign and parts.serve_process:
            return
        first = self._variables.first.get((node, field.rpartition(".")[2]))
        code = getattr(value, "__code__", None)  # a step may renew a closure
        is_copy = code is not None and code is getattr(first, "__code__", None)
        is_lost = parts.have_state or (callable(first) and callable(value) and not is_copy)
        is_list = field.endswith(ITEMS) and not isinstance(node.value, dict)
        is_renewed = field in self._renewed and self._anchored[field] is value
        if (
            not parts.foreign
            or isinstance(value, LRScheduler)
            or (is_list and not all(map(callable, parts.foreign)))
            or (is_lost and not is_renewed)
        ):
            raise refusal(shown(field), shown(str(error).removeprefix(f"{self._name}.")))

    def _refuse_sample(self, field: str, node: Node) -> None:
        """Raise ConfigError, because a new process could not find the objects that have changed."""
        while node.is_sample and node.holder:
            node = node.holder
        if not (node.is_data or node.is_of_library):
            is_long = length_of(node.value) > MAX_OPENED
            raise refusal(
                shown(node.path),
                f"the loop changes its elements, of which it has more than {MAX_OPENED:,}. Pass it "
                "to job.protect()"
                if is_long
                else "the loop changes its elements, which have no order. Keep them in a list",
            )
        self._dropped.add(field)

    def fates(self) -> Iterator[tuple[str, Ruling]]:
        """Yield the ruling of each path that has changed."""
        fields = self.read()
        for field, reason in self._left_out.items():
            yield shown(field), Ruling(Fate.LEFT_OUT, reason)
        for field in fields.keys() - self._left_out.keys():
            yield shown(field), Ruling(Fate.COPIED, "the loop has changed it")

    # ------------------------------------------------------------ writing

    def write(
        self, fields: Mapping[str, Any], kept: Collection[str], made: Mapping[str, Any]
    ) -> dict[str, Any]:
        """Make the objects what they were when `read` returned these fields.

        Args:
            kept: further fields, which keep their current values.
            made: the `Converter.made` of the protected objects.

        Returns:
            The fields whose objects the setup has not made, because the script is newer.
        """
        now, unknown = self.read(), {}
        self.converter.made = dict(made)
        for field in now.keys() - fields.keys() - set(kept):
            self._reset(field, now[field])
        for field, plain in fields.items():
            path, _, name = field.rpartition(".")
            if (node := self.reach.find(path)) is None:
                unknown[field] = plain
                continue
            try:
                value = self.converter.from_plain(plain, f"{self._name}.{field}")
            except ConfigError:  # it refers to such an object
                continue
            if name == ARRAYS:
                self._write_arrays(value, now.get(field, ()))
            elif name == TRAINED and node in self._first_trained:
                node.value.requires_grad_(value)
            elif name == ITEMS and node.has_content and not is_array(node.value):
                self._write_items(node, value)
                self._contents[node] = None
            elif node.variables is not None and name not in (ITEMS, HANDLES):
                # Such a flag may say that a file is open. The script must open it again.
                handles = fields.get(f"{path}.{HANDLES}", ()) if value is True else ()
                if all(
                    serves_process(self._variables.value_of((node, other))) for other in handles
                ):
                    _set_variable(node, name, value)
                    self._variables.changed[node, name] = None
        self._arrays = [node for node in self._arrays if node not in self._contents]
        self._may_release, self.converter.made = True, None
        self._settings.write()
        return unknown

    def _reset(self, field: str, plain: Any) -> None:
        """Give a field its first value, as far as this is known."""
        path, _, name = field.rpartition(".")
        if name == ARRAYS:
            self._write_arrays({}, plain)
        elif (node := self.reach.find(path)) is None:
            return
        elif node in self._first_trained:
            node.value.requires_grad_(self._first_trained[node])
        elif name == ITEMS:
            if isinstance(first := self._first_items.get(node), list):
                self._write_items(node, first)
            elif isinstance(first, dict):
                self._write_items(node, {"keys": [], "values": [], "gone": []})
        elif name != HANDLES and self._variables.first.get((node, name)) is not _UNKNOWN:
            _set_variable(node, name, self._variables.first.get((node, name), DELETED))

    def _write_arrays(self, contents: Mapping[str, Any], changed: Iterable[str]) -> None:
        for path in (*changed, *contents):
            if (node := self.reach.find(path)) is not None and node in self._fingerprints:
                content = contents[path] if path in contents else self._first_arrays.get(node)
                if content is not None:
                    write_content(node.value, content)
                    self._contents[node] = None

    def _write_items(self, node: Node, items: Any) -> None:
        container, first = node.value, self._first_items.get(node)
        if isinstance(container, dict) and isinstance(items, dict):
            find, now = self._aliases.find, dict_of(container)
            new = dict(first) if isinstance(first, dict) and "gone" in items else {}
            if f"{node.path}.{ITEMS}" in self._left_out:
                kept = self._without_left_out(f"{node.path}.{ITEMS}", node, self._items_of(node))
                new |= {k: now[k] for k in now.keys() - map(find, kept["keys"])}
            for key in items.get("gone", ()):
                new.pop(find(key), None)
            new.update(zip(map(find, items["keys"]), items["values"], strict=True))
            order = filter(new.__contains__, map(find, items.get("order", ())))
            new = dict.fromkeys(order) | new
            new |= {k: now.get(k, _UNKNOWN) for k, value in new.items() if value is _UNKNOWN}
            set_elements(container, (item for item in new.items() if item[1] is not _UNKNOWN))
        elif isinstance(items, list) and not isinstance(container, dict):
            set_elements(container, items)

    # ------------------------------------------------------------ memory

    def may_hold_garbage(self, roots: Roots) -> bool:
        """Return whether the script may have dropped a large object since the last `release`."""
        may_release, self._may_release = self._may_release, False
        changed = (node for node, _ in self._variables.changed)
        if may_release and any(map(_is_large, (*changed, *self._contents))):
            return True
        return not self._large_roots.issubset(id(value) for _, value in roots.variables)

    def release(self, roots: Roots) -> None:
        """Forget the large objects and the arrays that a new walk does not find."""
        alive = Reach(roots).nodes
        self._large_roots.intersection_update(id(value) for _, value in roots.variables)
        gone: dict[int, Node] = {}
        for key, node in self.reach.nodes.items():
            is_in_gone = node.holder is not None and id(node.holder.value) in gone
            if key not in alive and (node.num_bytes or is_in_gone):
                gone[key] = node
        for table in self._first_items, self._lengths, self._contents, self._first_trained:
            for node in gone.values():
                table.pop(node, None)
        for first in self._variables.first, *self._first_items.values():
            if isinstance(first, dict):
                first.update({key: _UNKNOWN for key, value in first.items() if id(value) in gone})
        for node, first in self._first_items.items():
            if isinstance(first, list) and not gone.keys().isdisjoint(map(id, first)):
                self._first_items[node] = Mark.of_holders([node.value])
        self._arrays = [node for node in self._arrays if id(node.value) not in gone]
        self.reach.forget(gone.keys())
        self._variables.follow(self._holders())
        self._mark_unchanged()


def _path_of(reach: Reach, aliases: Aliases, value: Any) -> str | None:
    node = reach.nodes.get(id(value))
    if (node is None or node.is_sample) and isinstance(value, nn.Module):
        return aliases.path_of_module(value)
    # Python shares equal tuples, so their identity says nothing.
    is_named = node and not (node.is_declared or node.is_sample or type(value) is tuple)
    return node.path if node and is_named else None


def _object_at(reach: Reach, aliases: Aliases, path: str) -> Any:
    if (node := reach.find(path)) is not None:
        return node.value
    if (module := aliases.module_at(path)) is None:
        raise ConfigError(f"the setup has not created {shown(path)} again")
    return module


def _paths_for(name: str) -> tuple[str, str]:
    return name, f"{MAIN}.{name}"


def _is_large(node: Node) -> bool:
    return node.num_bytes >= MIN_RELEASED_BYTES


def _select(node: Node, variables: dict[str, Any]) -> dict[str, Any]:
    """Return the variables that are state. Python adds some to modules and classes."""
    added = ("__",) if type(node.variables) is dict else ()
    return {
        name: value
        for name, value in variables.items()
        if isinstance(name, str) and "." not in name and name not in node.ignored
        if not name.startswith(added)
    }


def _set_variable(node: Node, name: str, value: Any) -> None:
    is_module = type(node.value) is dict
    (set_item if is_module else set_variable)(node.value, name, value)


def _equal_share(sizes: list[int], total: int) -> int:
    """Return the largest limit for each of these sizes with which their sum fits into a total."""
    for index, size in enumerate(sorted(sizes)):
        if size > (share := total // (len(sizes) - index)):
            return min(max(share, 1 << 14), MAX_BYTES)
        total -= size
    return MAX_BYTES
