"""Finds silent data corruption by comparing the state of the ranks (`--verify-every`).

All ranks apply the same averaged gradients, so their parameters and optimizer state have the same
bits. If one rank differs, its memory or its arithmetic is faulty. This rank has already sent wrong
gradients to the others, so no rank may keep its state. The coordinator replaces all processes, and
the job returns to a checkpoint. Checkpoints are only made at steps where the ranks have agreed.

The majority of the ranks decides which rank is wrong. Without a majority, the new processes repeat
the steps and compare after each of them. A fault that occurs again is then found in the step that
it has damaged. The ranks compute this step once more, and the result shows which rank was wrong.
"""

from __future__ import annotations

import hashlib
from collections import Counter

import torch
import torch.distributed as dist
from torch import Tensor

from resilient.core.model import Mismatch, ResumePoint
from resilient.state.encoding import decode, encode
from resilient.state.gather import gather_distinct, gather_words
from resilient.state.snapshot import Tensors, local_of
from resilient.stderr import say

MAX_SUSPECTS = 64
"""If more ranks than this differ, the cause is the script or the type of the devices."""


class Verifier:
    """The comparisons of one generation. All ranks call its methods at the same steps.

    Attributes:
        every: number of steps between two comparisons.
        last_due_step: the last step that the caller has compared because `is_due` said so.
    """

    def __init__(self, every: int, resume_point: ResumePoint) -> None:
        self.every = every
        self.last_due_step: int | None = None
        self._has_one_source = len(resume_point.source_ranks) == 1
        self._earlier = resume_point.mismatch
        self._first_step = resume_point.step
        self._compared_step: int | None = None
        self._verified: tuple[int, int] | None = None  # the step and checksum of a checkpoint

    def is_due(self, step: int, *, ends_epoch: bool) -> bool:
        """Return whether the ranks must compare this step.

        They also compare the last step of an epoch, because scripts save the model after it.
        """
        if step == self.last_due_step:
            return False
        earlier = self._earlier
        is_repeated = earlier is not None and not earlier.wrong_ranks and step <= earlier.step
        return self.last_due_step is None or step % self.every == 0 or ends_epoch or is_repeated

    def compare(self, step: int, tensors: Tensors) -> Mismatch | None:
        """Compare the tensors with those of the other ranks. Return None if no rank is wrong."""
        is_first, self._compared_step = self._compared_step is None, step
        if not dist.is_initialized() or dist.get_world_size() == 1:
            if is_first:
                say("--verify-every cannot find anything while the job has only one rank")
            return None
        if is_first and self._has_one_source and self._earlier is None and dist.get_rank() == 0:
            say(
                f"all ranks got the state of step {step} from one rank, so --verify-every cannot "
                "check the steps since its last comparison"
            )
        sums = encode(sorted(checksums_of(tensors).items()))
        digest = hashlib.blake2b(sums, digest_size=8).digest()
        own = int.from_bytes(digest, "little", signed=True)
        checksums = tuple(checksum for (checksum,) in gather_words([own], None))
        usual, num_usual = Counter(checksums).most_common(1)[0]
        if num_usual < len(checksums):
            # In a recovery, the wrong rank may have sent its state to other ranks. So a majority
            # proves nothing at the first comparison of a generation.
            has_majority = 2 * num_usual > len(checksums) and not is_first
            wrong_ranks = _ranks_without(usual, checksums) if has_majority else ()
            is_useful = not (wrong_ranks or is_first) and len(checksums) <= MAX_SUSPECTS
            tensor = _first_difference(sums)
            return self._mismatch(step, tensor, wrong_ranks, checksums if is_useful else ())
        earlier = self._earlier
        if earlier is not None and earlier.step == step and own in earlier.checksums:
            return self._mismatch(step, earlier.tensor, _ranks_without(own, earlier.checksums))
        if earlier is not None and dist.get_rank() == 0:
            self._tell_result(earlier, step, own)
        if step % self.every == 0:
            self._verified = step, own
        return None

    def warn_if_unverified(self, last_step: int) -> None:
        """Tell the user if the training has ended between two comparisons."""
        step = self._first_step if self._compared_step is None else self._compared_step
        if last_step > step:
            say(
                f"the final state is not verified: the ranks last compared step {step}, and the "
                f"training ended at step {last_step}"
            )

    def _mismatch(
        self, step: int, tensor: str, wrong_ranks: tuple[int, ...], checksums: tuple[int, ...] = ()
    ) -> Mismatch:
        verified_step, checksum = self._verified or (max(step - 1, 0), None)
        verified_step -= verified_step % self.every
        return Mismatch(step, tensor, wrong_ranks, checksums, verified_step, checksum)

    def _tell_result(self, earlier: Mismatch, step: int, checksum: int) -> None:
        """Tell the user what the repeated steps show about the earlier mismatch."""
        is_checkpoint = step == earlier.verified_step == self._first_step != 0
        if is_checkpoint and earlier.verified_checksum not in (None, checksum):
            say(
                f"the checkpoint of step {step} differs from the state that the ranks had "
                "compared. Unless the script changes the parameters after this step, the "
                "checkpoint is corrupted, too. Then start the job again from an older checkpoint"
            )
        if step == earlier.step and not earlier.wrong_ranks:
            say(
                f"the ranks have repeated step {step}, and agree now. It is not known which rank "
                "was wrong: test the devices with `resilient doctor --stress 60`"
            )


def checksums_of(tensors: Tensors) -> dict[str, int]:
    """Return the sum of the 64-bit words of each tensor. The device of the tensor computes it."""
    by_device: dict[torch.device, dict[str, Tensor]] = {}
    for name, tensor in tensors.items():
        data = local_of(tensor).to_dense().contiguous().view(-1)
        # The only element of a tensor can have any stride, which `view` does not accept.
        data = data.as_strided(data.shape, (1,)).view(torch.uint8)
        if data.numel() % 8 or data.storage_offset() % 8:
            data = torch.cat([data, data.new_zeros(-data.numel() % 8)])
        by_device.setdefault(data.device, {})[name] = data.view(torch.int64).sum()
    found: dict[str, int] = {}
    for sums in by_device.values():  # wait for each device only once
        found.update(zip(sums, torch.stack(list(sums.values())).tolist(), strict=True))
    return found


def _ranks_without(right: int, checksums: tuple[int, ...]) -> tuple[int, ...]:
    """Return the ranks that have another checksum than the right one, unless there are too many."""
    ranks = tuple(rank for rank, checksum in enumerate(checksums) if checksum != right)
    return ranks if len(ranks) <= MAX_SUSPECTS else ()


def _first_difference(sums: bytes) -> str:
    """Return the name of a tensor that differs between the ranks. This is a collective."""
    (by_rank,) = gather_distinct([sums], None)
    variants = [set(map(tuple, decode(data))) for data in sorted(set(by_rank))]
    name, _ = min(variants[0] ^ variants[1])
    return str(name)
