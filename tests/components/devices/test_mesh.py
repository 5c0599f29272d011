"""Entries with another mesh each: real ranks, and the result that of a run on one mesh.

The test plays the coordinator: who dies, which mesh follows, on which workers.
"""

import copy
import itertools
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch
from msgspec.structs import replace
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard

from resilient.core.devices.mesh import is_averaged_by_fsdp
from resilient.core.gradients.averaging import _without_common_parameters
from resilient.core.gradients.weights import LossWeights
from resilient.core.protocol import events as ev
from resilient.core.protocol.mesh.choice import choose
from resilient.core.protocol.mesh.layout import MeshLayout
from resilient.core.protocol.mesh.parallel import Parallel
from resilient.core.protocol.model import ResumeKind, ResumePoint, StateCopy
from resilient.core.protocol.ranks import from_ranks, spans
from resilient.errors import ConfigError
from tests.components.devices.mesh_results import ONE_RANK, Mesh, assert_all_struck, compare
from tests.components.gradients.stepping import BatchSchedule, Stepper
from tests.components.harness import BEGINNING, Agent, Worker
from tests.components.ranks import run_ranks
from tests.support.forms import slow
from tests.support.references import References
from tests.support.warm import WarmServer

TOY = Path(__file__).with_name("mesh_toy.py")
REPLICAS = "tensor=(1, 2), pipeline=(1, 2)"
SHARDED = "tensor=(1, 2), pipeline=(1, 2), shard_data=True, copy_every=2"
HYBRID = "tensor=(1, 2), shard_data=2, copy_every=2"
COPIED = "tensor=(1, 2), pipeline=(1, 2), copy_every=2"


def size_of(mesh: Mesh) -> int:
    return mesh[0] * mesh[1] * mesh[2]


def resume_point_of(held: Sequence[Sequence[StateCopy]]) -> tuple[ResumePoint, dict[int, set[int]]]:
    """held: by place among those alive. The newest step of which one layout is whole; its holders
    are places, by shard."""
    found: dict[tuple[int, int, int], dict[int, set[int]]] = {}
    for place, state_copies in enumerate(held):
        for state_copy in state_copies:
            key = state_copy.step, state_copy.sharding_id, state_copy.num_shards
            found.setdefault(key, {}).setdefault(state_copy.shard, set()).add(place)
    whole = [key for key, shards in found.items() if len(shards) == key[2]]
    assert whole, f"no step is whole: {held}"
    step, sharding_id, num_shards = max(whole)
    resume_point = ResumePoint(
        ResumeKind.MEMORY, step, num_shards=num_shards, sharding_id=sharding_id
    )
    return resume_point, found[step, sharding_id, num_shards]


