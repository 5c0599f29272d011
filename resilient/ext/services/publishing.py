"""Writes the files of a version, together with the other ranks.

The ranks that see the same directory are a *team*: those of one node, or all ranks on a shared file
system. Each team writes all files once, and its members take turns. The ranks gather one sharded
tensor at a time, as a forward pass of FSDP does. A rank has at most one file in its host memory.

The files get their name only after a vote. So a directory with the name of a version is complete,
and has no value of an aborted collective. The files are flushed only in a directory that outlives
the node. A start of the job trusts no older file.
"""

import errno
import json
import os
import re
import secrets
import shutil
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor

from resilient.core.devices.generation import GenerationContext
from resilient.core.state.fingerprint import hash_of
from resilient.core.state.gather import gather_words, maxima, reduce_words
from resilient.core.torch_private.tensors import is_dtensor

FILE_BYTES = 1 << 30
"""A file has at most this size, unless it has only one tensor."""

_OWN_NAME = re.compile(r"[0-9a-f]{32}|\.unfinished-\d+-\d+|\.old-[0-9a-f]+")
_WORD_BYTES = 4


class Contents(NamedTuple):
    """The files of a version.

    Attributes:
        stem: the name of the files with the tensors, without their number and their suffix.
        texts: the other files, by name.
        may_split: the readers accept several files with an index.
    """

    tensors: Mapping[str, Tensor]
    stem: str
    texts: Mapping[str, str]
    may_split: bool = True

    def files(self) -> dict[str, list[str]]:
        """Return the names of the tensors in each file. They do not depend on the sharding."""
        groups: list[list[str]] = [[]]
        size = 0
        for name, tensor in self.tensors.items():
            size += _bytes_of(tensor)
            if size > FILE_BYTES and groups[-1] and self.may_split:
                groups.append([])
                size = _bytes_of(tensor)
            groups[-1].append(name)
        if len(groups) == 1:
            return {f"{self.stem}.safetensors": groups[0]}
        return {
            f"{self.stem}-{number:05d}-of-{len(groups):05d}.safetensors": group
            for number, group in enumerate(groups, 1)
        }

    def all_texts(self) -> dict[str, str]:
        """Return `texts`, and the index that several files need."""
        if len(files := self.files()) == 1:
            return dict(self.texts)
        index = {
            "metadata": {"total_size": sum(map(_bytes_of, self.tensors.values()))},
            "weight_map": {name: file for file, names in files.items() for name in names},
        }
        return {**self.texts, f"{self.stem}.safetensors.index.json": json.dumps(index, indent=2)}


