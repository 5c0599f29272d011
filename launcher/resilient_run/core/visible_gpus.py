"""Whether CUDA_VISIBLE_DEVICES leaves a GPU to the job."""

import os


def may_see_gpus() -> bool:
    """Return False if the variable hides all GPUs. CUDA stops at its first invalid entry."""
    first = os.environ.get("CUDA_VISIBLE_DEVICES", "0").partition(",")[0].strip()
    return first.isdigit() or first.startswith(("GPU-", "MIG-"))
