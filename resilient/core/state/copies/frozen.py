"""Finds the parameters that are the same in each checkpoint, such as the base model of LoRA.

These *frozen* parameters have a file of their own, whose name has a digest of their values. **A
place that already has this file does not get it again:**

* A slot in the memory of the node keeps it at its beginning; see slot_writer.py.
* The next node takes it from an earlier copy; see peer_checkpoint.py.
* A checkpoint on disk gets a hard link to it, and a bucket copies it; see checkpoint_folder.py.

That no optimizer trains a parameter proves nothing. A moving average, for example, is often written
through `.data`, which no version counter shows. So each checkpoint reads these parameters on their
device, for a checksum.
"""

from msgspec.structs import replace

from resilient.core.state.encoding import encode
from resilient.core.state.fingerprint import checksums_of, id_of
from resilient.core.state.manifest import Entry
from resilient.core.state.parts import Part


class FrozenParameters:
    """Knows which untrained parameters have changed in this process.

    Such a parameter is stored with the trained ones from then on. Otherwise it would change the
    file of the frozen parameters in each checkpoint.
    """

    def __init__(self) -> None:
        self._checksums: dict[tuple[str, Entry], int] = {}  # another mesh gives other entries
        self._changed: set[str] = set()

    def identify(self, part: Part) -> Part:
        """Return the part with its `Manifest.frozen_id`. This waits for the device."""
        manifest, entries = part.manifest, part.manifest.entries
        untrained = {name for name, entry in entries.items() if entry.is_frozen}
        if manifest.frozen_id or not untrained:
            return part
        sums = checksums_of({name: part.tensors[name] for name in untrained - self._changed})
        old, new = (
            self._checksums,
            {(name, entries[name]): checksum for name, checksum in sums.items()},
        )
        self._changed |= {
            name for name, entry in old.keys() & new if old[name, entry] != sums[name]
        }
        self._checksums |= new
        frozen = [(name, entries[name], sums[name]) for name in sorted(untrained - self._changed)]
        place = manifest.placement.shard, manifest.placement.is_leading  # they affect the header
        thawed = {
            name: replace(entries[name], is_frozen=False) for name in untrained & self._changed
        }
        frozen_id = id_of(encode([place, frozen])) if frozen else 0
        return part._replace(
            manifest=replace(manifest, entries=entries | thawed, frozen_id=frozen_id)
        )