class Job:
    """Workers that enter one mesh after the other."""

    def __init__(self, agent: Agent, out: Path, parallel: str, **environment: str) -> None:
        self.agent, self.out = agent, out
        self.environment = {"OUT": str(out), "PARALLEL": parallel, **environment}
        # The toy has a collective after its optimizer step, so replicas need checkpoints, too.
        self.environment |= agent.checkpoints(int(parallel in (REPLICAS, HYBRID)))
        self.generation = -1
        self.ranks: list[Worker] = []
        self.layout: MeshLayout | None = None
        self.held: dict[int, tuple[StateCopy, ...]] = {}  # by pid

    def launch(self, count: int) -> list[Worker]:
        return self.agent.launch(TOY, count, **self.environment)

    def enter(self, mesh: Mesh, alive: list[Worker]) -> ResumePoint:
        """On those that are alive, as many as the mesh has places."""
        pp, dp, tp = mesh
        numbers = {worker.pid: number for number, worker in enumerate(self.agent.workers)}
        slots = {"": [numbers[worker.pid] for worker in alive]}
        chosen = choose(Parallel(tensor=(tp,), pipeline=(pp,), max_replicas=dp), slots, self.layout)
        assert isinstance(chosen, MeshLayout) and chosen.mesh == mesh, chosen
        self.layout = chosen
        ranks = [self.agent.workers[slot.local_rank] for slot in chosen.slots]
        idle = [worker for worker in alive if worker not in ranks]
        resume_point, donors = BEGINNING, []
        if self.generation >= 0:
            held = [self.held.get(w.pid, ()) for w in [*ranks, *idle]]
            # An idle worker gives the memory checkpoints, as it does on a node without ranks.
            held[-1] += tuple(its.label for its in self.agent.memory.checkpoints())
            resume_point, by_shard = resume_point_of(held)
            members = set(range(len(ranks)))
            places = {min(held) for held in by_shard.values() if not held & members}
            donors = [
                (idle[place - len(ranks)], number % len(ranks))
                for number, place in enumerate(sorted(places))
            ]
            source_ranks = members & set().union(*by_shard.values()) | {rank for _, rank in donors}
            resume_point = replace(resume_point, sources=spans(from_ranks(source_ranks)))
        self.generation += 1
        self.ranks = ranks
        self.agent.start(self.generation, ranks, resume_point, mesh=mesh, donors=donors)
        return resume_point

    def leave(self) -> list[Worker]:
        """Once somebody has failed or died: everybody out; returns who is alive."""
        ranks = self.ranks

        def struck() -> bool:
            self._check()
            return any(
                worker.status is not None or worker.of(ev.WorkerFailed, self.generation)
                for worker in ranks
            )

        self.agent.wait(struck, "a fault")
        survivors = []
        for worker in ranks:
            try:
                if worker.status is None:
                    self.agent.abort(self.generation, worker)
                    survivors.append(worker)
            except BrokenPipeError:  # its end was seen by a peer first
                self.agent.wait(lambda w=worker: w.status is not None, "the end of a rank")
        for worker in survivors:
            self.agent.wait(
                lambda w=worker: self._report(w) or w.status is not None, "a report, or an end"
            )
            if worker.status is None:
                self.held[worker.pid] = self._report(worker).state_copies
        return self.agent.alive

    def _check(self) -> None:
        """No error but those that were asked for."""
        failed = [f for worker in self.ranks for f in worker.of(ev.WorkerFailed, self.generation)]
        for failure in failed:
            if not failure.in_collective and "struck" not in failure.error.text:
                raise AssertionError(failure.error.text)

    def _report(self, worker: Worker):
        reports = [
            message
            for kind in (ev.WorkerInterrupted, ev.WorkerFailed)
            for message in worker.of(kind, self.generation)
        ]
        return reports[0] if reports else None

    def finish(self) -> None:
        def finished() -> bool:
            self._check()
            return all(worker.of(ev.WorkerFinished, self.generation) for worker in self.ranks)

        self.agent.wait(finished, "the end")
        self.agent.close()
        assert_all_struck(self.out, self.environment.get("TOY", ""))


@pytest.fixture
def whole_runs(references: References, warm: WarmServer) -> Callable[..., Path]:
    """Return a function that returns the directory of a run without faults."""

    def run(parallel: str = REPLICAS, mesh: Mesh = ONE_RANK, **environment: str) -> Path:
        def make(out: Path) -> None:
            with Agent(out, warm) as agent:
                job = Job(agent, out, parallel, **environment)
                job.enter(mesh, job.launch(size_of(mesh)))
                job.finish()

        return references((__name__, parallel, mesh, sorted(environment.items())), make)

    return run


