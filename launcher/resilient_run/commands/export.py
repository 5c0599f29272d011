"""Writes a protected object in a checkpoint as a plain state dict, for use without `resilient`.

The result is what `load_state_dict()` of the object expects. Any other object becomes its content,
without classes. If a mesh or a framework has divided a tensor among the shards, its parts are
joined. If an object differs between the ranks, the result is that of the first rank which has it,
because a script would save that one, and the command names the parameters that differ. But in the
shards of a framework, parameters with the same place in the whole model must be bitwise identical,
since different ones may have been mistaken for replicas.

A model of a library can also become the directory that this library loads. The job has stored its
keys and its configuration; see `Adapter.find_models`. So an export runs no code of the model.
It fails if the file would lack a part of the state, unless the user accepts that.
"""

import os
import secrets
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from itertools import product
from math import prod
from pathlib import Path
from typing import Any, NamedTuple

import numpy
import torch
from msgspec.structs import replace
from safetensors.torch import save_file

from resilient.core.places import Location, Place, is_url, place_of
from resilient.core.state.boxes import within
from resilient.core.state.disk.checkpoint_catalog import find, folder_at
from resilient.core.state.disk.checkpoint_files import check_files, storage_errors
from resilient.core.state.disk.checkpoint_reader import (
    check,
    newest_complete,
    read_manifest,
    read_metadata,
    read_record,
    read_tensors,
)
from resilient.core.state.encoding import Node, encode, unpack
from resilient.core.state.manifest import (
    EXTRA_STATE,
    NOT_STORED,
    Entry,
    Manifest,
    Metadata,
    ModelFiles,
    OptimizerMetadata,
    StateDivision,
    TensorSlice,
    entry_of,
)
from resilient.core.state.moving import flat
from resilient.core.state.moving.reshard import first_names, join
from resilient.core.state.objects.nested import SEPARATOR
from resilient.core.state.objects.optimizer_values import TAG
from resilient.core.state.objects.values import content_of, load
from resilient.core.state.owners import object_of
from resilient.core.state.parts import Part
from resilient.core.state.small_state.record import record_of
from resilient.core.state.snapshot import Tensors, narrow
from resilient.core.stderr import say
from resilient.errors import CheckpointCorrupt, CheckpointError, ConfigError, UnsupportedFormat
from resilient.ext.trainings.messages import place_of_training

_SUFFIXES = (".safetensors", ".pt", ".pth")


def export(checkpoint: str, out: str, name: str = "", *, allow_incomplete: bool = False) -> str:
    """Write the state of a protected object to a `.safetensors` or `.pt` file. Any other path
    becomes the directory of a model.

    Args:
        checkpoint: the directory of one step, or a checkpoint directory, of which the newest step
            is used.
        name: the name of the object in `job.protect()`. "": the only module.
        allow_incomplete: write the file even if it lacks a part of the state.

    Returns:
        A line that tells the user what was written.

    Raises:
        ConfigError: an argument is wrong, the checkpoint is damaged, or the file would be
            incomplete or cannot be written.
    """
    if is_url(out):
        raise ConfigError(f"{out} must be a local file: upload it afterwards")
    path = place_of(checkpoint if is_url(checkpoint) else Path(checkpoint).resolve())
    try:
        if folder := folder_at(path):
            check(path := folder.place)
        else:
            path = _newest_in(path)
        saved = _Checkpoint(path)
        if Path(out).suffix not in _SUFFIXES:
            return _export_model(saved, name, Path(out), allow_incomplete)
        name, state = _object_in(saved, name)
    except (CheckpointError, UnsupportedFormat) as error:
        raise ConfigError(f"{path} cannot be read: {error}") from None
    _check_complete(_lacking_in(saved), allow_incomplete)
    if Path(out).suffix == ".safetensors":
        if not _tensors_in(state, name):
            raise ConfigError(f"{name!r} has no tensors in {path}: export it to a .pt file")
        state, others = _for_safetensors(state)
        lacking = [f"{first_names(others)}, which only a .pt file can hold"] if others else []
        _check_complete(lacking, allow_incomplete, cure="export to such a file")
    _write(state, name, Path(out))
    num_tensors = len(_tensors_in(state, name))
    what = f"{num_tensors} tensors" if num_tensors else "the contents"
    return f"{out}: {what} of {name!r} from {path}"


