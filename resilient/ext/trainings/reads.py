"""Gives a later process the files that the script has read between two trainings.

A sweep often saves each model under the same name, and evaluates it before the next training. A
process that starts later runs this code again, but the disk has only the newest file by then. So
rank 0 keeps the small files that it reads there. If another file was overwritten, the job ends.
"""

import builtins
import io
import os
from contextlib import ExitStack, suppress
from typing import Any

from resilient.core.patches import around, patch
from resilient.core.process.script import preamble
from resilient.core.read_files import changed_ns, descriptor_with
from resilient.core.state.encoding import decode, encode
from resilient.errors import CheckpointCorrupt, ConfigError
from resilient.ext.trainings import files

_NAME = f"{files.RESULTS}/reads"
"""The file with the content for each path."""


class ReadsBetween:
    """The reads of the script from the end of one training to the call of the next one.

    Attributes:
        refusal: the error with which the next call of a train function ends the job. Before that
            call, an exception would look like a crash of the new process.
    """

    def __init__(self) -> None:
        self.refusal: ConfigError | None = None
        self._patches = ExitStack()
        self._number, self._next_began_s = 0, 0.0
        self._contents: dict[bytes, bytes] = {}
        self._is_repeated = False

    def begin(self, number: int, *, is_repeated: bool) -> None:
        """Watch the reads after the training with this number.

        Args:
            is_repeated: another training has followed this one, in an earlier process.
        """
        self._number, self._is_repeated, self._contents = number, is_repeated, {}
        if is_repeated:
            try:
                self._load()
            except OSError:  # no later process could get past this training
                return
        elif os.environ.get("RANK") != "0" or not files.has_directory():
            return
        read = around(self._read_again if is_repeated else self._read_first)
        patch(builtins, "open", read, until=self._patches)
        patch(io, "open", read, until=self._patches)

    def _load(self) -> None:
        (place,) = files.places_of(self._number)
        self._next_began_s = place.status(f"{files.RESULTS}/rank-0").written_unix_s
        with suppress(OSError, CheckpointCorrupt):
            self._contents = decode(place.read(_NAME), dict[bytes, bytes])

    def end(self) -> None:
        """Store what was read for the first time, because another training follows."""
        self._patches.close()
        contents, self._contents = self._contents, {}
        if contents and not self._is_repeated:
            with suppress(OSError):  # a later process is refused if it needs one of them
                files.places_of(self._number)[0].put(_NAME, encode(contents))

    def _read_first(self, below: Any, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        opened = below(file, mode, *args, **kwargs)
        # A file that the job has not written is unlikely to be written later.
        if mode.startswith("r") and changed_ns(file) / 1e9 > preamble.began_s:
            path, room = _path_of(file), files.MAX_BYTES - sum(map(len, self._contents.values()))
            with suppress(OSError), io.FileIO(path) as copy:
                if path not in self._contents and os.fstat(copy.fileno()).st_size <= room:
                    self._contents[path] = copy.readall()
        return opened

    def _read_again(self, below: Any, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        is_read = set(mode) <= set("rbt") and "opener" not in kwargs
        changed_s = changed_ns(file) / 1e9 if is_read else 0
        if not 0 < changed_s < preamble.began_s:  # else the repeated code has written it again
            return below(file, mode, *args, **kwargs)
        if (content := self._contents.get(_path_of(file))) is not None:
            return below(file, mode, *args, **kwargs, opener=lambda *_: descriptor_with(content))
        if changed_s > self._next_began_s:
            self.refusal = self.refusal or ConfigError(
                f"the script reads {file} after training {self._number}, but a later training has "
                "overwritten this file, and the job has no copy. Give the files of each training "
                "names of their own. If the new content is right, run `touch -d 2000-01-01` on it"
            )
        return below(file, mode, *args, **kwargs)


def _path_of(file: Any) -> bytes:
    return os.path.abspath(os.fsencode(file))
