"""The two computations of the node test: a matrix product, and a series of all-reduces.

Both use only small integers. So their results are exact with each precision and in each order of
the additions, and any difference is a fault.
"""

import time
from typing import NamedTuple

import torch
import torch.distributed as dist


class Workload(NamedTuple):
    """The size of the test on one kind of device.

    Attributes:
        num_rows: of the product. On a GPU, it must have a tile for each multiprocessor.
        num_messages, message_bytes: an all-reduce has one message for each process. So the same
            number of bytes crosses the link with any number of processes. Many short messages
            show lost packets, because TCP waits 0.2 s before it repeats the end of a message.
        patience_s: how long a working link may be silent.
    """

    num_rows: int
    num_messages: int
    message_bytes: int
    patience_s: float


ON_PROCESSORS = Workload(64, 256, 64 << 10, 5.0)
ON_DEVICES = Workload(2048, 4096, 1 << 20, 10.0)

_NUM_TERMS = 256  # bfloat16 holds each integer up to this one
_PERIOD = 251  # a prime, so that a misplaced block of a message has other values


def workload_of(device_type: str) -> Workload:
    return ON_PROCESSORS if device_type == "cpu" else ON_DEVICES


def check_product(device: torch.device) -> str:
    """Multiply two matrices on the device. Return what is wrong with the product, or "".

    The processor predicts the sum of each row and of each column from the factors, which costs far
    less than the product. This is the algorithm-based fault tolerance of Huang and Abraham (IEEE
    Transactions on Computers, 1984). All factors are -1, 0 or 1.
    """
    num_rows = workload_of(device.type).num_rows
    generator = torch.Generator()
    generator.seed()
    left, right = torch.randint(-1, 2, (2, num_rows, _NUM_TERMS), generator=generator).double()
    row_sums, column_sums = left @ right.sum(0), right @ left.sum(0)
    for dtype in (torch.float32, torch.bfloat16):  # a GPU has separate units for them
        product = torch.mm(left.to(device, dtype), right.to(device, dtype).T).cpu().double()
        num_wrong = int((product.sum(1) != row_sums).sum() + (product.sum(0) != column_sums).sum())
        if num_wrong:
            return (
                f"a matrix product in {str(dtype).removeprefix('torch.')} is wrong in {num_wrong} "
                f"of {2 * num_rows} checksums"
            )
    return ""


class AllReduces:
    """The all-reduces of one process in the default group, and their three buffers."""

    def __init__(self, device: torch.device) -> None:
        workload = workload_of(device.type)
        self._rank, self._size = dist.get_rank(), dist.get_world_size()
        self._num_repeats = max(1, workload.num_messages // self._size)
        length = self._size * workload.message_bytes // 4
        self._pattern = torch.arange(length, dtype=torch.float32, device=device).remainder_(_PERIOD)
        self._values, self._expected = (torch.empty_like(self._pattern) for _ in range(2))

    def run_one(self, number: int = 0, *, is_late: bool = False) -> bool:
        """Run one all-reduce. Return whether any process is late, which the first element counts.

        Raises:
            RuntimeError: the collective has failed, or its result is wrong.
        """
        size, values, expected = self._size, self._values, self._expected
        torch.add(self._pattern, number + self._rank, out=values)
        values[:1].fill_(is_late)
        dist.all_reduce(values)
        torch.add(self._pattern, number + (size - 1) / 2, out=expected).mul_(size)
        if not torch.equal(values[1:], expected[1:]):
            raise RuntimeError("an all-reduce has returned wrong values")
        return bool(values[0])

    def measure(self, limit_s: float) -> float:
        """Return the seconds that all all-reduces take. Raises the same error as `run_one`.

        After `limit_s`, the time of the rest is extrapolated. So a network that is slow everywhere
        still passes in time.
        """
        began_s = time.monotonic()
        for number in range(1, self._num_repeats + 1):
            if self.run_one(number, is_late=time.monotonic() - began_s > limit_s):
                break
        return (time.monotonic() - began_s) * self._num_repeats / number