def _export_model(checkpoint: _Checkpoint, name: str, out: Path, allow_incomplete: bool) -> str:
    """Write the only model of a library in the object with this name, and return a line."""
    inside = [
        path
        for path in checkpoint.models
        if not name or f"{path}.".startswith((f"{name}.", name + SEPARATOR))
    ]
    if not inside:
        raise ConfigError(
            f"{out} must end with .safetensors, .pt or .pth. A directory needs a model of "
            f"transformers or PEFT, and {name or 'this checkpoint'} has none"
        )
    if len(inside) > 1:
        raise ConfigError(f"choose a model with --object: {', '.join(inside)}")
    files, tensors = checkpoint.models[inside[0]], checkpoint.read_model(inside[0])
    if any(
        Path(file).name != file or not file.strip(".") for file in (files.weights, *files.texts)
    ):
        raise CheckpointCorrupt("its manifest names a file in another directory")
    _check_complete(_lacking_in(checkpoint), allow_incomplete)
    try:
        out.mkdir(parents=True, exist_ok=True)
        if others := sorted({path.name for path in out.glob("*.safetensors")} - {files.weights}):
            raise ConfigError(  # the library could load these weights instead, or in addition
                f"{out} has {others[0]} of another model: choose another directory"
            )
    except OSError as error:
        raise ConfigError(f"{out} cannot be written: {error.strerror}") from None
    _write_whole(out / files.weights, partial(_save_tensors, tensors))
    for file, text in files.texts.items():
        _write_whole(out / file, partial(Path.write_text, data=text, encoding="utf-8"))
    return f"{out}: {len(tensors)} tensors of {inside[0]!r} from {checkpoint.path}"


def _newest_in(directory: Place) -> Place:
    """Return the folder of the newest complete step."""
    step = newest_complete(directory, say)
    if step is None or (folder := find(directory, step)) is None:
        raise ConfigError(
            f"{directory} has no complete checkpoint: give the --checkpoint-dir of a job"
        )
    with storage_errors(directory):
        for later in place_of(place_of_training(str(directory), 2)), directory / "job-2":
            if later.exists():
                say(f"this is the first of several trainings. For the next one, export {later}")
    return folder.place


def read_object(path: Location, name: str = "") -> tuple[str, Any]:
    """Return the name and the state of an object in the checkpoint of one step.

    The checksums of the tensors are not compared.

    Raises:
        ConfigError: there is no such object, or it is empty. Or no name was given, and there is
            not exactly one module.
        CheckpointError: the checkpoint is damaged.
    """
    return _object_in(_Checkpoint(place_of(path)), name)


def _object_in(checkpoint: _Checkpoint, name: str) -> tuple[str, Any]:
    path, names = checkpoint.path, checkpoint.names
    known = f"Its objects: {', '.join(sorted(names)) or 'none'}"
    if not name:
        modules = [module for module, keys in checkpoint.modules.items() if "" not in keys]
        fitting = [module for module in modules if SEPARATOR not in module] or modules
        if len(fitting) != 1:
            raise ConfigError(f"choose an object of {path} with --object. {known}")
        (name,) = fitting
    if name not in names:
        raise ConfigError(f"there is no object {name!r} in {path}. {known}")
    state, prefix = _loadable(checkpoint.read(name)), name + SEPARATOR
    inside = [module for module in checkpoint.modules if module.startswith(prefix)]
    if len(inside) == 1 and all(
        tensor.numel() == 1 for tensor in _tensors_in(state, name).values()
    ):
        return inside[0], checkpoint.read(inside[0])  # an average with its counter, for example
    for item in inside:
        state[item.removeprefix(prefix).replace(SEPARATOR, ".")] = checkpoint.read(item)
    if not any(_values_in(state)):
        raise ConfigError(f"{name!r} is empty in {path}. {known}")
    return name, state


class _Claim(NamedTuple):
    """A tensor or a range in a shard, with its place in the undivided model."""

    shard: int
    name: str
    entry: Entry
    place: TensorSlice