class VersionWriter:
    """Writes to one directory in one generation. All calls are collective, also the constructor.

    Args:
        vote: waits for all ranks, and confirms their collectives.
        progress: shows the agent that this rank does not hang.
        outlives_node: a recovery may use the files after the crash of the node that wrote them.
    """

    def __init__(
        self,
        place: GenerationContext,
        vote: Callable[[], object],
        progress: Callable[[], None],
        directory: Path,
        outlives_node: bool,
    ) -> None:
        self.directory, self._place, self._vote, self._progress = directory, place, vote, progress
        self._num_written, self._outlives_node = 0, outlives_node
        directory.mkdir(parents=True, exist_ok=True)
        with suppress(FileExistsError):  # a link gets its content at once, also with NFS
            os.symlink(str(secrets.randbits(62)), directory / ".identity")
        own = [int(os.readlink(directory / ".identity"))]
        found = gather_words(own, None) if place.has_peers else [own]
        self._teams: dict[int, list[int]] = {}  # the ranks, by the identity of their directory
        for rank, (identity,) in enumerate(found):
            self._teams.setdefault(identity, []).append(rank)
        self._team = self._teams[own[0]]
        self._index = self._team.index(place.rank)
        if place.resume_point.is_start or not place.generation:
            self.remove_except(())  # a machine may have crashed before its files were on disk
            vote()

    def maxima(self, words: Sequence[int]) -> Sequence[int]:
        """Return the largest number of any rank at each position."""
        words = [int(word) for word in words]
        return reduce_words(words, maxima, None) if self._place.has_peers else words

    def write(self, contents: Contents) -> tuple[Path, bool]:
        """Write the files. Return their directory, which has the name of the version, and whether
        all teams have this name. They have not if a replica has gone wrong."""
        self._num_written += 1
        unfinished = self.directory / f".unfinished-{self._place.generation}-{self._num_written}"
        unfinished.mkdir(exist_ok=True)
        files, texts = contents.files(), contents.all_texts()
        own = self._write_own_files(contents, files, unfinished)
        found = gather_words(own, None) if self._place.has_peers else [own]
        words = _sum_of(found[rank] for rank in self._team)
        path = self.directory / hash_of(repr((words, texts)).encode()).hex()
        self._vote()
        if self._index == 0:
            for name, text in texts.items():
                (unfinished / name).write_text(text)
                self._flush(unfinished / name)
            if not path.is_dir():  # else a step has changed nothing
                unfinished.rename(path)
        self._vote()
        teams = self._teams.values()
        return path, all(_sum_of(found[rank] for rank in team) == words for team in teams)

    def _write_own_files(
        self, contents: Contents, files: dict[str, list[str]], directory: Path
    ) -> list[int]:
        """Return the sum of the hashes of this rank's files, as words."""
        hashes = [[0] * (len(hash_of(b"")) // _WORD_BYTES)]
        due: tuple[dict[str, Tensor], Path] | None = None
        for number, (file, names) in enumerate(files.items()):
            is_own = number % len(self._team) == self._index
            copies = {name: self._gather(contents.tensors[name], is_own) for name in names}
            due = (copies, directory / file) if is_own else due
            # The ranks write side by side, when each of them has its file.
            if due and ((number + 1) % len(self._team) == 0 or number + 1 == len(files)):
                hashes.append(_save(*due))
                self._flush(due[1])
                due = None
            del copies  # before the next file is gathered
        return _sum_of(hashes)

    def _flush(self, path: Path) -> None:
        if self._outlives_node:
            with path.open("rb") as file:
                os.fsync(file.fileno())

    @torch.no_grad()
    def _gather(self, tensor: Any, is_needed: bool) -> Any:
        """Return a whole tensor in host memory, or None if this rank does not need it."""
        self._progress()
        whole = tensor.full_tensor() if is_dtensor(tensor) else tensor
        return whole.to("cpu").contiguous() if is_needed else None

    def remove_except(self, names: Iterable[str]) -> None:
        """Remove the other versions, and what an interrupted `write` has left."""
        kept = set(names)
        if self._index == 0:
            for name in os.listdir(self.directory):
                if _OWN_NAME.fullmatch(name) and name not in kept:
                    with suppress(OSError):  # an incomplete version must not have its name
                        old = self.directory / f".old-{secrets.token_hex(8)}"
                        shutil.rmtree((self.directory / name).rename(old), ignore_errors=True)


def _sum_of(hashes: Iterable[Sequence[int]]) -> list[int]:
    """Return a hash of several files that does not depend on who has written which of them."""
    return [sum(column) for column in zip(*hashes, strict=True)]


def _bytes_of(tensor: Tensor) -> int:
    return tensor.numel() * tensor.element_size()


def _save(tensors: dict[str, Tensor], path: Path) -> list[int]:
    """Write one file, and return the hash of its content as words."""
    from safetensors import SafetensorError
    from safetensors.torch import save_file

    try:
        save_file(tensors, path, {"format": "pt"})
    except SafetensorError as error:  # the job must recognise an outage of the storage
        found = re.search(r"os error (\d+)", str(error))
        raise OSError(int(found[1]) if found else errno.EINVAL, str(error), str(path)) from None
    os.chmod(path, path.parent.stat().st_mode & 0o666)  # an engine may run as another user
    parts = [(name, str(t.dtype), tuple(t.shape), hash_of(t)) for name, t in tensors.items()]
    digest = hash_of(repr(parts).encode())
    starts = range(0, len(digest), _WORD_BYTES)
    return [int.from_bytes(digest[start : start + _WORD_BYTES], "little") for start in starts]
