"""Writes a protected object in a checkpoint as a plain state dict, for use without `resilient`.

The result is what `load_state_dict()` of the object expects. Any other object becomes its content,
without classes. If the checkpoint is from a job with `parallel=`, each shard has only a part of
each tensor, and these parts are joined. If an object differs between the ranks, the result is that
of the first rank which has it, because a script would save that one.
"""

from __future__ import annotations

import os
import secrets
from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import suppress
from itertools import product
from pathlib import Path
from typing import Any

import numpy
import torch

from resilient.errors import CheckpointCorrupt, CheckpointError, ConfigError
from resilient.state.encoding import Node, dtype_of, unpack
from resilient.state.moving.reshard_plan import Span
from resilient.state.moving.sharding import classes_of, layouts_of
from resilient.state.objects.nested import SEPARATOR
from resilient.state.objects.optimizers import groups_of, names_of
from resilient.state.objects.values import content_of, load
from resilient.state.owners import object_of
from resilient.state.parts import Placement, placement_of
from resilient.state.places.checkpoint_files import (
    STEP_DIR,
    read_checked,
    record_name,
    shard_dir,
    step_dir,
)
from resilient.state.places.checkpoint_reader import check, newest_complete, read_tensors, read_tree
from resilient.state.small.rank_state import record_of
from resilient.state.snapshot import NAMES, RANK, Tensors
from resilient.stderr import say


def export(checkpoint: str, out: str, name: str = "") -> str:
    """Write the state of a protected object to a `.safetensors` or `.pt` file.

    Args:
        checkpoint: the directory of one step, or a checkpoint directory, of which the newest step
            is used.
        name: the name of the object in `job.protect()`. "": the only module.

    Returns:
        A line that tells the user what was written.

    Raises:
        ConfigError: an argument is wrong, the checkpoint is damaged, or the file cannot be written.
    """
    if Path(out).suffix not in (".safetensors", ".pt", ".pth"):
        raise ConfigError(f"{out} must end with .safetensors, .pt or .pth")
    if Path(out).suffix == ".safetensors":
        _import_safetensors()  # before the checkpoint is read, which can take minutes
    path = Path(checkpoint).resolve()
    try:
        if STEP_DIR.fullmatch(path.name):
            check(path)
        else:
            path = _newest_in(path)
        name, state = read_object(path, name)
    except CheckpointError as error:
        raise ConfigError(f"{path} cannot be read: {error}") from None
    _write(state, name, Path(out))
    return f"{out}: {len(_tensors_in(state, name))} tensors of {name!r} from {path}"


def _newest_in(directory: Path) -> Path:
    """Return the directory of the newest complete step."""
    step = newest_complete(directory, say)
    if step is None:
        raise ConfigError(
            f"{directory} has no complete checkpoint: give the --checkpoint-dir of a job"
        )
    return step_dir(directory, step)


def read_object(path: Path, name: str = "") -> tuple[str, Any]:
    """Return the name and the state of an object in the checkpoint of one step.

    The checksums of the tensors are not compared.

    Raises:
        ConfigError: there is no such object, or it has no tensors. Or no name was given, and there
            is not exactly one module.
        CheckpointError: the checkpoint is damaged.
    """
    checkpoint = _Checkpoint(path)
    names = checkpoint.names
    known = f"Its objects: {', '.join(sorted(names)) or 'none'}"
    if not name:
        modules = [its for its, keys in checkpoint.modules.items() if "" not in keys]
        fitting = [its for its in modules if SEPARATOR not in its] or modules
        if len(fitting) != 1:
            raise ConfigError(f"choose an object of {path} with --object. {known}")
        (name,) = fitting
    if name not in names:
        raise ConfigError(f"there is no object {name!r} in {path}. {known}")
    state, prefix = _loadable(checkpoint.read(name)), name + SEPARATOR
    inside = [its for its in checkpoint.modules if its.startswith(prefix)]
    if len(inside) == 1 and all(its.numel() == 1 for its in _tensors_in(state, name).values()):
        return inside[0], checkpoint.read(inside[0])  # an average with its counter, for example
    for its in inside:
        state[its.removeprefix(prefix).replace(SEPARATOR, ".")] = checkpoint.read(its)
    if not _tensors_in(state, name):
        raise ConfigError(f"{name!r} has no tensors in {path}. {known}")
    return name, state


