"""Puts off the initialisation of weights that `job.protect` is going to overwrite.

A *fill* writes random numbers to a tensor, as the constructors of `torch.nn` do. Fills take most of
the time in which a script builds its model. From the call of the train function to `job.protect`, a
`Fills` object sees every call of a torch function, and follows these rules:

1. **A fill that runs is recorded.** The record says in which state it has left the generator.
2. **A recorded fill of a new tensor is put off.** The generator gets the recorded state, so all
   later random numbers are the same. The tensor is then *pending*: it has a list of writes, and no
   memory. Simple changes and copies of a pending tensor are put off, too.
3. **Any other use of a pending tensor makes up for its writes,** with the same bits.
4. **`job.protect` drops the writes to the parameters that it restores,** and makes up for the rest.

A mode does not see other threads, or C++ code that gets a tensor directly. Such code cannot read
wrong values, because a pending tensor has no memory: it fails. A call of the train function that
fails before its state is restored loses the record, so the next call puts nothing off.

All this only saves time, and relies on many private parts of torch. So each worker tries it out
first, and runs without it if that fails.
"""

import hashlib
import itertools
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, suppress
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

import msgspec
import torch
from torch import Tensor, UntypedStorage
from torch.distributed import Store
from torch.overrides import TorchFunctionMode

from resilient.core.state.tensor_memory import MemoryManager, managers
from resilient.core.torch_private.tensors import (
    local_tensor,
    mark_memory,
    plain_storage,
    take_marks,
    unobserved,
)
from resilient.ext.deferred_init import torch_private
from resilient.ext.deferred_init.torch_private import FILLS, swap_memory

Record = dict[bytes, bytes]
"""The state of the generator after each fill, by a hash of the fill and of the state before it."""

MIN_BYTES = 1 << 20
"""A smaller fill always runs, because it takes only about a millisecond."""
MAX_SHARED_FILLS = 1500
"""The state of a generator has 5 kB, and a store accepts values of 8 MB."""

# Torch functions by name. A missing name costs time, and never changes a result.
_FILLS = {"uniform_", "normal_", "kaiming_uniform_", "trunc_normal_"}
_ELEMENTWISE = {"zero_", "fill_", "constant_", "mul_", "div_", "add_", "clamp_", "erfinv_"}
_CONVERSIONS = {"to", "cuda", "cpu", "float", "half", "bfloat16"}
_VIEWS = {"view", "view_as", "narrow", "chunk", "split", "t", "__getitem__"}
_WITHOUT_VALUES = {
    *("shape", "size", "dim", "ndim", "numel", "nelement", "stride", "element_size", "nbytes"),
    *("dtype", "device", "layout", "is_cpu", "is_cuda", "is_meta", "is_sparse", "is_contiguous"),
    *("is_floating_point", "is_complex", "_has_compatible_shallow_copy_type", "__len__"),
    *("data", "detach", "requires_grad", "requires_grad_", "grad", "grad_fn", "is_leaf"),
    *("grad_dtype", "_has_grad_dtype_override"),
    *("register_hook", "register_post_accumulate_grad_hook", "zeros_like", "empty_like"),
}
_UNSEEN_ACCESS = (
    "another thread or C++ code has used a tensor whose initialisation resilient has put off. The "
    "next call of the train function initialises all tensors"
)


class _View(NamedTuple):
    """The place of a tensor in its storage. Unlike the tensor, it does not keep the storage."""

    dtype: torch.dtype
    offset: int
    shape: tuple[int, ...]
    stride: tuple[int, ...]

    @classmethod
    def of(cls, tensor: Tensor) -> _View:
        return cls(tensor.dtype, int(tensor.storage_offset()), tuple(tensor.shape), tensor.stride())

    def on(self, storage: UntypedStorage) -> Tensor:
        return torch.empty(0, dtype=self.dtype, device=storage.device).set_(storage, *self[1:])

    def is_within(self, tensor: Tensor) -> bool:
        start = self.offset - int(tensor.storage_offset())
        last = start + sum((n - 1) * step for n, step in zip(self.shape, self.stride, strict=True))
        is_alike = self.dtype == tensor.dtype and tensor.is_contiguous()
        return is_alike and start >= 0 and last < tensor.numel()


_Writes = tuple[tuple[_View, Callable[[Tensor], object]], ...]

_pending: WeakKeyDictionary[UntypedStorage, _Writes] = WeakKeyDictionary()
"""The storages without memory. The first write to each of them covers all of it."""
_unread: WeakSet[UntypedStorage] = WeakSet()
"""The storages that the set-up has created and not used, so that no pointer to them exists."""


