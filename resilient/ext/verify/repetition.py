"""Finds a wrong gradient by computing a step again (`--verify-every`).

Only a recovery can repeat a step of an arbitrary loop bit for bit. So the ranks leave the train
function just before the optimizer, when their state is still unchanged. A check has these runs:

    run              a rank computes            and compares
    first            its own inputs             nothing, but lends its inputs (loans.py)
    FIRST_PARTNER    those of another replica   its gradients with those of their owner
    SECOND_PARTNER   those of a third replica   the same, but only after a difference
    LAST             its own inputs             the averaged gradients with those of the first run

The partners find a device that always makes the same mistake, and the majority outvotes it
(corruption.py). They compare the gradients from before the average, because their average adds the
same numbers in another order. The last run also covers the average, and needs no other replica. A
process may be replaced between two runs. So the leader keeps the checksum, and a loan is a file.

A script can have gradients that depend on the rank in other ways. Then most replicas disagree, and
no device is blamed. If it has them only on a few ranks, the leader finds this out when it moves
these ranks (ext/nan/policy.py). In both cases, the job goes on without partners.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import torch
from msgspec.structs import replace
from torch import Tensor

from resilient.core.devices.generation import GenerationContext
from resilient.core.protocol.ranks import describe, from_ranks, spans
from resilient.core.state.encoding import decode, encode
from resilient.core.state.fingerprint import checksum, checksums_of, digest_of
from resilient.core.state.gather import (
    add_words,
    gather,
    gather_merged,
    maxima,
    pass_on,
    reduce_words,
)
from resilient.core.state.snapshot import Tensors
from resilient.core.stderr import say
from resilient.errors import CheckpointCorrupt
from resilient.ext.nan.messages import WrongStep
from resilient.ext.verify.corruption import judge_partners
from resilient.ext.verify.loans import BorrowedInputs, OwnInputs, StepInput, read_generators
from resilient.ext.verify.messages import FirstResult, NextRun, Partners, VerifyPrecautions

NO_LOADER = "the batches do not come from a protected job.loader()"
_RANK_BOUND = (
    "the gradients of a rank depend on more than its protected batches and generators, as with "
    "SyncBatchNorm or experts"
)
_OTHER_DRAWS = (
    "some ranks have drawn further random numbers in a verified step, as an evaluation on rank 0 "
    "can do"
)


class _Run(NamedTuple):
    """The checksums of one rank in one run of a step, by the names of the parameters.

    Attributes:
        local: of each gradient that it has computed, in the order of the backward passes.
        final: of the gradients that the optimizer would get.
        drawn: of the states of the generators at the end of the run.
    """

    rank: int
    local: dict[str, list[int]]
    final: dict[str, int]
    drawn: int = 0


class _Comparison(NamedTuple):
    """The message of one rank after a run with another result than the first one.

    Attributes:
        local, final: the first parameter whose gradient differs from the first run, or "".
    """

    local: str
    final: str


class CheckSite(NamedTuple):
    """The surroundings of the checks in one call of the train function.

    Attributes:
        directory: a temporary one that the workers of this node share.
        generators: returns the random number generators in the protected objects, by path.
    """

    context: GenerationContext
    device: torch.device
    directory: str
    generators: Callable[[], Mapping[str, Any]] = dict

    @property
    def loan_path(self) -> Path:
        return Path(self.directory, f"loan-{self.context.rank}")

    def checksum_of_generators(self) -> int:
        return digest_of(read_generators(self.generators()))


class _Loan(msgspec.Struct, frozen=True, array_like=True):
    """The inputs of one rank on their way from partner to partner.

    Attributes:
        runs: the results for them so far. That of their owner comes first.
        hardware: see `_hardware_of`.
    """

    deliveries: list[StepInput]
    runs: list[_Run]
    hardware: str


class Repetitions:
    """The repeated steps of one process, in all generations.

    Attributes:
        inputs: sees what the protected loaders give the loop in the step in progress.
    """

    def __init__(self) -> None:
        self.inputs: OwnInputs | BorrowedInputs | None = None
        self._local: dict[str, list[int]] = {}
        self._first_runs: dict[tuple[int, int], _Run] = {}  # the newest, by step and checksum
        self._loan: _Loan | None = None  # that of the step in progress
        self._named: set[str] = set()

    def begin_step(self, place: CheckSite, step: int, *, is_repeated: bool) -> None:
        """Prepare for the next step."""
        self._local, self.inputs, self._loan = {}, None, None
        if not is_repeated:
            return
        if (first := _first_result_of(place.context, step)) is None:
            self.inputs = None if _obstacle(place) else OwnInputs(place.generators())
        elif first.then is NextRun.LAST:
            place.loan_path.unlink(missing_ok=True)
        elif (loan := _read_loan(place, first)) is not None:
            self.inputs, self._loan = BorrowedInputs(loan.deliveries, place.generators()), loan

    def see_gradient(self, name: str, gradient: Tensor) -> None:
        """Note a gradient of this rank before it is averaged. This waits for the device."""
        self._local.setdefault(name, []).append(checksum(gradient))

    def compare(
        self, step: int, gradients: Tensors, place: CheckSite
    ) -> FirstResult | WrongStep | None:
        """Return why the ranks must leave the generation, or None if they may go on. Collective."""
        context = place.context
        first = _first_result_of(context, step)
        if first is not None and first.then is not NextRun.LAST:
            return self._compare_with_owner(first, place)
        # A scaler or the script may skip the optimizer. The step must still test the device.
        own = {name: digest_of(encode(checksums)) for name, checksums in self._local.items()}
        run = _Run(context.rank, self._local, checksums_of(gradients) or own)
        of_all = _checksum_of_all(run, context)
        if first is None:
            self._first_runs = {(step, of_all): run}
            return self._lend(FirstResult(step, context.sizes, of_all), run, place)
        if of_all == first.checksum:
            return self._conclude(first, place)
        reports = _exchange(run, self._first_runs.get((step, first.checksum), run), context)
        wrong = {rank: report.local for rank, report in enumerate(reports) if report.local}
        wrong = wrong or {rank: report.final for rank, report in enumerate(reports) if report.final}
        tensor = f"the gradient of {wrong[min(wrong)]}" if wrong else "a gradient"
        return WrongStep(step, spans(from_ranks(wrong)), tensor, is_finite=True)

    def after_error(self, error: BaseException, context: GenerationContext) -> FirstResult | None:
        """Return how the check goes on, if the inputs of another rank may have caused this error of
        the script. Otherwise the error comes again in the last run."""
        first = VerifyPrecautions.of(context.resume_point.precautions).first_result
        if first is None or not isinstance(self.inputs, BorrowedInputs):
            return None
        problem = f"the script has raised {type(error).__name__} with the batch of another rank"
        return replace(first, then=NextRun.LAST, problem=problem)

    def name_limit(self, problem: str, place: CheckSite) -> None:
        """Say once on rank 0 why a check has no partners. `problem` may be empty."""
        first = VerifyPrecautions.of(place.context.resume_point.precautions).first_result
        if first is not None and first.partners is Partners.RANK_BOUND:
            if not problem:
                return  # the last run may still explain the difference, so `_conclude` names it
            self._named.add(_RANK_BOUND)  # this line says the same in more words
        problem = problem or _obstacle(place)
        if problem and problem not in self._named and not place.context.rank:
            self._named.add(problem)
            say(
                "--verify-every repeats the step only on the same device, and so misses a device "
                f"that always makes the same mistake. The reason is that {problem}"
            )

    # ------------------------------------------------------------ the runs of the partners

    def _lend(self, result: FirstResult, run: _Run, place: CheckSite) -> FirstResult:
        """Send the inputs of the first run to the partner, if all ranks can do so. Collective."""
        if not isinstance(recording := self.inputs, OwnInputs):
            return result
        if not reduce_words([bool(run.local)], maxima, None)[0]:
            unseen = f"step {result.step} has given no parameter of a protected module a gradient"
            return replace(result, problem=unseen)
        hardware = _hardware_of(place.device)
        run = run._replace(drawn=place.checksum_of_generators())
        loan = _pass_loan(_Loan(recording.deliveries, [run], hardware), 1, place.context)
        problem = recording.problem or recording.problem_with(loan.deliveries)
        if loan.hardware != hardware:
            kinds = ", ".join(sorted([hardware, loan.hardware]))
            problem = f"the devices are not of one type: {kinds}"
        if not recording.deliveries:
            problem = NO_LOADER
        return _keep_loan(loan, replace(result, then=NextRun.FIRST_PARTNER), place, problem)

    def _compare_with_owner(self, first: FirstResult, place: CheckSite) -> FirstResult | WrongStep:
        """Compare the gradients for the inputs of other ranks with those before. Collective."""
        context, loan, problem = place.context, self._loan, ""
        last, num_replicas = replace(first, then=NextRun.LAST), context.replica[1]
        if loan is None:
            problem = f"ranks have moved during the check of step {first.step}"
        elif isinstance(self.inputs, BorrowedInputs) and not self.inputs.is_exact:
            problem = "the loop has asked for other batches when it repeated the step"
        if (problem := _any_of(problem)) or loan is None:
            return replace(last, problem=problem)
        runs = [*loan.runs, _Run(context.rank, self._local, {}, place.checksum_of_generators())]
        groups = _by_result(runs)
        differs, has_drawn_alike = len(groups) > 1, len({run.drawn for run in runs}) == 1
        words = reduce_words([differs, differs and has_drawn_alike], maxima, None)
        has_difference, has_fair_difference = words
        if not has_difference:
            return replace(last, partners=Partners.AGREED)
        if not has_fair_difference and first.then is NextRun.FIRST_PARTNER:
            return replace(last, problem=_OTHER_DRAWS)
        if first.then is NextRun.FIRST_PARTNER and num_replicas > 2:
            # Neighbours share a node, which may be wrong as a whole. So the third rank is far away.
            loan = _pass_loan(replace(loan, runs=runs), num_replicas // 3, context)
            second = replace(first, then=NextRun.SECOND_PARTNER, is_disputed=True)
            return _keep_loan(loan, second, place)
        own = encode([groups, max(_other_gradient(runs[0], run) for run in runs)])
        votes = [decode(data, tuple[list[list[int]], str]) for data in gather(own, None)]
        return _judge(votes, replace(last, is_disputed=True), context)

    def _conclude(self, first: FirstResult, place: CheckSite) -> WrongStep | None:
        """End a check in which each device has agreed with itself."""
        if first.is_disputed:
            everybody = ((0, place.context.world_size - 1),)
            return WrongStep(first.step, everybody, "a gradient", is_finite=True, is_outvoted=True)
        self.name_limit(first.problem, place)
        return None


def _obstacle(place: CheckSite) -> str:
    """Return why all ranks know in advance that there are no partners, or ""."""
    if not place.context.has_peers or place.context.replica[1] == 1:
        return "the job has only one replica, so no other device has the same parameters"
    if place.device.type == "cuda" and torch.backends.cudnn.benchmark:
        return "each process chooses its own kernels: set torch.backends.cudnn.benchmark = False"
    partners = VerifyPrecautions.of(place.context.resume_point.precautions).partners
    return _RANK_BOUND if partners is Partners.RANK_BOUND else ""


def _judge(
    votes: list[tuple[list[list[int]], str]], last: FirstResult, context: GenerationContext
) -> FirstResult | WrongStep:
    """Return what follows from a difference between partners.

    Half of the replicas are no majority. But if all have agreed in an earlier check, the script is
    not the reason why they differ now. The last run may still show who is wrong.

    Args:
        votes: for each batch, the results of `_by_result` and `_other_gradient`.
    """
    num_replicas = context.replica[1]
    ranks, has_half = judge_partners([groups for groups, _ in votes], num_replicas)
    if 2 * len(set(map(context.replica_of, ranks))) < num_replicas:
        name = next(
            (gradient for groups, gradient in votes if [min(ranks)] in groups and gradient), ""
        )
        tensor = f"the gradient of {name}" if name else "a gradient"
        wrong = spans(from_ranks(ranks))
        return WrongStep(last.step, wrong, tensor, is_finite=True, is_outvoted=True)
    if (
        has_half
        and VerifyPrecautions.of(context.resume_point.precautions).partners is Partners.AGREED
    ):
        return last
    problem = (
        f"{describe(from_ranks(ranks))} got different gradients for the same batch in step "
        f"{last.step}, and no majority shows a wrong device. Either {_RANK_BOUND}, or a device "
        "computes wrongly: test them with `dcgmi diag -r 3`"
    )
    return replace(last, problem=problem, partners=Partners.RANK_BOUND, is_disputed=False)


def _by_result(runs: list[_Run]) -> list[list[int]]:
    """Return the ranks of these runs, in groups with equal gradients."""
    groups: list[list[_Run]] = []
    for run in runs:
        if equal := [group for group in groups if not _other_gradient(group[0], run)]:
            equal[0].append(run)
        else:
            groups.append([run])
    return [[run.rank for run in group] for group in groups]


def _other_gradient(one: _Run, other: _Run) -> str:
    """Return the first parameter whose gradients differ between two ranks, or "". One rank may have
    further gradients, for example for a log."""
    for name, checksums in one.local.items():
        own, theirs = Counter(checksums), Counter(other.local.get(name, ()))
        if not (own <= theirs or theirs <= own):
            return name
    return ""


def _keep_loan(
    loan: _Loan, result: FirstResult, place: CheckSite, problem: str = ""
) -> FirstResult:
    """Keep a loan for the next run, unless any rank has a problem with its own. Collective.

    The first rank that returns ends the generation. All have their loans by then.
    """
    try:
        place.loan_path.write_bytes(b"" if problem else encode([result, loan]))
    except OSError as error:
        problem = f"the batches cannot be kept in {place.directory}: {error.strerror}"
    problem = _any_of(problem)
    return replace(result, then=NextRun.LAST, problem=problem) if problem else result


def _read_loan(place: CheckSite, first: FirstResult) -> _Loan | None:
    """Return the loan of this rank for this run, if it is on this node."""
    with suppress(OSError, CheckpointCorrupt):
        result, loan = decode(place.loan_path.read_bytes(), tuple[FirstResult, _Loan])
        return loan if result == first else None
    return None


def _first_result_of(context: GenerationContext, step: int) -> FirstResult | None:
    """Return the result that this step has had on this mesh, or None in its first run."""
    first = VerifyPrecautions.of(context.resume_point.precautions).first_result
    return first if first and (first.step, first.mesh) == (step, context.sizes) else None


def _hardware_of(device: torch.device) -> str:
    """Return the type of a device in words. Another type may rightly give other bits."""
    if device.type == "cpu":
        return f"{torch.backends.cpu.get_cpu_capability()} with {torch.get_num_threads()} threads"
    return str(torch.get_device_module(device).get_device_name(device))


def _pass_loan(loan: _Loan, distance: int, context: GenerationContext) -> _Loan:
    """Send a loan along the ring of the replicas, and return the one that arrives. Collective."""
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
    return next((name for name, value in one.items() if other.get(name, value) != value), "")