CASES = {
    "dp": (REPLICAS, [(1, 4, 1), (1, 3, 1), (1, 2, 1), (1, 1, 1), (1, 4, 1)]),
    "tp2-dp2-to-tp2": (REPLICAS, [(1, 2, 2), (1, 1, 2), (1, 2, 2)]),
    "tp2-dp2-to-dp3": (REPLICAS, [(1, 2, 2), (1, 3, 1), (1, 2, 2)]),
    "pp2-dp2-to-dp3": (REPLICAS, [(2, 2, 1), (2, 1, 1), (1, 3, 1)]),
    "pp2-tp2-dp2": (REPLICAS, [(2, 2, 2), (2, 1, 2), (2, 2, 2)]),
    "eight": (
        REPLICAS,
        [(2, 2, 2), (1, 3, 2), (2, 1, 2), (1, 2, 1), (1, 1, 1), (2, 2, 2)],
    ),
    "fsdp": (SHARDED, [(1, 4, 1), (1, 3, 1), (1, 4, 1)]),
    "fsdp-to-2": (SHARDED, [(1, 4, 1), (1, 2, 1)]),
    "fsdp-tp": (SHARDED, [(1, 2, 2), (1, 3, 1), (1, 2, 2)]),
    "hsdp": (HYBRID, [(1, 4, 1), (1, 3, 1), (1, 4, 1), (1, 2, 1)]),
    "hsdp-tp": (HYBRID, [(1, 4, 2), (1, 4, 1), (1, 2, 2), (1, 4, 2)]),
    "fsdp-idle": (SHARDED, [(1, 4, 1), (1, 1, 2)]),
    "pp2-tp2": (COPIED, [(2, 1, 2), (1, 1, 2), (2, 1, 2)]),
    "fsdp-pp": (SHARDED, [(2, 2, 1), (1, 3, 1)]),
}


SHORT = ("fsdp",)


@pytest.mark.slow
@pytest.mark.parametrize("case", [case if case in SHORT else slow(case) for case in CASES])
def test_another_mesh_goes_on_from_memory(
    case: str, tmp_path: Path, warm: WarmServer, whole_runs: Callable[..., Path]
) -> None:
    """Every second rank from the last one on is killed, as many as the mesh gets smaller by."""
    parallel, meshes = CASES[case]
    faults = []
    for number, (before, after) in enumerate(itertools.pairwise(meshes)):
        lost = 1 if case == "fsdp-idle" else max(0, size_of(before) - size_of(after))
        ranks = list(range(size_of(before) - 1, -1, -2))
        is_spared = lost > len(ranks) or parallel in (REPLICAS, HYBRID)
        where = ("forward", "before", "after", "end")[number % 4]
        kinds = ["kill"] * (min(1, lost) if is_spared else lost) or ["raise"]
        faults += [
            f"{kind}:{where}:{rank}:{2 * number + 1}"
            for kind, rank in zip(kinds, ranks, strict=False)
        ]
    steps = str(3 * math.ceil(2 * len(meshes) / 3))  # whole epochs, and two steps on each mesh
    with Agent(tmp_path, warm) as agent:
        job = Job(agent, tmp_path, parallel, TOY=" ".join(faults), STEPS=steps)
        alive = job.launch(size_of(meshes[0]))
        for number, mesh in enumerate(meshes):
            alive += job.launch(max(0, size_of(mesh) - len(alive)))
            job.enter(mesh, alive)
            if number + 1 < len(meshes):
                alive = job.leave()
        job.finish()
    compare(job.out, whole_runs(STEPS=steps), num_untold=len(meshes) - 1)


@pytest.mark.slow
def test_a_stage_that_is_not_trained_takes_part(
    tmp_path: Path, warm: WarmServer, whole_runs: Callable[..., Path]
) -> None:
    """And its layers find their way to another mesh like any other."""
    with Agent(tmp_path, warm) as agent:
        job = Job(agent, tmp_path, REPLICAS, FROZEN="0", TOY="raise:before:1:5")
        job.enter((2, 1, 1), job.launch(2))
        job.enter(ONE_RANK, job.leave())
        job.finish()
    compare(job.out, whole_runs(FROZEN="0"), num_untold=1)


SAME = {
    "tp2-dp2": (REPLICAS, (1, 2, 2)),
    "pp2-dp2": (REPLICAS, (2, 2, 1)),
    "fsdp": (SHARDED, (1, 4, 1)),
    "fsdp-tp": (SHARDED, (1, 2, 2)),
    "hsdp": (HYBRID, (1, 4, 1)),
    "pp2-tp2": (COPIED, (2, 1, 2)),
}
AT_EACH_PLACE = (
    "kill:forward:1:2", "kill:before:1:5", "kill:after:1:8", "kill:end:1:11",
    "sever:forward:2:13", "sever:before:2:15", "sever:after:2:17", "sever:end:2:19",
)  # fmt: skip
"""No rank can be two steps ahead, so each fault has a generation of its own. Each kill comes in the
last step of an epoch."""