class Fills(TorchFunctionMode):
    """The fills of one call of the train function.

    Args:
        record: the record of this process. It is empty from now until `close`.
        puts_off: whether `job.protect` is going to restore a trained state.
    """

    def __init__(self, record: Record, *, puts_off: bool) -> None:
        self._record, self._known = record, dict(record) if puts_off else {}
        self._seen: Record = {}
        self._interception: ExitStack | None = None
        self._watched: WeakSet[UntypedStorage] = WeakSet()
        self._has_begun = self._has_used_watched = False
        record.clear()

    def begin(self) -> None:
        """Begin to watch the calls of this thread. The first call of a model ends this."""
        managers.add(_MANAGER)
        self._interception = torch_private.intercept(self, self.end)
        self._has_begun = True

    def watch(self, tensors: Iterable[Tensor]) -> None:
        """Find out whether the values of these tensors matter from now on; see `needs_watched`."""
        for storage in map(_storage_of, tensors):
            if storage is None:
                self._has_used_watched = True  # its uses cannot be recognized
            else:
                self._watched.add(storage)

    def needs_watched(self, overwritten: Iterable[Tensor]) -> bool:
        """Return whether a watched tensor may have been used, or is not going to be overwritten."""
        unneeded = set(map(_storage_of, overwritten)) if self._interception else set()
        return self._has_used_watched or not unneeded.issuperset(self._watched)

    def end(self, overwritten: Iterable[Tensor] = (), *, allocates: bool = True) -> None:
        """Stop watching, and make up for all writes except those to the overwritten tensors.

        Args:
            allocates: if False, the overwritten tensors get memory only from `take_over`.
        """
        if self._interception is not None:
            self._interception.close()
        self._interception = None
        if self._has_begun:
            torch_private.leave(self)  # an earlier attempt fails if it runs inside a torch function
        for tensor in map(local_tensor, overwritten):
            if (storage := plain_storage(tensor)) is not None and storage in _pending:
                writes = _pending[storage]
                _pending[storage] = tuple(
                    write for write in writes if not write[0].is_within(tensor)
                )
        unused = [storage for storage, writes in _pending.items() if not writes]
        for storage, writes in list(_pending.items()):
            if writes or allocates:
                _make_up(storage)
        for storage in set(_unread).difference(_pending):
            _make_up(storage)
        _unread.clear()
        _unread.update(unused)

    def close(self, *, is_restored: bool = False) -> None:
        """Make all tensors ordinary ones. Keep the record if the state was restored."""
        self.end()
        _unread.clear()
        if is_restored:
            self._record.update(self._seen)

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs, name = kwargs or {}, getattr(func, "__name__", "")
        if name in ("__get__", "__set__"):
            name = getattr(func.__self__, "__name__", "")
        if name in _WITHOUT_VALUES or self._interception is None:
            return func(*args, **kwargs)
        self._note_use_of_watched(args, kwargs)
        tensor = args[0] if args else kwargs.get("tensor")
        if (name in _FILLS or _pending) and plain_storage(tensor) is not None:
            if name in _VIEWS and (name != "__getitem__" or type(args[1]) is int):
                return func(*args, **kwargs)
            if not torch_private.is_traced() and not tensor.is_inference():
                options = {key: value for key, value in kwargs.items() if key != "tensor"}
                handle = self._fill if name in _FILLS else _put_off
                if (result := handle(name, func, tensor, args[1:], options)) is not None:
                    return result
        result = _run(func, args, kwargs)
        if name == "empty":
            self._note_new(result, kwargs)
        return result

    def _note_new(self, tensor: Tensor, kwargs: Any) -> None:
        """Note an empty tensor. Its mark shows if code that no mode sees asks for its address."""
        # `is_pinned` would open GPU 0 in `try_out`, if an import has initialised CUDA.
        if self._known and "out" not in kwargs and not kwargs.get("pin_memory"):
            with unobserved():
                if _is_large(tensor) and mark_memory(tensor):
                    _unread.add(tensor.untyped_storage())

    def _note_use_of_watched(self, args: Any, kwargs: Any) -> None:
        if self._watched and not self._has_used_watched:
            storages = map(_storage_of, _tensors_in((args, kwargs)))
            self._has_used_watched = any(storage in self._watched for storage in storages)

    def _fill(self, name: str, func: Any, tensor: Tensor, args: Any, kwargs: Any) -> Tensor | None:
        """Put off a fill, or else run and record it. Return None for an unusual one."""
        generator, device = kwargs.pop("generator", None), tensor.device
        if not _is_large(tensor) or not _are_constants(args, kwargs):
            return None
        machine: Any = torch.backends.cpu.get_cpu_capability()
        if tensor.is_cuda:  # the size of a GPU decides how many numbers it draws
            properties = torch.cuda.get_device_properties(device)
            machine = properties.name, properties.multi_processor_count
            generator = generator or torch.cuda.default_generators[device.index]
        generator = generator or torch.default_generator
        before, storage = generator.get_state(), tensor.untyped_storage()
        what = torch.__version__, machine, name, _View.of(tensor), args, kwargs
        key = hashlib.blake2b(before.numpy().tobytes() + repr(what).encode()).digest()

        def write(target: Tensor) -> None:
            func(target, *args, **kwargs, generator=torch.Generator(device).set_state(before))

        if key in self._known and (storage in _pending or _is_new(tensor)):
            _add_write(tensor, write)
            generator.set_state(torch.frombuffer(bytearray(self._known[key]), dtype=torch.uint8))
        else:
            _make_up(storage)
            func(tensor, *args, **kwargs, generator=generator)
        self._seen[key] = generator.get_state().numpy().tobytes()
        return tensor


