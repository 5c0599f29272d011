"""Copies parts into an image that lasts for as long as a process has its file open or mapped.

Such an image has the result of a training, or the state for a new process. It lies in the store of
the node if the budget has room; see protocol/node_memory/loose.py. Otherwise it lies in a file
without a name on a disk, whose pages the kernel can take out of memory.
"""

import errno
import mmap
import os
import shutil
import tempfile
from collections.abc import Callable, Sequence
from typing import NamedTuple

from resilient.core.host_memory import is_in_memory
from resilient.core.protocol.node_memory import huge_pages
from resilient.core.protocol.node_memory.images import ImageKind, NodeMemory
from resilient.core.protocol.node_memory.loose import Claim, LooseImages
from resilient.core.state.copies.part_files import PartImage, read_image
from resilient.core.state.parts import Part
from resilient.core.state.small_state.record import num_sections_in
from resilient.core.system_calls import memfd_create

_FALLBACK_DIRECTORY = "/var/tmp"  # many systems keep /tmp in memory
_PROVIDED_BYTES = 64 << 20  # between two signs of progress


class HeldImage(NamedTuple):
    """The place of an image in its file.

    Attributes:
        start: the offset of the image.
        places: the start and the end of each part, counted from this offset.
    """

    start: int
    places: list[tuple[int, int]]

    def open(self, fd: int) -> list[Part]:
        """Return the parts without copying them. Their tensors keep the image, so that the caller
        may close the descriptor. What this process writes to them stays in this process."""
        if not self.places:
            return []
        length = self.places[-1][1]
        data = huge_pages.map_file(fd, self.start, length, mmap.MAP_PRIVATE)
        return [read_image(data[start:end])[0] for start, end in self.places]


class ImageHolder:
    """Writes the held images of one process.

    Args:
        memory: the store of the node, or None if there is none.
        directory: the temporary directory of the worker. "": that of Python.
        note: is called with each line that the user should read.
    """

    def __init__(
        self, memory: NodeMemory | None, directory: str, note: Callable[[str], None]
    ) -> None:
        self._store = None if memory is None else LooseImages(memory)
        self._directory, self._note = directory, note

    def write(
        self, kind: ImageKind, parts: Sequence[Part], progress: Callable[[], None]
    ) -> tuple[int, HeldImage]:
        """Copy parts from any device. The image gets the label of the last one.

        Args:
            progress: is called every few MiB. It may raise an exception to stop the copy.

        Returns:
            A descriptor, which the caller must close, and the place of the image in its file.

        Raises:
            OSError: neither the memory nor a disk has room.
        """
        if not parts:
            return memfd_create("resilient-no-image"), HeldImage(0, [])
        images = [PartImage(part) for part in parts]
        num_bytes = sum(image.padded_bytes for image in images)
        cause = "the host lacks memory"
        if (store := self._store) is not None:
            try:
                if claim := store.reserve(num_bytes):
                    place = _write(claim.fd, claim.start, images, progress, is_memfd=True)
                    _publish(store, claim, kind, parts[-1])
                    return claim.fd, place
            except OSError as error:  # `ulimit -f` or the kernel may refuse what the budget allows
                cause = f"the memory of this node cannot be used ({error.strerror or error})"
        directory = self._directory_for(kind, num_bytes)
        if store is not None:
            self._note(f"{cause}, so {num_bytes >> 20} MiB of state pass through {directory}")
        with tempfile.TemporaryFile(dir=directory) as file:
            fd = os.dup(file.fileno())
        return fd, _write(fd, 0, images, progress)

    def _directory_for(self, kind: ImageKind, num_bytes: int) -> str:
        own = self._directory or tempfile.gettempdir()
        for directory in own, _FALLBACK_DIRECTORY:
            is_usable = os.access(directory, os.W_OK) and not is_in_memory(directory)
            if is_usable and shutil.disk_usage(directory).free > num_bytes:
                return directory
        if kind is ImageKind.RESULT:
            raise OSError(errno.ENOSPC, "neither the memory nor a local disk has room")
        return own  # the state would otherwise end with its process


def _write(
    fd: int,
    start: int,
    images: Sequence[PartImage],
    progress: Callable[[], None],
    *,
    is_memfd: bool = False,
) -> HeldImage:
    """Write images from this offset on. Close the descriptor if this fails."""
    try:
        num_bytes = sum(image.padded_bytes for image in images) if is_memfd else 0
        for offset in range(0, num_bytes, _PROVIDED_BYTES):
            huge_pages.provide(fd, start + offset, min(num_bytes - offset, _PROVIDED_BYTES))
            progress()
        with open(fd, "r+b", closefd=False) as file:
            file.seek(start)
            places = [image.write(file, progress) for image in images]
    except BaseException:
        os.close(fd)
        raise
    return HeldImage(start, [(first - start, end - start) for first, end in places])


def _publish(store: LooseImages, claim: Claim, kind: ImageKind, part: Part) -> None:
    manifest, num_sections = part.manifest, num_sections_in(part.metadata)
    store.publish(claim, kind, manifest.placement.state_copy(manifest.step, "memory", num_sections))
