"""Gives tensors their values in a restore, whoever manages their memory.

Torch manages the memory of a usual tensor. An extension may put off the allocation of a storage. It
then adds a `MemoryManager` to `managers`. Such tensors outlive a training, so a manager stays for
the life of its process.
"""

from torch import Tensor

from resilient.core.torch_private.tensors import local_tensor


class MemoryManager:
    """Manages the memory of some storages. Each method ignores those of other managers."""

    def allocate(self, tensor: Tensor) -> None:
        """Give a tensor its memory and its values."""

    def hand_over(self, new: Tensor, old: Tensor) -> None:
        """Give `new` the memory of `old` if that is safe, and otherwise memory of its own."""

    def pending_writes(self, tensor: Tensor) -> object:
        """Return a value that changes with each write that is put off, or else None."""
        return None


managers: set[MemoryManager] = set()


def allocate(tensor: Tensor) -> Tensor:
    """Give a tensor its memory and its values if these were put off, and return it."""
    for manager in managers:
        manager.allocate(tensor)
    return tensor


def pending_writes(tensor: Tensor) -> object:
    """Return a value that stands for the content of a tensor whose values were put off, or None."""
    return next(filter(None, (manager.pending_writes(tensor) for manager in managers)), None)


def take_over(new: Tensor, old: Tensor) -> None:
    """Give `new` the values of `old`, without a copy if that is safe. Both may be DTensors.

    `old` stays readable, but it may then share the memory of `new`, and change with it.
    """
    new, old = local_tensor(new), local_tensor(old)
    for manager in managers:
        manager.hand_over(new, old)
    if new.data_ptr() != old.data_ptr() or new.device != old.device:
        new.detach().copy_(old.detach())


def is_own_memory(tensor: Tensor) -> bool:
    """Return whether this process may train in the memory of a tensor. Other memory belongs to
    something else, such as a checkpoint."""
    return tensor.untyped_storage().resizable()
