"""Turns what an earlier release has stored into the form of today.

`FORMAT_VERSION` covers everything in a checkpoint directory: the files of a checkpoint with the
state of each object of this package, the results of trainings, and the requests for a roll-back.
The journal and the machine file have versions of their own. Copies in memory never reach another
release, so they have none.

Most functions take the bytes of a file and its version, and return the bytes that this release
would have written. They use plain lists and dicts, and spell out each name, because the classes and
constants of today will change again. Some facts of format 5 make sense only together with the
objects of the script. resilient/core/state/moving/format_5.py has these, and a restore calls it.

Nothing here touches a file or imports torch. CONTRIBUTING.md says how to change a stored form.
"""

import re
import zlib
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import msgspec
from msgspec.msgpack import decode, encode
from msgspec.structs import asdict

from resilient.errors import UnsupportedFormat

FORMAT_VERSION = 11
VERSIONS = 5, 6, 10, 11
"""The formats that this release reads. No release has written formats 7 to 9."""

_DICT = 2  # the tag of a dict in a node; see state/encoding.py


class _Versioned(msgspec.Struct):
    version: int


def version_in(data: bytes) -> int:
    """Return the format version of a JSON file, whatever else the file contains.

    Raises:
        UnsupportedFormat: this release cannot read this version.
        msgspec.DecodeError: the file has no version, so it is damaged.
    """
    version = msgspec.json.decode(data, type=_Versioned).version
    check_version(version)
    return version


def check_version(version: int, known: Sequence[int] = VERSIONS, what: str = "it") -> None:
    """Raise UnsupportedFormat if this release cannot read a format version.

    Args:
        known: the versions that it reads, for a file outside of a checkpoint directory.
        what: the name of the file in the message.
    """
    if version in known:
        return
    *older, newest = known
    reads = f"versions {', '.join(map(str, older))} and {newest}" if older else f"version {newest}"
    way_out = (
        "upgrade resilient to the release that wrote it, or to a later one"
        if version > newest
        else "use the release of resilient that wrote it"
    )
    raise UnsupportedFormat(
        f"{what} has format version {version}, and this release reads {reads}: {way_out}"
    )


# ---------------------------------------------------------------- files


def folder_for(url: str) -> str:
    """Return the local folder that a URL as `--checkpoint-dir` has meant up to format 6."""
    return url.replace("://", ":/")


def is_set_aside(names: list[str]) -> bool:
    """Return whether a folder with these files is an upload that its job has set aside. Up to
    format 6, a job did so by renaming the index."""
    return any(name in ("index.json.damaged", "index.json.given-up") for name in names)


def manifest(data: bytes, version: int) -> bytes:
    """Migrate the JSON of a `Manifest`. Its ranges, slices and models came with format 10."""
    if version >= 10:
        return data
    value = msgspec.json.decode(data)
    placement = value["placement"]
    if version < 6:
        placement["components"] = [{key: placement.pop(key) for key in ("division", "num_shards")}]
    if placement["components"][0]["division"] == "fixed":
        value["state_dicts"] = {}  # they had the keys of one rank, which no export may take
    return msgspec.json.encode(value)


def metadata(data: bytes, version: int) -> bytes:
    """Migrate the MessagePack of a `Metadata`."""
    if version >= 11:
        return data
    value = decode(data)
    if version < 6:
        _metadata_to_6(value)
    if version < 10:
        _metadata_to_10(value)
    value["record"] = value["record"] and record(value["record"], version)
    value["objects"].pop("job.history", None)  # it said from where steps could be recomputed
    return encode(value)


def record(data: bytes, version: int, read_metadata: Callable[[], bytes] = bytes) -> bytes:
    """Migrate the MessagePack of a `RankRecord`.

    Args:
        read_metadata: returns the stored `Metadata` of shard 0 of the same checkpoint.
    """
    if version >= 11:
        return data
    value = decode(data)
    if version == 10:
        return encode(value[:10])  # its last field has listed hooks, for a check that is gone
    if not value[4]:
        _complete_record(value, decode(decode(read_metadata())["record"]))
    if version < 6:
        _record_to_6(value)
    return encode([*value[:4], *value[6:12]])


