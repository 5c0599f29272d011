"""Finds a wrong gradient by computing a step again (`--verify-every`).

Only a recovery can repeat a step of an arbitrary loop bit for bit. So the ranks leave the train
function just before the optimizer, when their state is still unchanged. A check has these runs:

    run              a rank computes            and compares
    first            its own inputs             nothing, but lends its inputs (loans.py)
    FIRST_PARTNER    those of another replica   its gradients with those of their owner
    SECOND_PARTNER   those of a third replica   the same, but only after a difference
    LAST             its own inputs             the averaged gradients with those of the first run

The partners find a device that always makes the same mistake, and two of three devices outvote the
third one. They compare the gradients from before the average, because their average adds the same
numbers in another order. The last run also covers the average, and needs no other replica. The
leader keeps its checksum, because a process may be replaced between two runs.

A script can have gradients that depend on the rank in other ways. Then most replicas disagree, and
no device is blamed. If it has them only on a few ranks, the leader finds this out when it moves
these ranks (decisions/job/anomalies.py). In both cases, the job goes on without partners.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import msgspec
import torch
from msgspec.structs import replace
from torch import Tensor

from resilient.checks.corruption import are_few, outvoted
from resilient.checks.loans import Delivery, Recording, Replay
from resilient.devices.generation import GenerationContext
from resilient.protocol.anomalies import FirstResult, NextRun, WrongStep
from resilient.protocol.ranks import describe, from_ranks, from_spans, spans
from resilient.state.encoding import decode, encode
from resilient.state.fingerprint import checksum, checksums_of, digest_of
from resilient.state.gather import add_words, gather, gather_merged, maxima, pass_on, reduce_words
from resilient.state.snapshot import Tensors
from resilient.stderr import say

NO_LOADER = "the batches do not come from a protected job.loader()"
_RANK_BOUND = (
    "the gradients of a rank depend on more than its protected batches and the global generators, "
    "as with SyncBatchNorm, experts or a generator of the script"
)


class _Run(NamedTuple):
    """The checksums of one rank in one run of a step, by the names of the parameters.

    Attributes:
        local: of each gradient that it has computed, in the order of the backward passes.
        final: of the gradients that the optimizer would get.
    """

    rank: int
    local: dict[str, list[int]]
    final: dict[str, int]


class _Comparison(NamedTuple):
    """The message of one rank after a run with another result than the first one.

    Attributes:
        local, final: the first parameter whose gradient differs from the first run, or "".
    """

    local: str
    final: str


class _Loan(msgspec.Struct, frozen=True, array_like=True):
    """The inputs of one rank on their way from partner to partner.

    Attributes:
        runs: the results for them so far. That of their owner comes first.
        hardware: see `_hardware_of`.
    """

    deliveries: list[Delivery]
    runs: list[_Run]
    hardware: str


class Repetitions:
    """The repeated steps of one process, in all generations.

    Attributes:
        inputs: sees what the protected loaders give the loop in the step in progress.
    """

    def __init__(self) -> None:
        self.inputs: Recording | Replay | None = None
        self._local: dict[str, list[int]] = {}
        self._first_runs: dict[tuple[int, int], _Run] = {}  # the newest, by step and checksum
        self._loans: dict[tuple[FirstResult, int], _Loan] = {}  # the newest, by run and rank
        self._loan: _Loan | None = None  # that of the step in progress
        self._has_agreed = self._is_rank_bound = False  # what the partners have found so far
        self._named: set[str] = set()

    def begin_step(self, context: GenerationContext, step: int, *, is_repeated: bool) -> None:
        """Prepare for the next step. A loan serves only once, so that a fault that the inputs of
        another rank cause cannot come again."""
        self._local, self.inputs, self._loan = {}, None, None
        if not is_repeated:
            return
        if (first := _first_result_of(context, step)) is None:
            self.inputs = None if self._obstacle(context) else Recording()
        elif (loan := self._loans.pop((first, context.rank), None)) is not None:
            self.inputs, self._loan = Replay(loan.deliveries), loan

    def see_gradient(self, name: str, gradient: Tensor) -> None:
        """Note a gradient of this rank before it is averaged. This waits for the device."""
        self._local.setdefault(name, []).append(checksum(gradient))

    def compare(
        self, step: int, gradients: Tensors, context: GenerationContext, device: torch.device
    ) -> FirstResult | WrongStep | None:
        """Return why the ranks must leave the generation, or None if they may go on. Collective."""
        first = _first_result_of(context, step)
        if first is not None and first.then is not NextRun.LAST:
            return self._compare_with_owner(first, context)
        # A scaler or the script may skip the optimizer. The step must still test the device.
        own = {name: digest_of(encode(its)) for name, its in self._local.items()}
        run = _Run(context.rank, self._local, checksums_of(gradients) or own)
        of_all = _checksum_of_all(run, context)
        if first is None:
            self._first_runs = {(step, of_all): run}
            return self._lend(FirstResult(step, context.sizes, of_all), run, context, device)
        if of_all == first.checksum:
            return self._conclude(first, context)
        reports = _exchange(run, self._first_runs.get((step, first.checksum), run), context)
        wrong = {rank: its.local for rank, its in enumerate(reports) if its.local}
        wrong = wrong or {rank: its.final for rank, its in enumerate(reports) if its.final}
        tensor = f"the gradient of {wrong[min(wrong)]}" if wrong else "a gradient"
        return WrongStep(step, spans(from_ranks(wrong)), tensor, is_finite=True)

    def after_error(self, error: BaseException, context: GenerationContext) -> FirstResult | None:
        """Return how the check goes on, if the inputs of another rank may have caused this error of
        the script. Otherwise the error comes again in the last run."""
        first = context.resume_point.precautions.first_result
        if first is None or not isinstance(self.inputs, Replay):
            return None
        problem = f"the script has raised {type(error).__name__} with the batch of another rank"
        return replace(first, then=NextRun.LAST, problem=problem)

    def name_limit(self, problem: str, context: GenerationContext) -> None:
        """Say once on rank 0 why a check has no partners. `problem` may be empty."""
        problem = self._obstacle(context) or problem
        if problem and problem not in self._named and not context.rank:
            self._named.add(problem)
            say(
                "--verify-every repeats the step only on the same device, and so misses a device "
                f"that always makes the same mistake. The reason is that {problem}"
            )

    def _obstacle(self, context: GenerationContext) -> str:
        """Return why all ranks know in advance that there are no partners, or ""."""
        if not context.has_peers or context.replica[1] == 1:
            return "the job has only one replica, so no other device has the same parameters"
        return _RANK_BOUND * context.resume_point.precautions.is_rank_bound

    # ------------------------------------------------------------ the runs of the partners

    def _lend(
        self, result: FirstResult, run: _Run, context: GenerationContext, device: torch.device
    ) -> FirstResult:
        """Send the inputs of the first run to the partner, if all ranks can do so. Collective."""
        if not isinstance(recording := self.inputs, Recording):
            return result
        is_bound, has_gradients = reduce_words([self._is_rank_bound, bool(run.local)], maxima, None)
        if is_bound or not has_gradients:
            unseen = "the step has given no parameter of a protected module a gradient"
            return replace(result, problem=_RANK_BOUND if is_bound else unseen)
        hardware = _hardware_of(device)
        loan = _pass_to_partner(_Loan(recording.deliveries, [run], hardware), context)
        problem = recording.problem or recording.problem_with(loan.deliveries)
        if loan.hardware != hardware:
            problem = "the devices are not of one type: " + ", ".join(
                sorted([hardware, loan.hardware])
            )
        if not recording.deliveries:
            problem = NO_LOADER
        return self._keep(loan, replace(result, then=NextRun.FIRST_PARTNER), context, problem)

    def _keep(
        self, loan: _Loan, result: FirstResult, context: GenerationContext, problem: str = ""
    ) -> FirstResult:
        """Keep a loan for the next run, unless any rank has a problem with its own. Collective.

        The first rank that returns ends the generation. All have their loans by then.
        """
        self._loans = {(result, context.rank): loan}
        if problem := _any_of(problem):
            self._loans = {}
            return replace(result, then=NextRun.LAST, problem=problem)
        return result

    def _compare_with_owner(
        self, first: FirstResult, context: GenerationContext
    ) -> FirstResult | WrongStep:
        """Compare the gradients for the inputs of other ranks with those before. Collective."""
        loan, last, problem = self._loan, replace(first, then=NextRun.LAST), ""
        if loan is None:
            problem = f"a fault has interrupted the check of step {first.step}"
        elif isinstance(self.inputs, Replay) and not self.inputs.is_exact:
            problem = "the loop has asked for other batches when it repeated the step"
        if (problem := _any_of(problem)) or loan is None:
            return replace(last, problem=problem)
        runs = [*loan.runs, _Run(context.rank, self._local, {})]
        dissent = outvoted({its.rank: its.local for its in runs})
        if not reduce_words([bool(dissent)], maxima, None)[0]:
            self._has_agreed = True
            return last
        if first.then is NextRun.FIRST_PARTNER and context.replica[1] > 2:
            loan = _pass_to_partner(replace(loan, runs=runs), context)
            return self._keep(loan, replace(first, then=NextRun.SECOND_PARTNER), context)
        name = max(_first_difference(runs[0].local, its.local) for its in runs)
        votes = [
            decode(its, tuple[list[int], str]) for its in gather(encode([dissent, name]), None)
        ]
        ranks = {rank for named, _ in votes for rank in named}
        if not are_few({context.replica_of(rank) for rank in ranks}, context.replica[1]):
            return replace(last, disputed=spans(from_ranks(ranks)))
        name = next((name for named, name in votes if min(ranks) in named), "")
        tensor = f"the gradient of {name}" if name else "a gradient"
        return WrongStep(
            first.step, spans(from_ranks(ranks)), tensor, is_finite=True, is_outvoted=True
        )

    def _conclude(self, first: FirstResult, context: GenerationContext) -> WrongStep | None:
        """End a check in which each device has agreed with itself. Collective.

        Two replicas have no majority. But if they have agreed in an earlier check, the script is
        not the reason why they differ now.
        """
        problem = first.problem
        if first.disputed:
            ranks = describe(from_spans(first.disputed))
            (has_agreed,) = reduce_words([self._has_agreed], maxima, None)
            if has_agreed and context.replica[1] == 2:
                return WrongStep(
                    first.step, first.disputed, "a gradient", is_finite=True, is_outvoted=True
                )
            self._is_rank_bound = True
            problem = (
                f"{ranks} got different gradients for the same batch in step {first.step}, and no "
                f"majority shows a wrong device. Either {_RANK_BOUND}, or a device computes "
                "wrongly: test them with `dcgmi diag -r 3`"
            )
        self.name_limit(problem, context)
        if first.disputed:
            self._named.add(_RANK_BOUND)
        return None


def _first_result_of(context: GenerationContext, step: int) -> FirstResult | None:
    """Return the result that this step has had on this mesh, or None in its first run."""
    first = context.resume_point.precautions.first_result
    return first if first and (first.step, first.mesh) == (step, context.sizes) else None


def _hardware_of(device: torch.device) -> str:
    """Return in words all that may rightly change the bits between two devices."""
    if device.type == "cpu":
        return f"{torch.backends.cpu.get_cpu_capability()} with {torch.get_num_threads()} threads"
    return str(torch.get_device_module(device).get_device_name(device))


def _pass_to_partner(loan: _Loan, context: GenerationContext) -> _Loan:
    """Send a loan round the ring of the replicas, and return the one that arrives. Collective.

    It moves by a third of the ring. So with three or more nodes, the owner and its two partners are
    on different ones, and a node whose devices are all wrong is outvoted, too.
    """
    distance = max(context.replica[1] // 3, 1)
    target, source = context.counterpart(distance), context.counterpart(-distance)
    return decode(pass_on(encode(loan), source, target), _Loan)


def _any_of(problem: str) -> str:
    """Return the problem of one rank on all ranks, or "" if no rank has one. Collective."""
    return max(gather_merged(f" {problem}".encode(), None, max)).decode().strip()


def _checksum_of_all(run: _Run, context: GenerationContext) -> int:
    """Return a checksum of the final gradients of all ranks, from one reduction. Collective."""
    own = digest_of(encode([run.rank, run.final]))  # with the rank, so that the order counts
    halves = divmod(own, 1 << 32)  # so that no sum overflows
    return digest_of(encode([*(add_words(halves, None) if context.has_peers else halves)]))


def _exchange(run: _Run, first: _Run, context: GenerationContext) -> list[_Comparison]:
    """Return the comparison of each rank. Collective."""
    first = first if first.rank == run.rank else run
    names = _first_difference(run.local, first.local), _first_difference(run.final, first.final)
    own = _Comparison(*names)
    if not context.has_peers:
        return [own]
    return [decode(data, _Comparison) for data in gather(encode(own), None)]


def _first_difference(one: Mapping[str, object], other: Mapping[str, object]) -> str:
    return next((name for name, its in one.items() if other.get(name, its) != its), "")
