"""Decides which new values a checkpoint may leave out, if it cannot copy them.

What serves only this process is no state: a logger, a file, a thread, and an object that holds one.
A result of the forward pass belongs to its step. Code and iterators have checks of their own, which
know when a recovery makes them again. **Any other value that cannot be copied is refused.**
"""

import io
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable
from itertools import islice
from types import SimpleNamespace
from typing import Any

import numpy
from torch import Tensor
from torch.utils.data import DataLoader

from resilient.core.state.objects.values import is_generator, is_plain_object
from resilient.core.state.objects.walk import (
    ATOMS,
    CODE,
    CONTAINERS,
    MAX_OPENED,
    UNREADABLE,
    Classifier,
    Fate,
    Ruling,
    attributes_of,
    belongs_to,
    is_class_of_script,
    is_constant,
    walk,
)
from resilient.core.torch_private.tensors import is_dtensor
from resilient.errors import ConfigError

LOGGERS = (
    *("aim", "clearml", "comet_ml", "loguru", "mlflow", "neptune", "rich", "swanlab", "tqdm"),
    *("tensorboard", "tensorboardX", "trackio", "wandb", "torch.utils.tensorboard"),
)
_OF_PROCESS = (
    *("torch.amp.autocast_mode", "torch.autograd.profiler", "torch.cuda.graphs", "torch.profiler"),
    *("torch.cuda.streams", "torch.utils.hooks", "contextlib", "tempfile", *LOGGERS),
)
_WITH_HANDLES = (
    *("socket", "_socket", "ssl", "threading", "_thread", "queue", "_queue", "subprocess"),
    *("multiprocessing", "concurrent", "asyncio", "sqlite3", "mmap", "google"),
)
_OF_PYTHON = OrderedDict, defaultdict, Counter, SimpleNamespace, Tensor, numpy.ndarray


class Parts:
    """What a value that cannot be copied consists of.

    Attributes:
        all: each part that is not restored in another way, with its ruling.
        foreign: those that are neither plain data nor plain objects of the script.
    """

    def __init__(self, value: Any, classify: Callable[[Any], Ruling]) -> None:
        found = islice(walk("", value, classify, samples=True), MAX_OPENED)
        self.all = [(it, of) for _, it, of in found if of.fate not in (Fate.REFERENCE, Fate.ALIAS)]
        self.foreign = [part for part, _ in self.all if not is_own(part)]

    @property
    def serve_process(self) -> bool:
        is_marked = any(ruling.fate is Fate.PROCESS for _, ruling in self.all)
        return is_marked or any(serves_process(it) for it in self.foreign)

    @property
    def have_state(self) -> bool:
        """Whether there is an object of a library or a DTensor that may outlast its step."""
        tensors = [part for part, _ in self.all if issubclass(type(part), Tensor)]
        if self.serve_process or any(tensor.grad_fn is not None for tensor in tensors):
            return False
        kinds = {type(part) for part in self.foreign}
        has_data = not all(issubclass(kind, CODE) or hasattr(kind, "__next__") for kind in kinds)
        return has_data or any(map(is_dtensor, tensors))


def refusal(name: str, cause: str) -> ConfigError:
    """Return the error for a value whose loss the script must accept by this name."""
    return ConfigError(
        f'"{name}" cannot be restored, because {cause}. If the training does not need it, call '
        f'job.mark_handled("{name}")'
    )


def is_own(value: Any) -> bool:
    """Return whether a value is plain data, or an object of the script that has only attributes."""
    kind = type(value)
    if kind in (*ATOMS, *CONTAINERS, *_OF_PYTHON) or is_dtensor(value) or is_generator(value):
        return True
    return not is_constant(value) and is_plain_object(value) and is_class_of_script(kind)


def serves_process(value: Any) -> bool:
    """Return whether an object is a logger or a handle, or holds a handle."""
    if belongs_to(type(value), _OF_PROCESS) or issubclass(type(value), DataLoader):
        return True
    if Classifier().classify(value).fate is Fate.PROCESS:
        return True
    return any(map(is_handle, (value, *attributes_of(value).values())))


def is_handle(value: Any) -> bool:
    """Return whether an object is a file, a lock or the like, or its content cannot be read."""
    kind = type(value)
    if issubclass(kind, io.IOBase) or belongs_to(kind, _WITH_HANDLES):
        return True
    return type(value) not in ATOMS and Classifier().classify(value) == UNREADABLE
