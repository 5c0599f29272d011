"""Multiplies matrices on one device, and checks every product. `resilient doctor` starts it.

    python -m resilient.health.probes.stress_probe                   prints the devices
    python -m resilient.health.probes.stress_probe DEVICE SECONDS    prints a `StressResult`

The row sums of A·B are A times the row sums of B, and the same holds for the columns. So a product
can be checked with far less work than it takes to compute it (Huang and Abraham, "Algorithm-Based
Fault Tolerance for Matrix Operations", 1984).

All elements are integers. They are so small that the data type can represent every partial
sum, in any order of the additions. So a healthy device never rounds, and the check is exact.
"""

from __future__ import annotations

import os
import statistics
import sys
import time

import msgspec
import torch
from torch import Tensor

from resilient.health.checks import StressResult

_CUDA_OUT_OF_MEMORY = 2  # cudaErrorMemoryAllocation
CPU_SIZE, GPU_SIZE = 1024, 8192
NUM_REPEATS = 8  # of each product: on a GPU, drawing the factors is slower than multiplying


def draw_factors(size: int, dtype: torch.dtype, device: torch.device) -> tuple[Tensor, Tensor]:
    """Return two random square matrices whose product has no rounding errors."""
    # This bound is also exact in TF32, which a GPU may use instead of float32.
    bound = 15 if dtype is torch.float32 else 1
    a, b = torch.randint(-bound, bound + 1, (2, size, size), dtype=dtype, device=device)
    largest_exact = int(2 / torch.finfo(dtype).eps)  # 256 for bfloat16
    num_terms = largest_exact // bound**2
    a[:, torch.randperm(size, device=device)[num_terms:]] = 0
    return a, b


def stress(device: torch.device, seconds: float) -> StressResult:
    """Multiply matrices for this time, and at least once with each data type."""
    is_gpu = device.type == "cuda"
    size = GPU_SIZE if is_gpu else CPU_SIZE
    dtypes = [torch.float32]
    if is_gpu:  # these types use the tensor cores
        dtypes.append(torch.float16)
        if torch.cuda.get_device_capability(device) >= (8, 0):
            dtypes.append(torch.bfloat16)
    synchronize = torch.cuda.synchronize if is_gpu else torch.cpu.synchronize
    times_s: dict[torch.dtype, list[float]] = {dtype: [] for dtype in dtypes}
    num_products = num_wrong = 0
    end_s = time.monotonic() + seconds
    while not num_products or time.monotonic() < end_s:
        for dtype in dtypes:
            a, b = draw_factors(size, dtype, device)
            rows, columns = a.double() @ _sums(b, 1), _sums(a, 0) @ b.double()
            for _ in range(NUM_REPEATS):
                synchronize(device)
                began_s = time.perf_counter()
                product = torch.mm(a, b)
                synchronize(device)
                times_s[dtype].append(time.perf_counter() - began_s)
                num_products += 1
                num_wrong += not (
                    torch.equal(_sums(product, 1), rows)
                    and torch.equal(_sums(product, 0), columns)
                    and torch.equal(product, product.round())  # a sum would absorb a tiny error
                )
    flops = {
        str(dtype).removeprefix("torch."): 2 * size**3 / statistics.median(times_s[dtype])
        for dtype in dtypes
    }
    model = torch.cuda.get_device_name(device) if is_gpu else "cpu"
    return StressResult(model, num_products, num_wrong, flops)


def _sums(matrix: Tensor, dim: int) -> Tensor:
    return matrix.sum(dim, dtype=torch.float64)


def main(arguments: list[str]) -> object:
    """Return what the process prints as JSON. None: the device has too little free memory."""
    if not arguments:
        return [f"cuda:{index}" for index in range(torch.cuda.device_count())] or ["cpu"]
    if arguments[0] == "cpu":
        torch.set_num_threads(len(os.sched_getaffinity(0)))
    try:
        return stress(torch.device(arguments[0]), float(arguments[1]))
    except RuntimeError as error:
        # If there is no memory even for a CUDA context, the error does not come from the allocator.
        code = getattr(error, "error_code", None)
        if isinstance(error, torch.OutOfMemoryError) or code == _CUDA_OUT_OF_MEMORY:
            return None
        raise


if __name__ == "__main__":
    try:
        print(msgspec.json.encode(main(sys.argv[1:])).decode())
    except RuntimeError as error:
        sys.exit(str(error).partition("\n")[0])  # the other lines of a CUDA error are general hints
