"""Lets the suspicions outlive the process that has found them, and the job.

Only a survivor can see what its objects have lost, and it may continue in a new process. So each
suspicion goes at once to a file in the temporary directory of the node. With each checkpoint on
disk, and when the job ends before its training does, new suspicions also go to the checkpoint
directory.

Each file belongs to one code version, because another version may protect these values.
"""

import hashlib
import os
from collections.abc import Iterable
from contextlib import suppress

import msgspec

from resilient.core.protocol.model import Suspicion

_PREFIX = ".suspicions-"


class StoredSuspicions(msgspec.Struct, frozen=True):
    """The content of a file in the checkpoint directory.

    Attributes:
        code: the digest of the code version.
        refusal: the error with which the job has ended, because repeated steps have differed.
        step: the newest good step of this job. It is 0 without a refusal.
    """

    code: str
    suspicions: tuple[Suspicion, ...]
    refusal: str = ""
    step: int = 0


def append(path: str, suspicion: Suspicion) -> None:
    """Add a suspicion to a file of the node. If the disk is full, only this process knows it."""
    with suppress(OSError), open(path, "ab", buffering=0) as file:
        file.write(msgspec.json.encode(suspicion) + b"\n")


def read(path: str) -> list[Suspicion]:
    """Return the suspicions in a file with one on each line. A killed rank may leave half a
    line."""
    found = []
    with suppress(OSError), open(path, "rb") as file:
        for line in file:
            with suppress(msgspec.MsgspecError):
                found.append(msgspec.json.decode(line, type=Suspicion))
    return found


def path_on_node(directory: str, training: int, code: str) -> str:
    return os.path.join(directory, f"suspicions-{training}-{code}.jsonl")


def store(directory: str, content: StoredSuspicions) -> None:
    """Write a file to the checkpoint directory. Equal content of many ranks makes one file.

    Raises:
        OSError: the storage has failed.
    """
    from resilient import migration
    from resilient.core.places import place_of

    data, place = msgspec.json.encode(migration.with_version(content)), place_of(directory)
    if not place.has(name := f"{_PREFIX}{hashlib.sha256(data).hexdigest()[:16]}.json"):
        place.put(name, data)


def read_stored(directory: str) -> list[StoredSuspicions]:
    """Return the content of all files in the checkpoint directory. A damaged one is left out.

    Raises:
        CheckpointUnreadable: the storage has failed.
    """
    from resilient import migration
    from resilient.core.places import place_of
    from resilient.core.state.disk.checkpoint_files import storage_errors

    found = []
    with storage_errors(place := place_of(directory)):
        for name in _own(place.names()):
            with suppress(FileNotFoundError, msgspec.MsgspecError):
                data = migration.request(place.read(name), str(place / name))
                found.append(msgspec.json.decode(data, type=StoredSuspicions))
    return found


def remove_stored(directory: str) -> None:
    from resilient.core.places import place_of

    with suppress(OSError):
        place = place_of(directory)
        place.remove(*_own(place.names()))


def _own(names: Iterable[str]) -> list[str]:
    return [name for name in names if name.startswith(_PREFIX) and name.endswith(".json")]