class _Checkpoint:
    """The objects in the checkpoint of one step.

    Attributes:
        modules: see `Manifest.state_dicts`.
        models: see `Manifest`.
        names: of all objects of the script.
        lacking: the keys of a `state_dict()` that were left out of what has been read.
    """

    def __init__(self, path: Place) -> None:
        self.path, self._index = path, check_files(path)
        shards = range(self._index.num_shards)
        self._manifests = [read_manifest(path, self._index, shard) for shard in shards]
        self._metadata = [read_metadata(path, self._index, shard) for shard in shards]
        self._placement = self._manifests[0].placement
        self._is_fixed = self._placement.main.division is StateDivision.FIXED
        if self._is_fixed and not all(manifest.state_dicts for manifest in self._manifests):
            raise ConfigError(
                "only the framework can join the shards of this checkpoint: start the job again, "
                "and let the framework save the model"
            )
        self.modules: dict[str, dict[str, str]] = {}
        self.models: dict[str, ModelFiles] = {}
        for manifest in self._manifests:  # a pipeline stage has a part of the module's names
            for key, files in manifest.models.items():
                self.models[key] = replace(
                    files, keys=self.models.get(key, files).keys | files.keys
                )
            for module, names in manifest.state_dicts.items():
                self.modules.setdefault(module, {}).update(names)
        others = {key for metadata in self._metadata for key in metadata.names if "." not in key}
        others |= self._placement.owners.keys()
        # The job adds such an object to each loader.
        self.names = {*self.modules, *(k for k in others if not k.endswith(f"{SEPARATOR}writes"))}
        self.lacking: set[str] = set()

    def read(self, name: str) -> Any:
        """Return the state of an object, without the modules that have names of their own."""
        if name in self.modules:
            state = self._read_module(name)
            return state.get("", state)
        for shard, metadata in enumerate(self._metadata):
            if name in metadata.optimizers:
                return self._read_optimizer(name, metadata.optimizers[name])
            if metadata.objects.get(name) is not None:
                return self._unpack(metadata.objects[name], shard)
        return self._read_fields(name)

    def read_model(self, path: str) -> Tensors:
        """Return the tensors of one of the `models`, by their keys in its file."""
        self._check_joinable(object_of(path))
        names = self.modules.get(object_of(path), {})
        keys, prefix = self.models[path].keys, f"{path}.".partition(".")[2]
        # The file of an adapter lacks the frozen layers on purpose, and with them their hooks.
        tensors = {
            key for key in names if names[key] != NOT_STORED and not key.endswith(EXTRA_STATE)
        }
        left_out = _owners_of(tensors) - _owners_of(keys.values())
        self.lacking |= {
            key
            for key in names.keys() - tensors
            if key.startswith(prefix) and key.rpartition(".")[0] not in left_out
        }
        return self._read_whole({key: names.get(own, own) for key, own in keys.items()}, 0)

    def _read_module(self, name: str) -> dict[str, Any]:
        """Return a state dict. Like a buffer, an extra state is that of the first rank."""
        self._check_joinable(name)
        sources = self.modules[name]
        stored = {key: source for key, source in sources.items() if source != NOT_STORED}
        extra: dict[str, Any] = {}
        for shard, metadata in enumerate(self._metadata):
            for key, source in stored.items():
                if key.endswith(EXTRA_STATE) and key not in extra and source in metadata.objects:
                    extra[key] = self._unpack(metadata.objects[source], shard)
        tensors = self._read_whole({key: stored[key] for key in stored if key not in extra}, 0)
        self.lacking |= sources.keys() - stored.keys()
        return tensors | extra

    def _check_joinable(self, name: str) -> None:
        """Raise ConfigError if a module may have slices that nothing describes, as a copy of the
        model would have."""
        slices = (whole for manifest in self._manifests for whole in manifest.slices.values())
        if (divided := {object_of(whole.name) for whole in slices}) and name not in divided:
            raise ConfigError(
                f"each rank may have another part of {name}, and the framework has described only "
                f"those of {', '.join(sorted(divided))}: save {name} in the script"
            )

    def _read_whole(self, sources: dict[str, str], first: int) -> Tensors:
        """Return a whole tensor in place of each name.

        A tensor that is not divided may differ between the ranks. It comes from the shard `first`,
        or else from the first one that has it. A slice may itself lie in the partitions of several
        shards, so the slices are joined first, and then the tensors.
        """
        wanted, chosen = set(sources.values()), {}
        stored: dict[int, dict[str, str]] = {}  # the name in the shard for each chosen name
        slices: dict[str, TensorSlice] = {}
        shapes: dict[str, tuple[int, ...]] = {}
        claims, names = list[_Claim](), frozenset(wanted)
        for shard, manifest in sorted(
            enumerate(self._manifests), key=lambda numbered: numbered[0] != first
        ):
            found = flat.by_parameter(Part(manifest, Metadata(), {})).manifest.entries
            in_ranges = {one.name: one.shape for its in manifest.ranges.values() for one in its}
            stored[shard] = {}
            for name, entry in found.items():
                shape = in_ranges.get(name, entry.shape)
                whole = manifest.slices.get(name) or TensorSlice(name, shape, ())
                if whole.name in names and (name in manifest.slices or entry.kind == "parameters"):
                    claims.append(_Claim(shard, name, entry, whole))
                if whole.name in wanted:
                    key = _key_of(whole)
                    stored[shard][key] = name
                    slices |= {key: whole} if whole.axes else {}
                    shapes |= {key: in_ranges[name]} if name in in_ranges else {}
            entries = {key: found[name] for key, name in stored[shard].items()}
            wanted -= {key for key, entry in entries.items() if not entry.is_cut}
            chosen[shard] = Manifest(entries=entries)

        def read(shard: int) -> Tensors:
            tensors = self._read_shard(shard, stored[shard].values())
            return {key: tensors[name] for key, name in stored[shard].items()}

        tensors = self._join_and_compare(chosen, read, claims)
        tensors |= {key: tensors[key].view(shape) for key, shape in shapes.items()}
        tensors |= _join_slices(slices, tensors)
        if missing := sorted(wanted - tensors.keys()):
            raise CheckpointCorrupt(f"{missing[0]} is missing")
        return {key: tensors[source] for key, source in sources.items()}

    def _join_and_compare(
        self, chosen: dict[int, Manifest], read: Callable[[int], Tensors], claims: list[_Claim]
    ) -> Tensors:
        """Join the chosen tensors of each shard, and compare them with their other claims."""
        self._check_unique(misfits := list(_misfits_in(claims)))
        tensors = join(chosen, read)
        unfit = {(claim.shard, claim.name) for claim in misfits}
        fitting = [claim for claim in claims if (claim.shard, claim.name) not in unfit]
        self._check_unique(list(self._false_replicas_in(fitting, tensors)))
        return tensors

    def _read_shard(self, shard: int, names: Iterable[str]) -> Tensors:
        """Return at least the tensors and the ranges with these names."""
        manifest = self._manifests[shard]
        sources = set(map(flat.sources_in(manifest).__getitem__, names))
        tensors = read_tensors(self.path, self._index, manifest, sources)
        return flat.by_parameter(Part(manifest, Metadata(), tensors)).tensors

    def _check_unique(self, rivals: list[_Claim]) -> None:
        """Refuse or report the claims that differ from another one of their place.

        Without a framework, ranks may have models of their own on purpose, as in local SGD.
        """
        if not rivals:
            return
        if self._is_fixed:
            raise ConfigError(
                f"the framework gives different tensors the place of {rivals[0].place.name}, one "
                f"of them in shard {rivals[0].shard}, so the model cannot be joined: save it in "
                "the script"
            )
        names = first_names(sorted({claim.place.name for claim in rivals}))
        say(f"the ranks differ in {names}, and the file lacks the values of all but one rank")

    def _false_replicas_in(self, claims: list[_Claim], joined: Tensors) -> Iterator[_Claim]:
        """Yield each claim of a parameter that differs from what was taken for its place.

        Buffers are not compared, because true replicas may differ, as those of BatchNorm do.

        Args:
            joined: the tensor of each place, by `_key_of`.
        """
        num_claimed = Counter[str]()
        for claim in claims:
            num_claimed[_key_of(claim.place)] += prod(claim.entry.local_shape)
        repeated: dict[int, list[_Claim]] = {}
        for claim in claims:
            key = _key_of(claim.place)
            if claim.entry.kind != "buffers" and num_claimed[key] > joined[key].numel():
                repeated.setdefault(claim.shard, []).append(claim)
        for shard, of_shard in repeated.items():
            tensors = self._read_shard(shard, (claim.name for claim in of_shard))
            for claim in of_shard:
                if not _is_part_of(tensors[claim.name], claim.entry, joined[_key_of(claim.place)]):
                    yield claim

    def _content_of(self, plain: Any, shard: int) -> Any:
        """Return the content of a field, with the tensors to which its aliases refer."""
        sources = {}

        def note(key: str) -> None:
            module, _, path = key.partition(".")
            # The checkpoint has a tensor of several modules under only one name.
            sources[key] = self.modules.get(module, {}).get(path, key)

        content_of(plain, note)
        return content_of(plain, (self._read_whole(sources, shard) if sources else {}).get)

    def _read_optimizer(self, name: str, saved: OptimizerMetadata) -> dict[str, Any]:
        if self._placement.main.num_shards > 1 or self._manifests[0].ranges:
            raise ConfigError(
                f"the state of {name} is divided among the ranks, and cannot be exported: save it "
                "in the script, as without resilient"
            )
        if TAG.encode() in encode([saved.state, saved.other_state]):
            raise ConfigError(
                f"the state of {name} has objects of its own package, and cannot be exported: save "
                "it in the script, as without resilient"
            )
        if saved.attributes:
            say(f"the file lacks the attributes {first_names(list(saved.attributes))}")
        indexes = {key: index for index, key in enumerate(saved.parameters)}
        groups = [
            self._unpack(group.hyperparameters, 0)
            | {"params": [*map(indexes.get, group.parameters)]}
            for group in saved.groups
        ]
        *states, other = self._unpack_all([*saved.state.values(), saved.other_state], 0)
        state = dict(zip(map(indexes.get, saved.state), states, strict=True)) | other
        return {"state": state, "param_groups": groups}

    def _read_fields(self, name: str) -> Any:
        """Return the content of an object that may differ between the ranks; see plain.py."""
        rank, *_ = self._placement.owners.get(name, (0,))
        records = [record_of(metadata.record) for metadata in self._metadata]
        shards = [shard for shard, record in enumerate(records) if record.rank == rank] or [0]
        shard = next(
            (i for i in shards if name in map(object_of, self._metadata[i].fields)), shards[0]
        )
        record = records[shard]
        if record.rank != rank and (saved := read_record(self.path, self._index, rank)):
            record = record_of(saved)
        values = {key: item for key, item in record.values.items() if object_of(key) == name}
        large = self._metadata[shard].fields
        is_lost = any(not data and key not in large for key, data in values.items())
        if is_lost or (record.rank != rank and name in self._placement.owners):
            raise ConfigError(f"{self.path} lacks {name} of rank {rank}: choose another step")
        fields = {
            key.partition(".")[2]: self._content_of(
                load(data) if data else self._unpack(large[key], shard), shard
            )
            for key, data in values.items()
        }
        whole = fields.pop("", {})
        return whole | fields if fields else whole

    def _unpack(self, node: Node, shard: int) -> Any:
        return self._unpack_all([node], shard)[0]

    def _unpack_all(self, nodes: list[Node], shard: int) -> list[Any]:
        wanted: Tensors = {}
        for node in nodes:
            unpack(node, lambda key, kind: wanted.setdefault(key, torch.empty(0)))
        tensors = self._read_whole({key: key for key in wanted}, shard)
        return [unpack(node, lambda key, kind: tensors[key]) for node in nodes]


