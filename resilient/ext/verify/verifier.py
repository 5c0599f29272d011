"""Finds silent data corruption by comparing the state of the ranks (`--verify-every`).

All ranks apply the same averaged gradients, so their parameters and optimizer state have the same
bits. If one rank differs, its memory or its arithmetic is faulty. This rank has already sent wrong
gradients to the others, so no rank may keep its state. The coordinator replaces all processes, and
the job returns to a checkpoint. Checkpoints are only made at steps where the ranks have agreed.
ext/verify/corruption.py decides which rank is wrong. ext/verify/repetition.py finds wrong
gradients.
"""

import torch.distributed as dist
from msgspec.structs import replace

from resilient.core.protocol.model import ResumePoint
from resilient.core.state.encoding import decode, encode
from resilient.core.state.fingerprint import checksums_of, digest_of
from resilient.core.state.gather import distinct_words, gather_distinct, gather_words
from resilient.core.state.snapshot import Tensors
from resilient.core.stderr import say
from resilient.errors import ConfigError
from resilient.ext.verify.corruption import find_mismatch, is_caused_by_script
from resilient.ext.verify.messages import Mismatch, VerifyPoint, VerifyPrecautions


class Verifier:
    """The comparisons of one generation. All ranks call its methods at the same steps.

    Attributes:
        every: number of steps between two comparisons.
        compared_step: the step of the last comparison. None: there was none.
    """

    def __init__(self, every: int, resume_point: ResumePoint) -> None:
        self.every = every
        self._num_sources = len(resume_point.source_ranks)
        first = VerifyPrecautions.of(resume_point.precautions).first_result
        self._is_repetition = first is not None and first.step == resume_point.step
        self._earlier = VerifyPoint.of(resume_point).mismatch
        self._first_step = resume_point.step
        self.compared_step: int | None = None
        self._verified: tuple[int, int] | None = None  # the step and checksum of a checkpoint

    def is_due(self, step: int) -> bool:
        """Return whether the ranks must compare this step."""
        earlier = self._earlier
        is_repeated = earlier is not None and not earlier.wrong_ranks and step <= earlier.step
        return self.compared_step is None or step % self.every == 0 or is_repeated

    def compare(self, step: int, tensors: Tensors) -> Mismatch | None:
        """Compare the tensors with those of the other ranks. Return None if no rank is wrong."""
        is_first, is_again = self.compared_step is None, self.compared_step == step
        self.compared_step = step
        if not dist.is_initialized() or dist.get_world_size() == 1:
            return None
        if is_first and self._num_sources == 1 and self._earlier is None and dist.get_rank() == 0:
            say(
                f"all ranks got the state of step {step} from one rank, so --verify-every cannot "
                "check the steps since its last comparison"
            )
        sums = encode(sorted(checksums_of(tensors).items()))
        own, earlier = digest_of(sums), self._earlier
        checksums = _checksums_of_ranks(own)
        was_sent = is_first and not (self._is_repetition and self._num_sources == len(checksums))
        if mismatch := find_mismatch(step, checksums, earlier, is_first=was_sent):
            verified_step, checksum = self._verified or (max(step - 1, 0), None)
            return replace(
                mismatch,
                tensor=mismatch.tensor or _first_difference(sums),
                verified_step=verified_step - verified_step % self.every,
                verified_checksum=checksum,
            )
        if earlier is not None and not is_again and dist.get_rank() == 0:
            self._report_result(earlier, step, own)
        if step % self.every == 0:
            self._verified = step, own
        return None

    def warn_if_unverified(self, last_step: int) -> None:
        """Tell the user if the training has ended between two comparisons."""
        step = self._first_step if self.compared_step is None else self.compared_step
        if last_step > step:
            say(
                f"the final state is not verified: the ranks last compared step {step}, and the "
                f"training ended at step {last_step}. Choose a value for --verify-every that "
                "divides the number of steps"
            )

    def script_error(self, mismatch: Mismatch) -> ConfigError | None:
        """Return an error if the script has caused the mismatch, and not a device."""
        if not is_caused_by_script(mismatch, self._earlier):
            return None
        return ConfigError(
            f"{mismatch} at step {mismatch.step} on two different devices, so the cause is in the "
            "script. Change this tensor in the same way on all ranks, or remove --verify-every"
        )

    def _report_result(self, earlier: Mismatch, step: int, checksum: int) -> None:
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
                f"the ranks have repeated step {step}, and match now. It is not known which rank "
                "was wrong: test the devices with `dcgmi diag -r 3`"
            )


def _checksums_of_ranks(own: int) -> tuple[int, ...]:
    """Return the checksum of each rank. They are gathered only if they differ. Collective."""
    if len(distinct_words([own], None)) == 1:
        return (own,) * dist.get_world_size()
    return tuple(checksum for (checksum,) in gather_words([own], None))


def _first_difference(sums: bytes) -> str:
    """Return the name of a tensor that differs between the ranks. This is a collective."""
    (by_rank,) = gather_distinct([sums], None)
    variants = [set(map(tuple, decode(data))) for data in sorted(set(by_rank))]
    name, _ = min(variants[0] ^ variants[1])
    return str(name)