class _Checkpoint:
    """The objects in the checkpoint of one step.

    Attributes:
        modules: see NAMES.
        names: of all objects of the script.
    """

    def __init__(self, path: Path) -> None:
        self._path, self._manifest = path, check(path, thorough=False)
        num_shards = self._manifest.num_shards
        self._shards = [shard_dir(path, shard, num_shards) for shard in range(num_shards)]
        self._trees = [read_tree(shard) for shard in self._shards]
        self._placement = placement_of(self._trees[0])
        self.modules: dict[str, dict[str, str]] = {}
        for tree in self._trees:  # a pipeline stage has a part of the module's names
            for module, names in tree.get(NAMES, {}).items():
                self.modules.setdefault(module, {}).update(names)
        in_trees = {key for tree in self._trees for key in tree if "." not in key}
        self.names = {*self.modules, *in_trees, *self._placement.owners}

    def read(self, name: str) -> Any:
        """Return the state of an object, without the modules that have names of their own."""
        if name in self.modules:
            return self._read_module(name)
        node = next((tree[name] for tree in self._trees if name in tree), None)
        if node is None:
            return self._read_fields(name)
        if isinstance(node, list) and isinstance(node[0], list):  # a tag would be a number
            return self._read_optimizer(name, node)
        return self._unpack(node, next(i for i, tree in enumerate(self._trees) if name in tree))

    def _read_module(self, name: str) -> Any:
        shard = next(i for i, tree in enumerate(self._trees) if name in tree[NAMES])
        state = self._read_whole(self.modules[name], shard)
        return state.get("", state)

    def _read_whole(self, sources: dict[str, str], shard: int) -> Tensors:
        """Return a parameter or buffer in place of each name. On a mesh, all shards are read."""
        wanted = set(sources.values())
        if self._placement.tables:
            tensors = _join(self._shards, self._placement, wanted)
        else:
            tensors = read_tensors(self._shards[shard], wanted)
        _check_complete(tensors, wanted)
        return {key: tensors[source] for key, source in sources.items()}

    def _content_of(self, plain: Any, shard: int) -> Any:
        """Return the content of a field, with the tensors to which its aliases refer."""
        sources = {}

        def note(key: str) -> None:
            module, _, path = key.partition(".")
            # The checkpoint has a tensor of several modules under only one name.
            sources[key] = self.modules.get(module, {}).get(path, key)

        content_of(plain, note)
        return content_of(plain, (self._read_whole(sources, shard) if sources else {}).get)

    def _read_optimizer(self, name: str, node: Node) -> dict[str, Any]:
        if len(self._shards) > 1:
            raise ConfigError(
                f"the state of {name} is divided among the ranks, and cannot be exported: save it "
                "in the script, as without resilient"
            )
        groups, first = [], 0
        for group, names in zip(groups_of(node), names_of(node), strict=True):
            groups.append(self._unpack(group, 0) | {"params": [*range(first, first + len(names))]})
            first += len(names)
        state = {self._unpack(index, 0): self._unpack(its, 0) for index, its in node[1]}
        return {"state": state, "param_groups": groups}

    def _read_fields(self, name: str) -> Any:
        """Return the content of an object that may differ between the ranks; see plain.py."""
        rank, *_ = self._placement.owners.get(name, (0,))
        records = [record_of(tree[RANK][0]) for tree in self._trees]
        shard = next((i for i, its in enumerate(records) if its.rank == rank), 0)
        record = records[shard]
        if record.rank != rank and record_name(rank) in self._manifest.files:
            record = record_of(read_checked(self._path, self._manifest, record_name(rank)))
        values = {key: its for key, its in record.values.items() if object_of(key) == name}
        large = self._trees[shard][RANK][1]
        is_lost = any(not data and key not in large for key, data in values.items())
        if is_lost or (record.rank != rank and name in self._placement.owners):
            raise ConfigError(f"{self._path} lacks {name} of rank {rank}: choose another step")
        fields = {
            key.partition(".")[2]: self._content_of(
                load(data) if data else self._unpack(large[key], shard), shard
            )
            for key, data in values.items()
        }
        whole = fields.pop("", {})
        return whole | fields if fields else whole

    def _unpack(self, node: Node, shard: int) -> Any:
        wanted: set[str] = set()
        unpack(node, lambda key, kind: wanted.add(key) or torch.empty(0))  # type: ignore[func-returns-value]
        tensors = read_tensors(self._shards[shard], wanted) if wanted else {}
        _check_complete(tensors, wanted)
        return unpack(node, lambda key, kind: tensors[key])


