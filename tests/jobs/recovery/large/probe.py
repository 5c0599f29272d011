"""Lets a script note its results, in the same way with and without the job."""

import hashlib
import json
import os
from collections.abc import Iterable
from pathlib import Path

import torch
import torch.distributed as dist


def note(out: Path, key: object, value: object) -> None:
    """Append a value of this rank, and the most memory that it has had on its GPU."""
    peak = torch.cuda.max_memory_allocated() if torch.cuda.is_available() else 0
    with (out / f"notes-{os.getpid()}.jsonl").open("a") as file:
        file.write(json.dumps([f"{dist.get_rank()}:{key}", value, peak]) + "\n")


def note_tensors(out: Path, tensors: Iterable[torch.Tensor]) -> None:
    digest = hashlib.sha256()
    for tensor in tensors:
        local = tensor.to_local() if hasattr(tensor, "to_local") else tensor
        digest.update(local.detach().cpu().flatten().view(torch.uint8).numpy())
    note(out, "tensors", digest.hexdigest())


def join() -> None:
    """Create the process group. DeepSpeed would pass `device_id`, which the emulator lacks."""
    if torch.cuda.is_available():
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl" if torch.cuda.is_available() else "gloo")
