"""Summarizes the committed state of all ranks in a few numbers, so that two runs can be compared.

The model has three checksums, and each small value of the script has one of its own. So a clock in
a protected object, which differs in each run, neither counts as a difference nor hides one. The
objects of the runtime and the random number generators are left out: if they differ in a way that
matters, the model does so, too.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

import torch

from resilient.core.state.encoding import decode, encode
from resilient.core.state.fingerprint import checksums_of, digest_of
from resilient.core.state.gather import add_words, gather_merged
from resilient.core.state.objects.attributes import Attributes
from resilient.core.state.objects.optimizers import undivided_values
from resilient.core.state.objects.plain import Fields
from resilient.core.state.objects.protectable import Replicated
from resilient.core.state.objects.values import is_generator
from resilient.core.state.owners import object_of
from resilient.core.state.small_state.record import record_of
from resilient.core.state.snapshot import StateSnapshot, Tensors, local_of
from resilient.core.state.training.live import LiveState
from resilient.core.torch_private.tensors import unobserved
from resilient.ext.script_checks.messages import Checksums

OF_MODEL = "the parameters", "the optimizer state", "the buffers"

MAX_NAMES = 32
"""An object with more values has only one checksum, because each plan contains them all."""

_MODULUS = 1 << 44  # the sum over all ranks must fit into a word


def read(live: LiveState) -> dict[str, bytes]:
    """Return something that stands for each value of the committed state, by name.

    The tensors must still be those of the commit. This waits for the device.
    """
    assert live.checkpoint is not None and live.registry is not None
    snapshot, objects = live.checkpoint.snapshot, live.registry.objects
    # The attributes of an optimizer may be scratch memory.
    scratch = {key for key, entry in snapshot.entries.items() if entry.is_attribute}
    states = {key: tensor for key, tensor in snapshot.states.items() if key not in scratch}
    groups = zip(OF_MODEL, (snapshot.parameters, states, snapshot.buffers), strict=True)
    found = {name: encode(sorted(_of_tensors(tensors).items())) for name, tensors in groups}
    for name, value in _small_values(snapshot):
        if _is_of_script(objects.get(object_of(name))):
            found[name] = found.get(name, b"") + encode(value)
    return found


def _of_tensors(tensors: Tensors) -> dict[str, int]:
    with unobserved():
        return checksums_of(
            {key: tensor for key, tensor in tensors.items() if _has_elements(tensor)}
        )


def _has_elements(tensor: torch.Tensor) -> bool:
    """Return False for an empty tensor, and for one whose memory the script has freed."""
    local = local_of(tensor)
    is_freed = local.layout is torch.strided and not local.untyped_storage().nbytes()
    return local.numel() > 0 and not is_freed


def _small_values(snapshot: StateSnapshot) -> Iterator[tuple[str, Any]]:
    metadata = snapshot.metadata
    yield from record_of(metadata.record).values.items()
    yield from metadata.fields.items()
    yield from (pair for pair in metadata.objects.items() if pair[1] is not None)
    yield from _of_tensors(snapshot.others).items()
    yield from undivided_values(metadata).items()
    for name, saved in metadata.optimizers.items():
        yield f"{name}.param_groups", [group.hyperparameters for group in saved.groups]
        # A script that only looks at `optimizer.state[parameter]` gets an empty dict there.
        yield f"{name}.state", [item for item in sorted(saved.state.items()) if item[1]]


def _is_of_script(value: Any) -> bool:
    # A gradient scaler has numbers in place of its tensors from its restore to its first use.
    if value is None or isinstance(value, (Replicated, torch.amp.GradScaler)):
        return False
    is_of_runtime = isinstance(value, Fields) and not isinstance(value, Attributes)
    return not is_of_runtime and not is_generator(value)


def names_of_all(own: Iterable[str], group: Any) -> list[str]:
    """Return the names of the checksums, given the values of each rank. Collective.

    Args:
        group: the process group of all ranks, or None if this rank is alone.
    """
    names = set(own)
    if group is not None:
        names = _union(gather_merged(encode(sorted(names)), group, _merge))
    sizes = Counter(map(object_of, names))
    return sorted({name if sizes[object_of(name)] <= MAX_NAMES else _whole(name) for name in names})


def _union(messages: Collection[bytes]) -> set[str]:
    return {name for data in messages for name in decode(data, list[str])}


def _merge(messages: Collection[bytes]) -> bytes:
    return encode(sorted(_union(messages)))


def _whole(name: str) -> str:
    return f"{object_of(name)}.*"


def of_all(own: Mapping[str, bytes], names: Iterable[str], rank: int, group: Any) -> Checksums:
    """Return a checksum over all ranks for each of these names that any rank has. Collective.

    A record has an attribute of a module only after it has changed in its process. So a value that
    is missing in one run is no difference.

    Args:
        own: the result of `read`.
    """
    sums = dict.fromkeys(names, 0)
    for key, data in own.items():
        if (name := key if key in sums else _whole(key)) in sums:
            sums[name] = (sums[name] + digest_of(encode([rank, key, data]))) % _MODULUS
    totals = [*sums.values()] if group is None else add_words([*sums.values()], group)
    return tuple((name, total) for name, total in zip(sums, totals, strict=True) if total)