def _owners_of(keys: Iterable[str]) -> set[str]:
    """Return the paths of all submodules that contain one of these keys."""
    return {key[:index] for key in keys for index, letter in enumerate(key) if letter == "."}


def _lacking_in(checkpoint: _Checkpoint) -> list[str]:
    """Describe what a module's `state_dict()` has, and the checkpoint could not give."""
    keys, found = sorted(checkpoint.lacking), []
    if extra := [key for key in keys if not key.endswith("*")]:
        found.append(first_names(extra))
    if owners := [key[:-2] or "the whole module" for key in keys if key.endswith("*")]:
        found.append(
            "whatever hooks or overridden methods change in the state_dict() of "
            + first_names(owners)
        )
    return found


def _check_complete(
    lacking: list[str], allow_incomplete: bool, cure: str = "save this in the script"
) -> None:
    if not lacking:
        return
    text = ", and ".join(lacking)
    if not allow_incomplete:
        raise ConfigError(
            f"the file would lack {text}: {cure}, or pass --allow-incomplete if you do not need it"
        )
    say(f"the file lacks {text}")


def _for_safetensors(state: Any) -> tuple[Any, list[str]]:
    """Return a state without the extra states that are no tensors, and all keys that the format
    cannot hold. `load_state_dict()` would not find an extra state that was flattened."""
    extra = []
    if isinstance(state, dict):
        keys = (key for key in state if str(key).endswith(EXTRA_STATE))
        extra = sorted(key for key in keys if not isinstance(state[key], torch.Tensor))
        state = {key: value for key, value in state.items() if key not in extra}
    return state, extra + [key for key, its in _values_in(state) if not torch.is_tensor(its)]