@pytest.mark.slow
@pytest.mark.parametrize("case", SAME)
def test_on_the_same_mesh_the_bits_are_those_of_an_unbroken_run(
    case: str, tmp_path: Path, warm: WarmServer, whole_runs: Callable[..., Path]
) -> None:
    parallel, mesh = SAME[case]
    with Agent(tmp_path, warm) as agent:
        job = Job(agent, tmp_path, parallel, TOY=" ".join(AT_EACH_PLACE), STEPS="21")
        alive = job.launch(size_of(mesh))
        for _ in AT_EACH_PLACE:
            job.enter(mesh, alive)
            alive = job.leave()
            alive += job.launch(size_of(mesh) - len(alive))
        job.enter(mesh, alive)
        job.finish()
    expected = whole_runs(parallel, mesh, STEPS="21")
    compare(job.out, expected, exactly=True, num_untold=len(AT_EACH_PLACE))


@pytest.mark.slow
@pytest.mark.parametrize("where", ["choose_copies", "exchange", "check_restored", "begin"])
@pytest.mark.parametrize("kind", ["kill", "raise"])
@pytest.mark.parametrize("case", ["tp2-dp2", "fsdp"])
def test_a_second_fault_while_the_state_is_on_its_way(
    case: str,
    kind: str,
    where: str,
    tmp_path: Path,
    warm: WarmServer,
    whole_runs: Callable[..., Path],
) -> None:
    """To a mesh of three, in which a rank is struck again; then to one of two."""
    parallel, mesh = SAME[case]
    faults = f"kill:before:3:5 {kind}:{where}:{1 if case == 'fsdp' else 2}:FROM"
    with Agent(tmp_path, warm) as agent:
        job = Job(agent, tmp_path, parallel, TOY=faults, STEPS="9")
        alive = job.launch(4)
        job.enter(mesh, alive)
        alive = job.leave()
        job.enter((1, 3, 1), alive)
        alive = job.leave()
        job.enter((1, 2, 1), alive[:2] if kind == "raise" and case == "tp2-dp2" else alive)
        job.finish()
    compare(job.out, whole_runs(STEPS="9"), num_untold=2)


# ---------------------------------------------------------------- who averages, and how much


class TwoOutputs(nn.Module):
    """Logits and a loss made of them; one more loss, left in an attribute."""

    def __init__(self) -> None:
        super().__init__()
        self.inner, self.head = nn.Linear(4, 4), nn.Linear(4, 3)

    def forward(self, x: Tensor) -> tuple[Tensor, Tensor]:
        hidden = self.inner(x).tanh()
        self.aside = hidden.square().mean()
        logits = self.head(hidden)
        return logits, logits.square().mean()


@dataclass
class Result:
    loss: Tensor


class Wrapped(TwoOutputs):
    def forward(self, x: Tensor) -> Result:  # type: ignore[override]
        return Result(super().forward(x)[1])


WAYS: dict[str, tuple[Callable[[], list[nn.Module]], Callable[..., Tensor]]] = {
    "two outputs": (lambda: [TwoOutputs()], lambda x, m: m(x)[1]),
    "both used": (lambda: [TwoOutputs()], lambda x, m: m(x)[1] + m(x)[0].abs().mean()),
    "an attribute": (lambda: [TwoOutputs()], lambda x, m: m(x)[1] + m.aside),
    "a dataclass": (lambda: [Wrapped()], lambda x, m: m(x).loss),
    "called twice": (lambda: [nn.Linear(4, 4)], lambda x, m: m(m(x).tanh()).square().mean()),
    "one behind another": (
        lambda: [nn.Linear(4, 4), TwoOutputs()],
        lambda x, one, two: two(one(x).tanh())[1],
    ),
}
SIZES = ((3, 1), (2, 2))  # samples in the microbatches of each rank


