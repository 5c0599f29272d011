"""The names of the objects and fields of a `Scope`, in a checkpoint and for the user."""

from collections.abc import Iterable

MAIN = "__main__"

ITEMS, ARRAYS, HANDLES, TRAINED = "[]", "(arrays)", "(handles)", "requires_grad"
"""The last part of a field that is no variable."""


def shown(path: str) -> str:
    """Return a path or a field as the script would write it, and as `job.mark_handled` takes it."""
    for part in (ITEMS, ARRAYS, HANDLES, "cell_contents"):
        path = path.replace(f".{part}", "")
    return path.removeprefix(f"{MAIN}.").replace("/", ".")


def is_within(path: str, names: Iterable[str]) -> bool:
    """Return whether one of these names is this path, or that of an object which contains it."""
    return any(f"{path}.".startswith((f"{name}.", f"{name}[")) for name in names)