def _key_of(place: TensorSlice) -> str:
    """Return what tells a slice from the other ones of its tensor."""
    return f"{place.name} {place.axes}" if place.axes else place.name


def _misfits_in(claims: list[_Claim]) -> Iterator[_Claim]:
    """Yield each claim that gives its tensor another dtype, shape or division than the first."""
    known: dict[str, object] = {}
    for claim in claims:
        place = claim.place
        form = claim.entry.dtype, place.shape, [axis._replace(position=0) for axis in place.axes]
        if known.setdefault(place.name, form) != form:
            yield claim


def _is_part_of(local: torch.Tensor, entry: Entry, whole: torch.Tensor) -> bool:
    """Return whether each box of a local tensor is bitwise identical to that of the whole one."""

    def bytes_of(tensor: torch.Tensor) -> torch.Tensor:  # a NaN would differ from itself
        return tensor.contiguous().view(-1).view(torch.uint8)

    return not local.numel() or all(
        torch.equal(
            bytes_of(narrow(local, within(entry.spans, box))),
            bytes_of(narrow(whole.view(entry.shape), box)),
        )
        for box in product(*entry.spans)
    )


def _join_slices(slices: dict[str, TensorSlice], tensors: Tensors) -> Tensors:
    """Take the slices out of the tensors, and return the whole ones that they belong to."""
    keys, manifests = list(slices), {}
    for holder, (key, whole) in enumerate(slices.items()):
        entry = entry_of(key, tensors[key], "parameters")
        entry = replace(entry, shape=whole.shape, axes=whole.axes)
        if not entry.is_consistent():
            raise CheckpointCorrupt(f"its manifest gives {whole.name} a slice of another shape")
        manifests[holder] = Manifest(entries={whole.name: entry})
    return join(manifests, lambda holder: {slices[keys[holder]].name: tensors.pop(keys[holder])})