def try_out() -> None:
    """Turn `FILLS` off unless a fill is put off, and then gives the bits of plain torch."""
    global MIN_BYTES
    if not FILLS.is_usable():
        return

    def draw() -> tuple[Tensor, Tensor]:
        generator = torch.Generator("cpu").manual_seed(0)  # the global ones belong to the script
        tensor = torch.empty(MIN_BYTES // 8, dtype=torch.float64, device="cpu")
        return tensor.uniform_(generator=generator), generator.get_state()

    record: Record = {}
    usual, MIN_BYTES = MIN_BYTES, 512  # a large fill would delay each replacement
    with FILLS.attempt():
        for puts_off in (False, True):
            fills = Fills(record, puts_off=puts_off)
            fills.begin()
            try:
                drawn = draw()
                was_put_off = bool(_pending)
            finally:
                fills.close(is_restored=True)
        # Torch may crash if it reads a tensor without memory, but `data_ptr` only raises.
        if not was_put_off or not drawn[0].data_ptr() or not all(map(torch.equal, drawn, draw())):
            raise RuntimeError("a test of the put-off initialisation has failed")
    MIN_BYTES = usual
    _pending.clear()
    _unread.clear()


def _run(func: Any, args: Any, kwargs: Any) -> Any:
    """Run a call that is not put off, after making up for the writes to the tensors it uses."""
    if _unread:
        for used in _tensors_in((args, kwargs)):
            storage = _storage_of(used)
            for unread in list(_unread) if storage is None else [storage]:  # it may wrap any tensor
                _make_up(unread)
    return func(*args, **kwargs)


def _is_new(tensor: Tensor) -> bool:
    """Return whether nothing has used or exported the memory of a tensor. This ends its mark."""
    return tensor.untyped_storage() in _unread and _covers(tensor) and all(take_marks([tensor]))


def _put_off(name: str, func: Any, tensor: Tensor, args: Any, kwargs: Any) -> Tensor | None:
    """Put off a method of a pending tensor and return its result, or return None."""
    needs_graph = torch.is_grad_enabled() and any(
        value.requires_grad for value in _tensors_in((tensor, args))
    )
    if tensor.untyped_storage() not in _pending or needs_graph:
        return None
    if name in _ELEMENTWISE and _are_constants(args, kwargs):
        return _add_write(tensor, lambda target: func(target, *args, **kwargs))
    if name == "new_zeros" and not kwargs:  # `fully_shard` copies a shard into such a tensor
        return _add_write(tensor.new_empty(*args), Tensor.zero_)
    if name == "copy_" and args:
        return _put_off_copy(tensor, args[0])
    if name in _CONVERSIONS and "memory_format" not in kwargs and tensor.is_contiguous():
        like = func(sample := tensor.new_empty(0), *args, **kwargs)
        if like is sample:
            return tensor
        if like.is_cuda or (like.is_cpu and tensor.is_cpu):
            return _add_write(like.new_empty(tensor.shape), _copy_of(tensor))
    return None


def _put_off_copy(tensor: Tensor, source: Any) -> Tensor | None:
    """Put off `tensor.copy_(source)` if the source is pending, too. Otherwise, return None."""
    if plain_storage(source) is None or source.shape != tensor.shape:
        return None
    if source.untyped_storage() in _pending:
        return _add_write(tensor, _copy_of(source))
    if _covers(tensor) and not source.is_meta:
        _pending[tensor.untyped_storage()] = ()  # the script loads pretrained weights
    return None


def _copy_of(source: Tensor) -> Callable[[Tensor], object]:
    """Return a write that copies the present values of a pending tensor, even if this tensor is
    changed or freed before."""
    storage, view = source.untyped_storage(), _View.of(source)
    writes, size, device = _pending[storage], storage.nbytes(), storage.device
    return lambda target: target.copy_(view.on(_new_memory(size, device, writes)))


def _add_write(tensor: Tensor, write: Callable[[Tensor], object]) -> Tensor:
    storage = tensor.untyped_storage()
    if storage not in _pending:
        torch_private.remove_memory(tensor, _UNSEEN_ACCESS)
        _unread.add(storage)
    _pending[storage] = (*_pending.get(storage, ()), (_View.of(tensor), write))
    return tensor


def _make_up(storage: UntypedStorage) -> None:
    """Give a storage its memory and its values if it is pending, because it is about to be used."""
    if storage in _pending:
        with unobserved():
            swap_memory(storage, _new_memory(storage.nbytes(), storage.device, _pending[storage]))
        del _pending[storage]
    elif storage in _unread:
        storage.data_ptr()  # this removes the mark, which a parallel kernel would refuse
    _unread.discard(storage)


def _new_memory(size: int, device: torch.device, writes: _Writes) -> UntypedStorage:
    storage = UntypedStorage(size, device=device)
    for view, write in writes:
        write(view.on(storage))
    if writes and device.type == "cuda":  # the script does not know that its streams must wait
        torch.cuda.current_stream(device).synchronize()
    return storage


def _storage_of(tensor: Tensor) -> UntypedStorage | None:
    return plain_storage(local_tensor(tensor))


def _is_large(tensor: Any) -> bool:
    is_plain = plain_storage(tensor) is not None and (tensor.is_cpu or tensor.is_cuda)
    return is_plain and tensor.nbytes >= MIN_BYTES


def _covers(tensor: Tensor) -> bool:
    return tensor.is_contiguous() and tensor.nbytes == tensor.untyped_storage().nbytes()


def _are_constants(args: Any, kwargs: Any) -> bool:
    return all(isinstance(value, int | float | str | None) for value in (*args, *kwargs.values()))


def _tensors_in(values: Any) -> Iterator[Tensor]:
    """Yield the tensors in nested containers. A long list of numbers takes little time."""
    values = values.values() if isinstance(values, dict) else values
    if any(issubclass(kind, Tensor | list | tuple | dict) for kind in set(map(type, values))):
        for value in values:
            if isinstance(value, Tensor):
                yield value
            elif isinstance(value, list | tuple | dict):
                yield from _tensors_in(value)


class _PendingMemory(MemoryManager):
    """Gives the pending tensors their memory when a restore needs it."""

    def allocate(self, tensor: Tensor) -> None:
        if (storage := plain_storage(tensor)) is not None:
            _make_up(storage)

    def pending_writes(self, tensor: Tensor) -> object:
        storage = _storage_of(tensor)
        return None if storage is None else _pending.get(storage)

    def hand_over(self, new: Tensor, old: Tensor) -> None:
        """Let a parameter whose fills were dropped take the memory of `old`, with all its views.

        Nothing can have the address of such a parameter. Memory that belongs to something else,
        such as a mapped checkpoint, is never taken.
        """
        mine, theirs = plain_storage(new), plain_storage(old)
        if mine is None or mine is theirs or mine not in _unread:
            return
        is_alike = (new.device, _View.of(new)) == (old.device, _View.of(old))
        if is_alike and theirs is not None and theirs.resizable() and _may_replace(old, mine):
            swap_memory(mine, theirs)
            swap_memory(theirs, mine[:])  # this slice is not resizable, so nobody takes it again
            _pending.pop(mine, None)
        _make_up(mine)


_MANAGER = _PendingMemory()


def _may_replace(old: Tensor, storage: UntypedStorage) -> bool:
    """Return whether the storage of a tensor has nothing else, and the size of another one."""
    return old.nbytes == storage.nbytes() and _covers(old)


def offer_record(store: Store, record: Record) -> None:
    """Put the record into the store of a generation, unless another rank does so."""
    if record and store.add("fills/offers", 1) == 1:
        first = dict(itertools.islice(record.items(), MAX_SHARED_FILLS))
        store.set("fills/record", msgspec.msgpack.encode(first))  # type: ignore[arg-type]


def fetch_record(store: Store) -> Record:
    """Return the record that another rank has offered, or an empty one. Does not wait for it."""
    with suppress(msgspec.DecodeError):
        if store.check(["fills/record"]):
            return msgspec.msgpack.decode(store.get("fills/record"), type=Record)
    return {}
