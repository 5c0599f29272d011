"""A small model on any mesh: tensor parallel blocks, FSDP2 or replicas, stages of a pipeline.

Told by the environment: $OUT, $PARALLEL (arguments of Parallel, as Python), $STEPS, $TOY (words),
$GATES (steps at which the job waits for the test), $FROZEN (blocks that are not trained), $NOISE
(random numbers are added to the data), $SLOW (a rank that computes slowly in the first generation).
Writes a line for each entry and step, and at the end the whole parameters and optimizer state that
its stage has.
"""

import os
import signal
import time
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.parallel import (
    ColwiseParallel,
    RowwiseParallel,
    parallelize_module,
)

import resilient
from resilient.core.state.moving import assembly, restore, shard_checks
from resilient.core.state.snapshot import local_of
from resilient.core.state.training.disk import DiskSaver
from tests.support.waiting import must_leave, wait_at_gate

OUT = Path(os.environ["OUT"])
STEPS = int(os.environ.get("STEPS", "12"))
TOY = os.environ.get("TOY", "").split()
GATES = os.environ.get("GATES", "").split()
PARALLEL = eval(f"resilient.Parallel({os.environ.get('PARALLEL', '')})")
IS_BARE = bool(os.environ.get("BARE"))  # the job is not told about PARALLEL
WIDTH, HIDDEN, NUM_BLOCKS, BATCH = 12, 20, 3, 24
DATA = torch.randn(2 * BATCH + 12, WIDTH, generator=torch.Generator().manual_seed(3))
"""No number of replicas needs padding for these samples, so all meshes train the same model."""
STEPS_PER_EPOCH = 3  # $STEPS is a multiple of it


def tell(name: str, text: str) -> None:
    with open(OUT / name, "a") as file:
        file.write(text + "\n")


class Block(nn.Module):
    def __init__(self, draw: torch.Generator) -> None:
        super().__init__()
        self.up, self.down = nn.Linear(WIDTH, HIDDEN), nn.Linear(HIDDEN, WIDTH)
        self.norm = nn.LayerNorm(WIDTH)
        for linear in (self.up, self.down):
            with torch.no_grad():
                linear.weight.copy_(torch.randn(linear.weight.shape, generator=draw) / 5)
                linear.bias.zero_()

    def forward(self, x: Tensor) -> Tensor:
        return x + self.down(torch.relu(self.up(self.norm(x))))


GENERATION = 0


def change_names(stage: nn.Module) -> None:
    """As a script does that is not the same in each generation. Told by $CHANGED."""
    how = os.environ.get("CHANGED", "") if GENERATION else ""
    if how == "renamed":
        for block in stage.blocks.values():  # type: ignore[union-attr]
            block.upwards = block.up
            del block.up
            block.forward = lambda x, b=block: x + b.down(torch.relu(b.upwards(b.norm(x))))
    elif how == "more":
        stage.gain = nn.Parameter(torch.ones(1))
    elif how == "fewer":
        for block in stage.blocks.values():  # type: ignore[union-attr]
            del block.norm
            block.forward = lambda x, b=block: x + b.down(torch.relu(b.up(x)))
    elif how == "wider":
        for block in stage.blocks.values():  # type: ignore[union-attr]
            block.up, block.down = nn.Linear(WIDTH, HIDDEN + 4), nn.Linear(HIDDEN + 4, WIDTH)


class Stage(nn.Module):
    """The blocks first..stop-1, under the names that they have in the whole model."""

    def __init__(self, first: int, stop: int) -> None:
        super().__init__()
        draw = torch.Generator().manual_seed(11)
        blocks = {str(number): Block(draw) for number in range(NUM_BLOCKS)}
        self.blocks = nn.ModuleDict({str(i): blocks[str(i)] for i in range(first, stop)})
        for name in os.environ.get("FROZEN", "").split():
            blocks[name].requires_grad_(False)
        change_names(self)
        self.register_buffer("seen", torch.zeros((), dtype=torch.int64))

    def forward(self, x: Tensor) -> Tensor:
        self.seen += 1
        for block in self.blocks.values():
            x = block(x)
        return x


