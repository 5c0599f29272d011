"""Lists the meshes of a function of the script.

The leader chooses the mesh of a generation, but it never runs code of the script. So a worker calls
the script's function for each number of ranks that the job can have, and sends the results.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from math import prod

from resilient.core.protocol.mesh.axes import Axes, MeshFunction, MeshSeries
from resilient.errors import ConfigError

_EXAMPLE = 'mesh=lambda n: None if n % 2 else {"dp": n // 2, "cp": 2}, data_axes=("dp",)'


def list_meshes(
    function: MeshFunction | None, data_axes: Sequence[str] | None, max_ranks: int, node_size: int
) -> tuple[MeshSeries, ...]:
    """Return the meshes of a function for up to so many ranks.

    Args:
        node_size: the number of ranks on a node. A tensor-parallel group stays on one node if such
            groups fill the node.

    Raises:
        ConfigError: the function has failed, has returned no valid mesh, or allows none.
    """
    if not callable(function):
        raise ConfigError(f"mesh={function!r} must be a function, as in {_EXAMPLE}")
    if not isinstance(data_axes, (tuple, list)):
        raise ConfigError(f"data_axes={data_axes!r} must be a tuple of names, as in {_EXAMPLE}")
    results = (_axes_for(function, tuple(data_axes), n) for n in range(1, max_ranks + 1))
    meshes = [axes for axes in results if axes is not None]
    pairs = {pair for axes in meshes for pair in axes.by_name.items()}
    num_sizes = Counter(name for name, _ in pairs)
    found: list[MeshSeries] = []
    newest: dict[object, int] = {}  # the index of the series that a mesh may continue
    for axes in meshes:
        (_, _, tp), sizes = axes.mesh, axes.sizes
        axis = axes.names.index(max(axes.names, key=num_sizes.__getitem__))
        group_size = 1 if node_size % tp else tp
        key = axes.names, sizes[:axis], sizes[axis + 1 :], group_size
        if key in newest:
            series = found[newest[key]]
            growth = sizes[axis] - series.first.sizes[axis]
            if series.length == 1 or growth == series.stride * series.length:
                stride, length = growth // series.length, series.length + 1
                found[newest[key]] = series._replace(stride=stride, length=length)
                continue
        newest[key] = len(found)
        found.append(MeshSeries(axes, axis, 1, 1, group_size))
    if not found:
        raise ConfigError(
            f"mesh= returns None for each number of ranks up to {max_ranks}: start more ranks, or "
            "allow a smaller mesh"
        )
    return tuple(found)


def _axes_for(function: MeshFunction, data_axes: tuple[str, ...], num_ranks: int) -> Axes | None:
    call = f"mesh({num_ranks})"
    try:
        sizes = function(num_ranks)
    except Exception as error:
        raise ConfigError(
            f"{call} has raised {error!r}. The job asks for each number of ranks in advance: "
            "return None for one that does not fit, and use no process group there"
        ) from None
    if sizes is None:
        return None
    is_valid = isinstance(sizes, Mapping) and all(
        isinstance(name, str) and type(size) is int and size > 0 for name, size in sizes.items()
    )
    if not is_valid or not sizes or prod(sizes.values()) != num_ranks:
        raise ConfigError(
            f"{call} has returned {sizes!r}. The job asks for each number of ranks in advance: "
            f"return the size of each axis by its name, with the product {num_ranks}, or None, as "
            f"in {_EXAMPLE}"
        )
    if missing := [name for name in data_axes if name not in sizes]:
        raise ConfigError(
            f"data_axes names {missing[0]!r}, but {call} has only the axes {', '.join(sizes)}: "
            "use the same names in both, and the size 1 for an unused axis"
        )
    return Axes(tuple(sizes), tuple(sizes.values()), tuple(n for n in sizes if n in data_axes))