def _check_complete(tensors: Tensors, wanted: Collection[str]) -> None:
    if missing := sorted(set(wanted) - tensors.keys()):
        raise CheckpointCorrupt(f"{missing[0]} is missing")


def _loadable(value: Any) -> Any:
    """Return a value that `torch.load` reads on any machine, and without numpy."""
    if isinstance(value, dict):
        return {key: _loadable(its) for key, its in value.items()}
    if isinstance(value, (list, tuple)):
        return type(value)(map(_loadable, value))
    if isinstance(value, numpy.ndarray) and value.dtype.kind in "biufc":
        return torch.from_numpy(value)
    if isinstance(value, (numpy.ndarray, numpy.generic)):
        return value.tolist()
    return value.cpu() if isinstance(value, torch.Tensor) else value


def _tensors_in(state: Any, name: str) -> Tensors:
    """Return the tensors of a state by their paths, such as "shadow_params.0". A single tensor gets
    the name of its object."""

    def walk(path: str, value: Any) -> Iterator[tuple[str, torch.Tensor]]:
        if isinstance(value, torch.Tensor):
            yield path[1:] or name, value
        elif isinstance(value, (dict, list, tuple)):
            for key, its in value.items() if isinstance(value, dict) else enumerate(value):
                yield from walk(f"{path}.{key}", its)

    return dict(walk("", state))


def _join(shards: list[Path], placement: Placement, wanted: set[str]) -> Tensors:
    """Join the parts of tensors that the ranks of a mesh had.

    Args:
        shards: the directory of each shard.
        wanted: the names of the tensors.
    """
    layouts = layouts_of(placement.tables)
    shard_of = classes_of(layouts, placement.world_size)
    tensors: Tensors = {}
    # Buffers may differ between the ranks. A script would save those of rank 0, so it comes last.
    for shard, path in reversed(list(enumerate(shards))):
        for key, part in read_tensors(path, wanted).items():
            if not layouts.is_cut(key):
                tensors[key] = part
                continue
            layout = layouts.tensors[layouts.find(key) or key]
            if key not in tensors:
                tensors[key] = torch.empty(layout.grid.shape, dtype=dtype_of(layout.dtype))
            spans = layout.grid.spans_of(shard_of.index(shard))
            for boxes in product(*map(_places, spans)):
                whole, local = tuple(b[0] for b in boxes), tuple(b[1] for b in boxes)
                tensors[key][whole] = part[local]
    return tensors


def _places(spans: tuple[Span, ...]) -> list[tuple[slice, slice]]:
    """Return where the elements of a rank are in one dim: for each span, the slice in the whole
    tensor and the slice in the rank's part."""
    places, begin = [], 0
    for start, stop in spans:
        places.append((slice(start, stop), slice(begin, begin + stop - start)))
        begin += stop - start
    return places


def _import_safetensors() -> Any:
    """Import the package, or raise ConfigError if it is not installed."""
    try:
        import safetensors.torch
    except ImportError:
        raise ConfigError(
            "a .safetensors file needs the safetensors package: pip install safetensors"
        ) from None
    return safetensors.torch


def _write(state: Any, name: str, out: Path) -> None:
    """Write the file under another name first, so that `out` is always complete."""
    unfinished = out.with_name(f".{out.name}-{secrets.token_hex(4)}")
    try:
        if out.suffix != ".safetensors":
            torch.save(state, unfinished)
        else:
            # The format has no shared memory, so tied parameters are written once for each name.
            tensors = _tensors_in(state, name)
            num_names = Counter(map(id, tensors.values()))
            copies = {k: t.clone() if num_names[id(t)] > 1 else t for k, t in tensors.items()}
            _import_safetensors().save_file(copies, unfinished)
        os.replace(unfinished, out)
    except Exception as error:  # torch and safetensors raise classes of their own for a full disk
        reason = str(error).partition("\n")[0]
        raise ConfigError(f"{out} cannot be written: {reason}") from None
    finally:
        with suppress(OSError):
            unfinished.unlink()
