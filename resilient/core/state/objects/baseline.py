"""Finds the variables and attributes that have got another object, in any number of holders.

A model has thousands of attributes, and few of them change. So they lie in flat lists, whose
comparison needs no loop in Python. A change *within* an object needs a `Mark`.
"""

from collections.abc import Callable, Iterator, Mapping
from itertools import chain, compress, count, repeat
from operator import is_not, ne
from typing import Any

from torch.jit import RecursiveScriptModule

from resilient.core.state.objects.marks import has_only_a_dict, is_same
from resilient.core.state.objects.walk import is_value, variables_of
from resilient.core.state.objects.writing import DELETED
from resilient.core.torch_private.tensors import scripted_names


class Baseline[K]:
    """The first values of the variables of some holders.

    Attributes:
        first: by the key of their holder, and their name.
        changed: the variables that have had another value, or are new. A caller may add to these.

    Args:
        holders: objects, or the dicts of their variables.
        select: returns those of the variables of a holder that count.
    """

    def __init__(
        self, holders: Mapping[K, Any], select: Callable[[K, dict[str, Any]], dict[str, Any]]
    ) -> None:
        self._select = select
        self.first: dict[tuple[K, str], Any] = {}
        self.changed: dict[tuple[K, str], None] = {}
        self.follow(holders)
        self.first = self.read()
        self._list_first()
        self._names: list[tuple[str, ...]] = list(map(tuple, self._read_tables()))

    def follow(self, holders: Mapping[K, Any]) -> None:
        """Compare these holders from now on. Call this also after a change of `first`."""
        self._holders = dict(holders)
        dicts = {key: one for key, one in holders.items() if type(one) is dict}
        plain = {key: one for key, one in holders.items() if _is_plain(one)}
        others = {key: one for key, one in holders.items() if key not in dicts and key not in plain}
        self._kinds, self._order = (dicts, plain, others), [*dicts, *plain, *others]
        self._names = [()] * len(holders)
        self.first = {key: value for key, value in self.first.items() if key[0] in holders}
        self.changed = {key: None for key in self.changed if key[0] in holders}
        self._list_first()

    def _list_first(self) -> None:
        places = dict(zip(self._order, count()))
        self._keys, self._values = list(self.first), list(self.first.values())
        self._places = [places[holder] for holder, _ in self._keys]
        self._first_names = [name for _, name in self._keys]

    def _read_tables(self) -> list[dict[str, Any]]:
        dicts, plain, others = map(dict.values, self._kinds)
        of_plain = map(object.__getattribute__, plain, repeat("__dict__"))
        return list(chain(dicts, of_plain, map(_table_of, others)))

    def _table_at(self, holder: K) -> dict[str, Any]:
        if holder not in self._kinds[1]:
            return _table_of(self._holders.get(holder, {}))
        table: dict[str, Any] = object.__getattribute__(self._holders[holder], "__dict__")
        return table

    def read(self) -> dict[tuple[K, str], Any]:
        """Return all current values."""
        return dict(chain.from_iterable(map(self._items_of, self._holders)))

    def _items_of(self, holder: K) -> Iterator[tuple[tuple[K, str], Any]]:
        variables = self._select(holder, dict(self._table_at(holder)))
        return (((holder, name), value) for name, value in variables.items())

    def value_of(self, key: tuple[K, str]) -> Any:
        """Return a current value, or `DELETED`."""
        return self._table_at(key[0]).get(key[1], DELETED)

    def find_changes(self) -> bool:
        """Add to `changed`, and return whether it has grown."""
        tables, num_before = self._read_tables(), len(self.changed)
        now = list(
            map(dict.get, map(tables.__getitem__, self._places), self._first_names, repeat(DELETED))
        )
        for place in compress(count(), map(is_not, now, self._values)):
            key = self._keys[place]
            if key not in self.changed and not is_same(self._values[place], now[place]):
                self.changed[key] = None
        before, self._names = self._names, list(map(tuple, tables))
        for holder in compress(self._order, map(ne, before, self._names)):
            self.changed |= {
                key: None for key, _ in self._items_of(holder) if key not in self.first
            }
        return len(self.changed) > num_before


def _is_plain(holder: Any) -> bool:
    return has_only_a_dict(holder) and not issubclass(type(holder), RecursiveScriptModule)


def _table_of(holder: Any) -> dict[str, Any]:
    """Return the variables of a holder, with those that a module of TorchScript keeps in C++."""
    if type(holder) is dict:
        return holder
    names = scripted_names(holder) if issubclass(type(holder), RecursiveScriptModule) else ()
    scripted = ((name, getattr(holder, name)) for name in names)
    return variables_of(holder) | {name: value for name, value in scripted if is_value(value)}