def _loadable(value: Any) -> Any:
    """Return a value that `torch.load` reads on any machine, and without numpy."""
    if isinstance(value, dict):
        return {key: _loadable(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return type(value)(map(_loadable, value))
    if isinstance(value, numpy.ndarray) and value.dtype.kind in "biufc":
        return torch.from_numpy(value)
    if isinstance(value, (numpy.ndarray, numpy.generic)):
        return value.tolist()
    return value.cpu() if isinstance(value, torch.Tensor) else value


def _values_in(state: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the values in the containers of a state, with paths such as "shadow_params.0"."""
    if isinstance(state, (dict, list, tuple)):
        for key, item in state.items() if isinstance(state, dict) else enumerate(state):
            yield from _values_in(item, f"{path}.{key}")
    else:
        yield path[1:], state


def _tensors_in(state: Any, name: str) -> Tensors:
    """Return the tensors of a state by their paths. A single one gets the name of its object."""
    return {key or name: its for key, its in _values_in(state) if isinstance(its, torch.Tensor)}


def _write(state: Any, name: str, out: Path) -> None:
    if out.suffix == ".safetensors":
        _write_whole(out, partial(_save_tensors, _tensors_in(state, name)))
    else:
        _write_whole(out, partial(torch.save, state))


def _save_tensors(tensors: Tensors, path: Path) -> None:
    # The format has no shared memory, so tied parameters are written once for each name.
    num_names = Counter(map(id, tensors.values()))
    copies = {k: t.clone() if num_names[id(t)] > 1 else t for k, t in tensors.items()}
    save_file(copies, path, {"format": "pt"})


def _write_whole(out: Path, write: Callable[[Path], object]) -> None:
    """Write a file under another name first, so that `out` is always complete."""
    unfinished = out.with_name(f".{out.name}-{secrets.token_hex(4)}")
    try:
        write(unfinished)
        os.replace(unfinished, out)
    except Exception as error:  # torch and safetensors raise classes of their own for a full disk
        reason = str(error).partition("\n")[0]
        raise ConfigError(f"{out} cannot be written: {reason}") from None
    finally:
        with suppress(OSError):
            unfinished.unlink()