def result(data: bytes, name: str) -> bytes:
    """Migrate the MessagePack of a file in `results`. The files of format 6 have no version.

    Raises:
        UnsupportedFormat: this release cannot read the file with this name.
    """
    with suppress(msgspec.DecodeError):  # the reader notices the damage
        check_version(decode(data, type=_Versioned).version, what=name)
    return data


def request(data: bytes, name: str) -> bytes:
    """Migrate the JSON of a request for a roll-back. Up to format 6, it had no version.

    Raises:
        UnsupportedFormat: this release cannot read the file with this name.
    """
    with suppress(msgspec.DecodeError):
        check_version(msgspec.json.decode(data, type=_Versioned).version, what=name)
    return data


def with_version(struct: msgspec.Struct) -> dict[str, Any]:
    """Return the content of a file for `result` or `request`."""
    tag = struct.__struct_config__.tag
    return {"version": FORMAT_VERSION, **({"type": tag} if tag else {}), **asdict(struct)}


def journal_line(line: bytes) -> bytes:
    """Migrate a line of a journal that cannot be decoded. Version 4 has had several forms."""
    for gone in b'"source":"arena"', b'"source":"prepared"':
        line = line.replace(gone, b'"source":"copy"')
    value = msgspec.json.decode(line)
    if value["event"]["type"] == "CommitsChosen":  # no decision and no report depends on it
        value["event"] = {"type": "TimePassed"}
    for message in (value["event"], *value["effects"]):
        if message["type"] in ("ReleaseRequested", "AnswerRelease"):
            message.setdefault("command", 0)
        elif message["type"] == "WorkerSlow" and message.get("remedy") == "readmit":
            message["remedy"] = None
        elif message["type"] == "WorkMeasured":
            for work in message["ranks"]:
                work.setdefault("step_s", work["data_s"] + work["compute_s"] + work["wait_s"])
    return msgspec.json.encode(value)


def items_in(node: Any) -> dict[Any, Any]:
    """Return the nodes in the node of a dict by key, and nothing for any other node."""
    if type(node) is list and node[0] == _DICT:
        pairs = zip(node[1::2], node[2::2], strict=True)
        return {key: value for key, value in pairs if type(key) is str}
    return node if type(node) is dict else {}


def _node_of(items: Mapping[str, Any]) -> list[Any]:
    return [_DICT, *(node for pair in items.items() for node in pair)]


def _with_items(node: Any, **items: Any) -> Any:
    """Return the node of a dict with further plain values, or with other ones."""
    merged = items_in(node) | items
    return merged if type(node) is dict else _node_of(merged)


def has_built_loader(node: Any) -> bool:
    """Return whether a node is the state of a loader that the job has built, and not kept.

    Format 5 has only such loaders, also where a framework would now keep its own.
    """
    return {"num_taken", "global_batch_size", "accumulate"} <= items_in(node).keys()


# ---------------------------------------------------------------- from format 6 to 10


def _metadata_to_10(value: dict[str, Any]) -> None:
    objects = value["objects"]
    for name, node in list(objects.items()):
        if has_built_loader(node) and (sampler := items_in(node).get("sampler")):
            # No sampler is known to be torch's usual one, so the job must not create one itself.
            attributes, *rest = decode(sampler)
            marked = encode([attributes | {"variant": b"other"}, *rest])
            objects[name] = _with_items(node, sampler=marked)
    if "job.epochs" in objects:
        objects["job.epochs"] = _with_items(objects["job.epochs"], is_over=False)


def _complete_record(own: list[Any], other: list[Any]) -> None:
    """Give a rank that was interrupted after its optimizer step the rest of this step.

    It takes each value that the other rank has changed since then, if both had the same before.
    """
    keys = ".python", ".numpy", ".torch", ".device"
    values, theirs = (
        dict(zip(keys, record[0], strict=True), **record[1]) for record in (own, other)
    )
    on_device = {key for keys in own[14:] for key in keys}
    were_equal = {
        key for key, checksums in other[5].items() if zlib.crc32(values.get(key, b"")) in checksums
    }
    differing = {*own[3], *other[3], *(other[5].keys() - were_equal - on_device - {*keys})}
    for key in (were_equal | on_device) - differing:
        values.pop(key, None)
        values.update({key: theirs[key]} if key in theirs else {})
    own[0], own[1], own[3] = [values.pop(key) for key in keys], values, sorted(differing)
    own[6], own[11:] = other[6], other[11:12]