def build(job: resilient.Job, mesh: DeviceMesh) -> nn.Module:
    pp, p = mesh["pp"].size(), mesh.get_local_rank("pp")
    stage = Stage(p * NUM_BLOCKS // pp, (p + 1) * NUM_BLOCKS // pp).to(job.device)
    if mesh["tp"].size() > 1:
        plan = {
            f"blocks.{name}.{linear}": kind
            for name in stage.blocks
            for linear, kind in (("up", ColwiseParallel()), ("down", RowwiseParallel()))
        }
        parallelize_module(stage, mesh["tp"], plan)
    if PARALLEL.shard_data:
        for block in stage.blocks.values():
            fully_shard(block, mesh=job.data_mesh)
        fully_shard(stage, mesh=job.data_mesh)
    return stage


def pass_gates(job: resilient.Job, first_step: int) -> None:
    """Let rank 0 wait before a step of $GATES, until the test opens this gate or all of them.

    The other ranks go on, so that a fault finds them in their collectives. A generation makes one
    step before it waits, because the job could not grow otherwise.
    """

    def is_open(gate: str) -> bool:
        job.log()  # this raises an exception after a fault
        if job._call.context.client.paused_generation == job.generation:
            return True  # the rank leaves the generation in this step, or directly after it
        return (OUT / f"open-{gate}").exists() or (OUT / "hurry").exists()

    for gate in GATES:
        if job.step == max(int(gate), first_step + 1):
            (OUT / f"gate-{gate}-{job.generation}-{job.rank}").touch()
            if job.rank == 0:
                wait_at_gate(partial(is_open, gate))


def slow_down(job: resilient.Job, block: nn.Module) -> None:
    """Delay the first forward pass of each step inside the block, between its collectives.

    The delay is twice the rest of a step, so that it stands out on a busy machine, too. On a GPU,
    it is so long that the clock leaves out no step.
    """
    least_s = 0.07 if job.device.type == "cpu" else 1.0
    rests_s: list[float] = []
    step, ended_s = -1, 0.0

    def delay(*_: Any) -> None:
        nonlocal step, ended_s
        if step != job.step:
            if ended_s:
                rests_s.append(time.monotonic() - ended_s)
            time.sleep(max(least_s, 2 * median(rests_s) if len(rests_s) > 3 else 0.0))
            step, ended_s = job.step, time.monotonic()

    block.get_submodule("norm").register_forward_pre_hook(delay)


def loss_of(x: Tensor, target: Tensor) -> Tensor:
    return (x - target.roll(1, 1)).square().mean()


def whole(tensor: Tensor) -> Tensor:
    """Gather a tensor on the CPU. `full_tensor` crashes if gloo has to gather it on a GPU."""
    if not isinstance(tensor, DTensor):
        return tensor.detach().to("cpu", copy=True)
    if tensor.is_cpu or "nccl" in dist.get_backend_config():
        return tensor.full_tensor().detach().to("cpu", copy=True)
    found = tensor.to_local().detach().cpu()
    for axis, placement in reversed(list(enumerate(tensor.placements))):
        if placement.is_shard():
            parts: list[Any] = [None] * tensor.device_mesh.size(axis)
            dist.all_gather_object(parts, found, tensor.device_mesh.get_group(axis))
            found = torch.cat(parts, placement.dim)
    return found


def marker_of(word: str) -> Path:
    return OUT / f"struck-{word.replace(':', '-')}"


def wait_for_others(kind: str, at: str, step: str) -> None:
    """Ranks that are to die at one moment all get there: the first one's death sends others out."""
    words = [word.split(":") for word in TOY]
    others = [":".join(word) for word in words if (word[0], word[1], word[3]) == (kind, at, step)]
    wait_at_gate(lambda: all(marker_of(word).exists() for word in others))


def fault(job: resilient.Job, where: str) -> None:
    for word in TOY:
        kind, at, rank, step = word.split(":")
        if (at, int(rank)) != (where, job.rank) or step not in (str(job.step), "FROM"):
            continue
        marker = marker_of(word)
        if marker.exists() and "ALWAYS" not in os.environ:
            continue
        marker.open("a").close()  # a recovery hides other new files
        if kind in MISTAKES:
            MISTAKES[kind](job._call.context.protected)
            return
        if kind == "hold":  # until the test removes the marker
            wait_at_gate(lambda marker=marker: not marker.exists())
            marker.touch()
            return
        if kind == "saved-kill":
            wait_at_gate((OUT.parent / "disk" / "step-00000005").exists)
        if kind in ("kill", "saved-kill"):
            wait_for_others(kind, at, step)
            os.kill(os.getpid(), signal.SIGKILL)
        if kind == "stop":
            os.kill(os.getpid(), signal.SIGSTOP)
        if kind == "drain":
            os.kill(os.getpid(), signal.SIGINT)
        if kind in ("drain", "await-drain"):
            wait_at_gate(lambda: must_leave(job))
            return
        if kind == "raise":
            raise OSError(f"struck {where}")
        # A peer's collective breaks, and so does the next one here.
        job._call.context.client.abort_connections()
        return


@torch.no_grad()
def swap(state: Any) -> None:
    """Two parameters of one shape have each other's values."""
    found = [t for name, t in state.restored.items() if name.endswith("up.weight")]
    one, two = map(local_of, found[:2])
    kept = one.clone()
    one.copy_(two)
    two.copy_(kept)


def forget(state: Any) -> None:
    """A parameter has lost a slot of its optimizer state."""
    for slots in state.optimizer.state.values():
        del slots["exp_avg"]
        return


MISTAKES = {"swap": swap, "forget": forget}


ORIGINALS: dict[str, Any] = {}


def inject_into_state(job: resilient.Job) -> None:
    """Inject faults while the state is restored, and while the last checkpoint is written."""
    state = job._call.context.protected
    places = [
        (DiskSaver, "persist_last"),
        (state.memory, "begin"),
        (restore, "choose_copies"),
        (restore, "rounds_of"),
        (assembly, "exchange"),
        (shard_checks, "check_restored"),
    ]
    for owner, name in places if job.generation else places[:1]:
        call = ORIGINALS.setdefault(name, getattr(owner, name))

        def struck(*args: Any, name: str = name, call: Any = call, **kwargs: Any) -> Any:
            fault(job, name)
            return call(*args, **kwargs)

        setattr(owner, name, struck)


@resilient.train(parallel=None if IS_BARE else PARALLEL)
def main(job: resilient.Job) -> None:
    global GENERATION
    torch.set_num_threads(1)
    GENERATION = job.generation
    mesh = job.mesh
    if IS_BARE:
        shape = 1, job.world_size, 1
        mesh = init_device_mesh(job.device.type, shape, mesh_dim_names=("pp", "dp", "tp"))
    sizes = ",".join(str(size) for size in mesh.shape)
    model = build(job, mesh)
    optimizer = torch.optim.AdamW(
        model.parameters(), lr=0.02, foreach=False
    )  # foreach cannot mix in DTensors
    state: Any = job._call.context.protected
    state.restored, state.optimizer = dict(model.named_parameters()), optimizer  # for mistakes
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=3, gamma=0.8)
    loader = job.loader(DATA, BATCH // mesh["dp"].size(), shuffle=True)
    inject_into_state(job)
    job.mark_handled("ORIGINALS")
    if "NOISE" in os.environ:
        torch.manual_seed(mesh.get_local_rank("dp"))
    job.mark_handled("ORIGINALS", "model.blocks.2.norm.<hooks>")  # they only cause faults
    job.protect(model=model, optimizer=optimizer, scheduler=scheduler, loader=loader)
    tell("entries", f"{os.getpid()} {job.generation} {job.rank} {sizes} {job.step}")
    fault(job, "entered")
    first_step = job.step
    if os.environ.get("SLOW") == str(job.rank) and job.generation == 0:
        slow_down(job, model.get_submodule("blocks.2"))
    pp, p = mesh["pp"].size(), mesh.get_local_rank("pp")
    if pp > 1:
        stage = PipelineStage(model, p, pp, job.device, group=mesh.get_group("pp"))
        pipeline = job.pipeline(ScheduleGPipe, stage, loss_of, loader)
    for _ in job.epochs(STEPS // STEPS_PER_EPOCH):
        for x in loader:
            step, x = job.step, x.to(job.device)
            if "NOISE" in os.environ:
                x = x + torch.randn_like(x) / 10
            pass_gates(job, first_step)
            fault(job, "forward")
            if pp > 1:
                loss = pipeline.step(x, target=x)
            else:
                loss = loss_of(model(x), x)
                loss.backward()
            if p == pp - 1:
                total = loss.item() * len(x) / BATCH
                tell(f"losses-{job.rank}", f"{job.generation} {step} {total.hex()} {sizes}")
            tell(f"parts-{os.getpid()}.txt", f"{step} {job.generation} {job.rank}")
            fault(job, "before")
            optimizer.step()
            fault(job, "after")
            scheduler.step()
            optimizer.zero_grad()
            fault(job, "end")
    found = {name: whole(tensor) for name, tensor in model.named_parameters()}
    for name, param in model.named_parameters():
        for slot, value in optimizer.state[param].items():
            found[f"{name}/{slot}"] = whole(value)
    found["rate"] = torch.tensor(optimizer.param_groups[0]["lr"])
    torch.save(found, OUT / f"final-{job.rank}.pt")
    dist.barrier()


main()
