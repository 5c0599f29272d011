"""The entry point of `torchrun --rdzv-backend etcd3`.

torch loads it in each process that imports its rendezvous. So it imports the back end only when a
job asks for it.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch.distributed.elastic.rendezvous import RendezvousHandler, RendezvousParameters


def etcd3() -> Callable[[RendezvousParameters], RendezvousHandler]:
    """Return the function that torch registers for `--rdzv-backend etcd3`."""
    return _create_handler


def _create_handler(params: RendezvousParameters) -> RendezvousHandler:
    from resilient_run.core.rendezvous.etcd.torchrun_backend import create_handler

    return create_handler(params)