# ---------------------------------------------------------------- from format 5 to 6

_HOLDERS = {"sums": {"sums.loss", "sums.operations"}, "means": {"means.sums", "means.options"}}
"""The object of each adapter that also had the attributes of the script, with its own fields."""


def _metadata_to_6(value: dict[str, Any]) -> None:
    objects = value["objects"]
    for name, node in list(objects.items()):
        if has_built_loader(node):
            objects[name], objects[f"{name}/writes"] = _loader_to_6(node), None
    if "job.writes" in objects:
        objects["job.writes"] = _with_items(objects["job.writes"], late=0)
    if "job.first_call" in objects:
        objects["job.first_passes"] = None
    if holder := _attribute_holder(decode(value["record"])[1] if value["record"] else {}):
        objects["attributes"] = objects["internals"] = None
        value["fields"] = {_moved(key, holder): node for key, node in value["fields"].items()}


def _loader_to_6(node: Any) -> Any:
    new: dict[str, Any] = {"first_substitute": None, "first_num_later": 0, "substitute": None}
    if sampler := items_in(node).get("sampler"):
        # All ranks drew their order with the generators of rank 0. Today they do so only after a
        # change of the size, which the last flag stands for.
        attributes, start = decode(sampler)
        new["sampler"] = encode([attributes, start and [*start, False], True])
        new["sampler_replicas"] = ""
    return _with_items(node, **new)


def _record_to_6(value: list[Any]) -> None:
    values, differing, earlier, epoch_start, of_loaders = (value[i] for i in (1, 3, 5, 7, 10))
    for name, data in of_loaders.items():
        workers, ahead = decode(data)
        if workers and workers[1]:
            workers[1] = {number: [generators, {}] for number, generators in workers[1].items()}
        of_loaders[name] = encode([[workers, ahead, None, []], None, None])
    if holder := _attribute_holder(values):
        value[1] = _values_to_6(values, holder)
        value[3] = [_moved(key, holder) for key in differing]
        value[5] = {_moved(key, holder): checksums for key, checksums in earlier.items()}
        if epoch_start:
            epoch_start[2] = _values_to_6(epoch_start[2], holder)


def _attribute_holder(values: Mapping[str, bytes]) -> str:
    """Return the key of `_HOLDERS` that a record has, or "" for a loop of the script."""
    return next((name for name, keys in _HOLDERS.items() if keys <= values.keys()), "")


def _moved(key: str, holder: str) -> str:
    """Return the new key of a field such as "sums.MyCallback0.count", and any other key itself."""
    return re.sub(rf"^{holder}\.(?=\w+\d\.)", "attributes.", key)


def _values_to_6(values: Mapping[str, bytes], holder: str) -> dict[str, bytes]:
    """Move the attributes of the trainer, its callbacks and a `LightningModule` to one object."""
    new = {_moved(key, holder): data for key, data in values.items()}
    if holder == "means":
        for key, data in values.items():
            if data and re.fullmatch(r"model\.(?!training$|requires_grad$|metric_state$)\w+", key):
                node, tensors = decode(data)
                if "" in (by_submodule := dict(items_in(node))):
                    # The record lacks the class of the module. "" stands for the first owner.
                    new[key.replace("model", "attributes.", 1)] = encode(
                        [by_submodule.pop(""), tensors]
                    )
                    new[key] = encode([_node_of(by_submodule), tensors])
    return new


# ---------------------------------------------------------------- format 5, for the loaders


def read_loaders(objects: Mapping[str, Any]) -> list[int]:
    """Return the loaders whose persistent data workers have drawn their seed, by their places among
    all loaders of the job. Later formats have `FirstPasses`, and give an empty list.

    Args:
        objects: `Metadata.objects` of a checkpoint.
    """
    numbers: list[int] = items_in(objects.get("job.epochs")).get("read_loaders", [])[1:]
    return numbers