def weigh_gradients(rank: int) -> dict[str, float]:
    """By what they differ at most from those of the whole batch, by plain autograd."""
    mesh = init_device_mesh("cpu", (2,))
    data = torch.randn(8, 4, generator=torch.Generator().manual_seed(3))
    microbatches = data[4 * rank : 4 * rank + 4].split(SIZES[rank])
    found = {}
    for name, (make, loss_of) in WAYS.items():
        torch.manual_seed(2)
        modules = make()
        plain = copy.deepcopy(modules)
        weights = LossWeights(2)
        for module in modules:
            if isinstance(module, TwoOutputs):
                fully_shard(module.inner, mesh=mesh)
            weights.add_sharded(fully_shard(module, mesh=mesh))
        for microbatch in microbatches:
            weights.weigh(len(microbatch), len(data))
            loss_of(microbatch, *modules).backward()
        for sizes, samples in zip(SIZES, data.split(4), strict=True):
            for microbatch in samples.split(sizes):
                (loss_of(microbatch, *plain) * len(microbatch) / len(data)).backward()
        pairs = zip(
            nn.ModuleList(modules).parameters(), nn.ModuleList(plain).parameters(), strict=True
        )
        found[name] = max(float((a.grad.full_tensor() - b.grad).abs().max()) for a, b in pairs)
        weights.detach()
    return found


def test_each_gradient_has_its_weight_once_whatever_the_loss_is_made_of(tmp_path: Path) -> None:
    for found in run_ranks(tmp_path, 2, weigh_gradients):
        assert max(found.values()) < 1e-6, found


def shard_or_not(rank: int) -> dict[str, bool | str]:
    """Return for each way to shard a module whether FSDP averages it, or else the error."""
    mesh = init_device_mesh("cpu", (2,), mesh_dim_names=("dp",))
    alone = DeviceMesh("cpu", [rank])

    def sharded(whole: bool) -> nn.Module:
        module = TwoOutputs()
        fully_shard(module.inner, mesh=mesh)
        return fully_shard(module, mesh=mesh) if whole else module

    cases = {
        "replicas": (TwoOutputs(), mesh),
        "sharded": (sharded(True), mesh),
        "blocks only": (sharded(False), mesh),
        "the rest is frozen": (sharded(False), mesh),
        "alone": (sharded(False), alone),
    }
    cases["the rest is frozen"][0].head.requires_grad_(False)
    found: dict[str, bool | str] = {}
    for name, (module, axis) in cases.items():
        try:
            found[name] = is_averaged_by_fsdp(module, axis)
        except ConfigError as error:
            found[name] = str(error)
    return found


def test_exactly_one_averages_the_gradients(tmp_path: Path) -> None:
    for told in run_ranks(tmp_path, 2, shard_or_not):
        assert told.pop("blocks only").startswith("nobody averages the gradients of head.weight")
        assert told.pop("replicas") is False
        assert set(told.values()) == {True}, told


def test_a_parameter_of_several_protected_modules_is_averaged_once() -> None:
    model, tied, other = TwoOutputs(), nn.Linear(4, 3), nn.Linear(4, 4)
    tied.weight = model.head.weight
    objects = {"inner": model.inner, "tied": tied, "other": other, "model": model, "count": 3}
    modules = _without_common_parameters(objects)
    assert [len(list(module.parameters())) for module in modules] == [2, 5]


def unfreeze_late(rank: int) -> str:
    trained, frozen = nn.Linear(2, 2), nn.Linear(2, 2).requires_grad_(False)
    optimizer = torch.optim.SGD([*trained.parameters(), *frozen.parameters()])
    gradients = Stepper(rank, 2, BatchSchedule(4, 4)).gradients
    objects = {"trained": trained, "frozen": frozen, "optimizer": optimizer}
    gradients.add_protected(objects, init_device_mesh("cpu", (2,)))
    gradients.settle()
    frozen.requires_grad_(True)
    with pytest.raises(ConfigError) as raised:
        gradients.settle()
    return str(raised.value)


def test_a_module_that_is_trained_only_later_is_refused(tmp_path):
    """The replicas would silently train different models."""
    for line in run_ranks(tmp_path, 2, unfreeze_late):
        assert "weight is trained now, but was not at job.protect()" in line
