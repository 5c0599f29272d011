"""Fills the folder of a new checkpoint, and publishes it by writing its index last.

Both the writer of a job and the copy to another place use this. checkpoint_catalog.py describes the
folders. This module does not import torch.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from resilient.core.places import Place
from resilient.core.protocol.storage import checkpoint_name
from resilient.core.state.copies.file_names import METADATA
from resilient.core.state.disk import checkpoint_retention
from resilient.core.state.disk.checkpoint_catalog import (
    UNFINISHED,
    Folder,
    FolderStatus,
    checkpoints_in,
    folders_in,
    published,
)
from resilient.core.state.disk.checkpoint_files import (
    HIDDEN,
    INDEX,
    FileIndex,
    Measures,
    check_files,
    check_sizes,
    measure,
)
from resilient.errors import CheckpointCorrupt, CheckpointError

SIGN_EVERY_S = 10.0
"""The time between two signs of life of a writer."""


class NewFolder:
    """The folder of one attempt to write a checkpoint. Several processes may fill it.

    Args:
        attempt: distinguishes it from all other attempts for this step, also of other starts.
    """

    def __init__(self, directory: Place, step: int, num_sections: int, attempt: str) -> None:
        self._directory, self._step = directory, step
        sections = f"+{num_sections}" if num_sections else ""
        self._name = f"{checkpoint_name(step)}{sections}-{attempt}"
        self.place = directory / (HIDDEN * directory.can_rename() + self._name)
        self.notes = self.place / UNFINISHED

    def begin(self, writer: str) -> None:
        """Mark the folder as unfinished. Each writer does so before its first file."""
        self.notes.put(f"{writer}-alive-0", b"", is_durable=False)

    @contextmanager
    def signs_of_life(self, writer: str) -> Iterator[None]:
        """Call `begin`, and change the names in `notes` while the block runs.

        Other nodes see no growing file in a bucket, so they could not tell slow from dead.
        """
        has_ended = threading.Event()

        def sign() -> None:
            count = 0
            while not has_ended.wait(SIGN_EVERY_S):
                with suppress(OSError):  # the writer meets the same error
                    self.notes.put(f"{writer}-alive-{count + 1}", b"", is_durable=False)
                    self.notes.remove(f"{writer}-alive-{count}")
                count += 1

        self.begin(writer)
        thread = threading.Thread(target=sign, name="resilient-sign", daemon=True)
        thread.start()
        try:
            yield
        finally:
            has_ended.set()
            thread.join()

    def reuse(self, name: str, measures: Measures) -> bool:
        """Take a file from the newest checkpoint that has one of this name, and return whether it
        has these measures. A disk makes a hard link, and a bucket copies the file by itself.

        So each checkpoint stays complete if it is copied, or if the others are removed. All bytes
        are read, because a damage would otherwise pass to every later checkpoint.
        """
        with suppress(OSError, CheckpointError):  # to write the file is always right
            older = (folder.place for folder in checkpoints_in(self._directory))
            if source := next((place for place in older if place.has(name)), None):
                self.place.duplicate(name, source)
                with self.place.open(name) as file:
                    return measure(file, measures) == measures
        return False

    def publish(self, index: FileIndex, text: bytes) -> None:
        """Publish the folder, unless an intact checkpoint of this step has as many sections. Both
        are equal if the step was repeated, or if two ranks have written it.

        Args:
            text: the content of the index file.

        Raises:
            CheckpointError, OSError: a file is missing, or the storage has failed.
            UnsupportedFormat: another release has written this step.
        """
        if self._is_needless(index):
            self.discard()
            return
        (self.place / METADATA).sync()
        self.place.sync()
        check_sizes(self.place, index)  # another process may have removed the folder meanwhile
        self.place.put(INDEX, text)
        self._directory.sync()
        try:
            check_sizes(self.place, index)
        except CheckpointCorrupt:  # it was removed just now, and the index has created it again
            checkpoint_retention.remove(self.place)
            raise
        # From here on, the checkpoint is there in any case.
        with suppress(OSError, CheckpointError):
            self.notes.clear()
            checkpoint_retention.remove_replaced(self._directory, self._step)
            if self.place.name != self._name:
                self._show()

    def _is_needless(self, index: FileIndex) -> bool:
        """Return whether the step has a checkpoint that is as good. Set damaged ones aside."""
        others = [folder for folder in folders_in(self._directory) if folder.place != self.place]
        for rival in published(others, self._step):
            try:
                if check_files(rival.place).num_sections >= index.num_sections:
                    check_files(rival.place, thorough=True)
                    return True
            except CheckpointCorrupt:
                if rival.place.exists():  # else its writer has just renamed or removed it
                    checkpoint_retention.set_aside([rival], self._step)
        return False

    def _show(self) -> None:
        """Give the folder the plain name of its step, or else another visible one."""
        try:
            self._directory.rename(self.place.name, checkpoint_name(self._step))
        except OSError:
            self._directory.rename(self.place.name, self._name)
            checkpoint_retention.remove_replaced(self._directory, self._step)

    def discard(self) -> None:
        """Remove the folder unless it is published. A put that has failed may have arrived."""
        with suppress(OSError, CheckpointError):
            if Folder(self._step, self.place).status() is FolderStatus.UNFINISHED:
                checkpoint_retention.remove(self.place)
