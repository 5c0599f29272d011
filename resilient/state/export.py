"""Writes the module in a checkpoint as a plain state dict, for use without `resilient`.

The keys are those that `load_state_dict()` of the module expects. If the checkpoint is from a job
with `parallel=`, each shard has only a part of each tensor, and these parts are joined.
"""

from __future__ import annotations

import os
import secrets
from collections import Counter
from collections.abc import Collection, Mapping
from contextlib import suppress
from itertools import product
from pathlib import Path
from typing import Any

import torch

from resilient.errors import CheckpointCorrupt, CheckpointError, ConfigError
from resilient.state.checkpoint_files import STEP_DIR, shard_dir, step_dir
from resilient.state.checkpoint_reader import check, newest_complete, read_tensors, read_tree
from resilient.state.encoding import dtype_of
from resilient.state.nested import SEPARATOR
from resilient.state.parts import Placement, placement_of
from resilient.state.reshard_plan import Span
from resilient.state.sharding import classes_of, layouts_of
from resilient.state.snapshot import NAMES, Tensors
from resilient.stderr import say


def export(checkpoint: str, out: str, name: str = "") -> str:
    """Write the parameters and persistent buffers of a module to a `.safetensors` or `.pt` file.

    Args:
        checkpoint: the directory of one step, or a checkpoint directory, of which the newest step
            is used.
        name: the name of the module in `job.protect()`, or of the plain object that contains it.
            "": the only module.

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
        name, state = read_module(path, name)
    except CheckpointError as error:
        raise ConfigError(f"{path} cannot be read: {error}") from None
    _write(state, Path(out))
    return f"{out}: {len(state)} tensors of {name!r} from {path}"


def _newest_in(directory: Path) -> Path:
    """Return the directory of the newest complete step."""
    step = newest_complete(directory, say)
    if step is None:
        raise ConfigError(
            f"{directory} has no complete checkpoint: give the --checkpoint-dir of a job"
        )
    return step_dir(directory, step)


def read_module(path: Path, name: str = "") -> tuple[str, Tensors]:
    """Return the name and the state dict of a module in the checkpoint of one step.

    The checksums of the files are not compared.

    Raises:
        ConfigError: there is no such module, or there are several and no name was given.
        CheckpointError: the checkpoint is damaged.
    """
    num_shards = check(path, thorough=False).num_shards
    shards = [shard_dir(path, shard, num_shards) for shard in range(num_shards)]
    trees = [read_tree(shard) for shard in shards]
    modules: dict[str, dict[str, str]] = {}
    for tree in trees:  # a pipeline stage has a part of the module's names
        for module, names in tree.get(NAMES, {}).items():
            modules.setdefault(module, {}).update(names)
    known = ", ".join(sorted(modules)) or "none"
    fitting = [name] if name in modules else _modules_in(name, modules)
    if name and not fitting:
        raise ConfigError(f"there is no module {name!r} in {path}. Its modules: {known}")
    if len(fitting) != 1:
        raise ConfigError(f"choose a module of {path} with --object. Its modules: {known}")
    (name,) = fitting
    wanted = set(modules[name].values())
    placement = placement_of(trees[0])
    # If each rank had whole tensors, a script would save those of rank 0.
    tensors = (
        _join(shards, placement, wanted) if placement.tables else read_tensors(shards[0], wanted)
    )
    if missing := sorted(wanted - tensors.keys()):
        raise CheckpointCorrupt(f"{missing[0]} is missing")
    return name, {key: tensors[source] for key, source in modules[name].items()}


def _modules_in(name: str, modules: Collection[str]) -> list[str]:
    """Return the modules inside the plain object with this name. "": those with their own names."""
    if name:
        return [its for its in modules if its.startswith(name + SEPARATOR)]
    return [its for its in modules if SEPARATOR not in its] or list(modules)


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


def _write(state: Mapping[str, torch.Tensor], out: Path) -> None:
    """Write the file under another name first, so that `out` is always complete."""
    unfinished = out.with_name(f".{out.name}-{secrets.token_hex(4)}")
    try:
        if out.suffix != ".safetensors":
            torch.save(dict(state), unfinished)
        else:
            # The format has no shared memory, so tied parameters are written once for each name.
            num_names = Counter(map(id, state.values()))
            copies = {k: t.clone() if num_names[id(t)] > 1 else t for k, t in state.items()}
            _import_safetensors().save_file(copies, unfinished)
        os.replace(unfinished, out)
    except Exception as error:  # torch and safetensors raise classes of their own for a full disk
        reason = str(error).partition("\n")[0]
        raise ConfigError(f"{out} cannot be written: {reason}") from None
    finally:
        with suppress(OSError):
            unfinished.unlink()
