"""Faults and properties of a recovery that only a GPU has, with the scripts of
tests/jobs/recovery."""

import json
import re

import pytest

from tests.components.devices.mesh_results import compare
from tests.gpu import emulator
from tests.gpu.conftest import IS_NEW, IS_PREVIEW, needs_gpus, only_emulated
from tests.jobs.recovery.faults.test_faults import recovered
from tests.jobs.recovery.harness import SCRIPT, Run, assert_same_state, entries_of
from tests.jobs.recovery.sharding.test_mesh import TOY
from tests.support.forms import slow

pytestmark = pytest.mark.gpu
SABOTAGE = SCRIPT.parent / "faults" / "sabotage_script.py"
KILL = "--inject=kill:rank=1,step=4"
MIB = 1 << 20


def on_mesh(launch, parallel: str, num_ranks: int, *options: str, how: tuple = ()) -> Run:
    arguments = (f"--set=PARALLEL={parallel}", *how, str(TOY))
    run = launch(*options, script=SABOTAGE, arguments=arguments, num_ranks=num_ranks).wait()
    assert run.code == 0, run.text()
    return run


def unbroken_on_mesh(unbroken, parallel: str, num_ranks: int, env: dict | None = None) -> Run:
    arguments = (f"--set=PARALLEL={parallel}", str(TOY))
    return unbroken(*arguments, script=SABOTAGE, num_ranks=num_ranks, env=env)


def num_deaths(run: Run) -> int:
    """Return how many ranks have died, or had to be killed."""
    return len(re.findall(r"step \d+: rank \d+ died|killing rank", run.stderr))


@pytest.mark.gpu_core
def test_shards_survive_a_kill_and_move_to_fewer_ranks(launch, unbroken):
    run = on_mesh(launch, "shard_data=True", 3, "--replace=no", KILL)
    assert (run.generations, run.world_size, num_deaths(run)) == (2, 2, 1), run.text()
    compare(run.out, unbroken_on_mesh(unbroken, "shard_data=True", 3).out, num_untold=1)


# ---------------------------------------------------------------- a host that is ahead


@only_emulated
@pytest.mark.parametrize("layout", ["ddp", slow("fsdp")])
def test_faults_and_a_stop_change_no_value(launch, unbroken, tmp_path, layout):
    """The host is ahead of its device at each of them."""
    script = SCRIPT.parent / "faults" / "ahead_script.py"
    options = (f"--checkpoint-dir={tmp_path / 'checkpoints'}", "--memory-checkpoint-every=8")
    kills = ("--inject=kill:rank=1,step=21",) if layout == "ddp" else ()
    job = {"script": script, "num_ranks": 2}
    first = launch(*options, *kills, arguments=(layout, "--with-faults"), **job).wait()
    assert first.code == 75 and "ahead at step" in first.stdout, first.text()
    assert [plan.resume_point.step for plan in first.plans()] == [0, 8, 16][: 2 + len(kills)]
    last = launch(*options, arguments=(layout,), **job).wait()
    # One rank has called job.stop() in step 27, and the others read its flag a step later.
    assert last.code == 0 and last.plans()[0].resume_point.step == 29, last.text()
    expected = unbroken(layout, **job)
    assert_same_state(last, expected)
    assert logged(first) | logged(last) == logged(expected) and len(logged(expected)) == 60


def logged(run: Run) -> dict[tuple[int, int], dict]:
    """Return the newest values of `job.log` by step and rank."""
    text = "".join(path.read_text() for path in run.out.glob("logs/*/metrics/*.jsonl"))
    lines = sorted(map(json.loads, text.splitlines()), key=lambda line: line["generation"])
    return {(line["step"], line["rank"]): line["values"] for line in lines}


# ---------------------------------------------------------------- the creation of communicators


@pytest.mark.parametrize("how", ["kill", slow("raise"), slow("stop")])
def test_a_fault_while_the_communicator_is_created_costs_no_survivor(launch, unbroken, how):
    arguments = (f"--creation=default_pg:{how}", str(SCRIPT))
    options = (KILL, "--first-step-timeout=10") if how == "stop" else (KILL,)
    run = launch(*options, script=SABOTAGE, arguments=arguments).wait()
    assert run.code == 0 and (run.out / "creations-0").stat().st_size >= 3, run.text()
    # On a busy machine, the short timer may also end a healthy generation.
    assert run.generations in ((3, 4) if how == "stop" else (3,)), run.text()
    assert len({entry["pid"] for rank in (2, 3) for entry in entries_of(run, rank)}) == 2
    assert run.effects("PublishPlan")[-1]["plan"]["resume_point"]["step"] == 4
    assert_same_state(run, unbroken())


@pytest.mark.parametrize(
    ("parallel", "axes"), [slow("tensor=(2,)", ("dp", "tp")), ("pipeline=(2,)", ("pp",))], ids=str
)
def test_the_same_holds_for_each_group_of_a_mesh(launch, emulated_gpus, parallel, axes):
    expected = on_mesh(launch, parallel, 4)  # the usage of a shared run would be in another test
    if emulated_gpus:
        counts = [usage.num_communicators for _, usage in emulator.usages(emulated_gpus)]
        # With the new back end, the axis that has only one rank gets a communicator, too.
        assert counts == [3 + IS_NEW] * 4, "torch has created one later, for a pair of stages"
        assert not any(usage.num_splits for _, usage in emulator.usages(emulated_gpus))
    kill = "--inject=kill:rank=3,step=4"  # no replica of rank 0
    for axis in axes:
        run = on_mesh(launch, parallel, 4, kill, how=(f"--creation=mesh_{axis}:kill",))
        assert run.generations == 3 and num_deaths(run) == 2, run.text()
        compare(run.out, expected.out, exactly=True, num_untold=1)


FIRST_USES = """
import json, os, torch, torch.distributed as dist, resilient
import torch.distributed._functional_collectives as functional
from resilient.core.devices import nccl_hooks
from tests.gpu import emulator

def create(*args, create=nccl_hooks._create):
    in_thread.append(None)
    create(*args)

def count():
    usage = dict(emulator.usages(os.environ["EMULATOR_DIR"]))[os.getpid()]
    return torch.tensor([usage.num_communicators, len(in_thread)])

in_thread, nccl_hooks._create = [], create

@resilient.train
def main(job):
    x, y, rank = torch.ones(3, device=job.device), torch.ones(3, device=job.device), job.rank

    def ring(group):
        messages = (dist.isend, x, (rank + 1) % 3), (dist.irecv, y, (rank - 1) % 3)
        for work in dist.batch_isend_irecv([dist.P2POp(*its, group) for its in messages]):
            work.wait()

    def message(group):
        if rank < 2:
            dist.recv(y, 0, group) if rank else dist.send(x, 1, group)

    def around_a_collective(group):
        message(group)
        work = dist.isend(x, 1, group) if rank == 0 else None
        dist.all_reduce(y, group=group)
        dist.recv(y, 0, group) if rank == 1 else work and work.wait()

    uses = {
        "host": lambda group: (dist.all_reduce(torch.ones(1), group=group), dist.barrier(group)),
        "functional": lambda group: functional.all_reduce(x, "sum", group).wait(),
        "ddp": lambda group: torch.nn.parallel.DistributedDataParallel(
            torch.nn.Linear(1, 1, device=job.device), process_group=group
        ),
        "batch": lambda group: (ring(group), message(group), dist.all_reduce(x, group=group)),
        "pair": message,
        "barrier": dist.barrier,
        "message first": around_a_collective,
    }
    added = {}
    for name, use in uses.items():
        before = count()
        backend = "nccl" if name == "barrier" else None
        use(dist.new_group([0, 1] if name == "pair" else None, backend=backend))
        added[name] = (count() - before).tolist()
    before = count()
    dist.init_process_group("nccl", device_id=job.device)
    dist.new_group()
    added["unused, but bound"] = (count() - before).tolist()
    torch.cuda.synchronize()
    dist.barrier()
    if (job.generation, rank) == (0, 1):  # the survivors must then connect like its replacement
        os.kill(os.getpid(), 9)
    if (job.generation, rank) == (1, 0):
        print(json.dumps(added))

main()
"""


@only_emulated
@pytest.mark.skipif(IS_NEW, reason="this back end connects each group at once, also under torchrun")
def test_a_group_connects_at_its_first_use_in_a_thread_that_can_be_abandoned(launch, launcher):
    run = launch(script=launcher.script(FIRST_USES), num_ranks=3).wait()
    assert run.code == 0 and run.generations == 2, run.text()
    names = "functional", "ddp", "batch", "pair", "barrier", "unused, but bound"
    in_thread = {name: [1, 1] for name in names}
    assert json.loads(run.stdout) == {"host": [0, 0], **in_thread, "message first": [2, 0]}


OWN_GROUPS = """
import os, signal, sys, torch, torch.distributed as dist
if "late import" not in sys.argv:
    import resilient
index = int(os.environ["LOCAL_RANK"]) % torch.cuda.device_count()
torch.cuda.set_device(device := torch.device("cuda", index))
dist.init_process_group("nccl", store=dist.HashStore(), rank=0, world_size=1, device_id=device)
if "unmodified" in sys.argv:
    print("NVLS:", os.environ.get("NCCL_NVLS_ENABLE"))
    sys.exit(dist.destroy_process_group())
import resilient
from resilient.core.devices import nccl_hooks

def die(*args):
    os.kill(os.getpid(), signal.SIGKILL)

@resilient.train(init_process_group=False)
def main(job):
    if (job.rank, job.generation) == (1, 1):
        nccl_hooks._create = die
    dist.init_process_group("cpu:gloo,cuda:nccl", device_id=job.device)
    dist.all_reduce(torch.ones(1))
    if (job.rank, job.generation) == (1, 2) and "in the split" in sys.argv:
        die()
    group = dist.split_group(split_ranks=[[0, 1]], backend="cuda:nccl")
    model = torch.nn.Linear(8, 1).to(job.device)
    model = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    job.protect(model=model, optimizer=optimizer)
    for step in range(job.step, 6):
        if "wait in gloo" in sys.argv:
            dist.all_reduce(torch.ones(1))
        dist.all_reduce(inputs := torch.ones(2, 8, device=job.device), group=group)
        model(inputs).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        job.commit()
        if (job.rank, job.generation, step) == (1, 0, 3):
            raise OSError("the first fault")

main()
"""


def test_the_same_holds_for_a_script_that_binds_and_splits_its_groups(
    launch, launcher, emulated_gpus
):
    """Its preamble has already started NCCL, which then reads its variables for the last time."""
    more = ("in the split",) if IS_NEW and not IS_PREVIEW else ()  # only a revocation ends a split
    # Without a revocation, the aborts of a split group and of its parent can wait for each other
    # if a kernel hangs. See "Revoking" in docs/internals/nccl.md.
    arguments = ("wait in gloo",) if IS_PREVIEW else more
    run = launch(script=launcher.script(OWN_GROUPS), arguments=arguments, num_ranks=2).wait()
    assert run.code == 0 and run.generations - 2 == num_deaths(run) == 1 + len(more), run.text()
    assert run.stderr.count("cannot be revoked") == IS_PREVIEW, run.text()
    (line,) = re.findall("training on cuda .*", run.stderr)
    assert f"backend ProcessGroupNCCL{'2' * IS_NEW}, NCCL 2." in line
    if emulated_gpus:
        assert not any(usage.registered_bytes for _, usage in emulator.usages(emulated_gpus))


def test_only_a_script_that_has_imported_resilient_gets_its_settings(launch, launcher):
    script = launcher.script(OWN_GROUPS)
    run = launch(script=script, arguments=("late import", "unmodified"), num_ranks=2).wait()
    assert run.code == 0 and run.stdout.count("None") == 2, run.text()
    run = launch(script=script, arguments=("late import",), num_ranks=2).wait()
    assert run.code == 2 and "move `import resilient`" in run.stderr, run.text()


# ---------------------------------------------------------------- a broken GPU


@needs_gpus(3)
@pytest.mark.slow
def test_a_rank_leaves_its_broken_gpu_for_a_free_one(launch, unbroken):
    parallel = "shard_data=True, max_replicas=2"
    run = on_mesh(launch, parallel, 3, how=("--bad-gpu=1",))
    assert "rank 1 from GPU 1 to GPU 2" in run.stderr and run.generations == 4, run.text()
    assert re.search("local rank 1 is left out: .*same error.* step 4", run.stderr), run.text()
    compare(run.out, unbroken_on_mesh(unbroken, parallel, 2).out, exactly=True, num_untold=1)


@needs_gpus(2)
@pytest.mark.slow
def test_an_error_that_stays_with_a_gpu_is_not_blamed_on_the_script(launch):
    arguments = ("--set=PARALLEL=shard_data=True", "--bad-gpu=1", str(TOY))
    options = ("--interrupt-timeout=2", "--min-world-size=2")
    run = launch(*options, script=SABOTAGE, arguments=arguments, num_ranks=2).wait()
    assert run.code == 70 and run.generations == 4, run.text()
    assert [its["slot"][1] for its in run.effects("ExcludeSlot")] == [1], run.text()
    assert "with this GPU" in run.stderr and "in the script" not in run.stderr, run.text()


# ---------------------------------------------------------------- a full memory


@pytest.fixture
def small_gpus(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("EMULATOR_MEMORY_MIB", "700")


@pytest.mark.parametrize(
    "part", [pytest.param("communicator", marks=only_emulated), slow("set-up"), slow("first-step")]
)
def test_a_survivor_that_is_too_full_is_replaced_and_keeps_its_state(
    launch, unbroken, small_gpus, part
):
    arguments = (f"--full={part}", str(SCRIPT))
    options = (KILL, "--memory-checkpoint-every=0")
    run = launch(*options, script=SABOTAGE, arguments=arguments, num_ranks=2).wait()
    assert run.code == 0 and run.generations == 3 and num_deaths(run) == 1, run.text()
    assert "out of memory" in run.stderr and "in new processes" in run.stderr, run.text()
    assert not run.effects("ExcludeSlot"), run.text()
    assert_same_state(run, unbroken(num_ranks=2))


@pytest.mark.slow
@pytest.mark.parametrize(("fault", "part"), [("kill", "set-up"), ("raise", "first-step")])
def test_the_same_holds_for_a_survivor_with_a_shard(launch, unbroken, monkeypatch, part, fault):
    """After an exception, the shards come from the old processes, and not from a checkpoint."""
    # The new back end also connects the two axes of the mesh that have only one rank.
    monkeypatch.setenv("EMULATOR_MEMORY_MIB", "1700" if IS_NEW else "700")
    parallel = "shard_data=True" + (", copy_every=0" if fault == "raise" else "")
    expected = unbroken_on_mesh(unbroken, parallel, 2)
    run = on_mesh(launch, parallel, 2, f"--inject={fault}:rank=1,step=4", how=(f"--full={part}",))
    assert run.generations == 3 and "in new processes" in run.stderr, run.text()
    compare(run.out, expected.out, exactly=True, num_untold=1)


@only_emulated
def test_a_gpu_that_is_too_small_for_nccl_ends_the_job_and_is_not_blamed(launch, monkeypatch):
    monkeypatch.setenv("EMULATOR_MEMORY_MIB", "8")
    run = launch(num_ranks=2).wait()
    assert run.code == 1 and "out of memory" in run.stderr, run.text()
    assert not run.effects("ExcludeSlot") and "killing rank" not in run.stderr, run.text()


# ---------------------------------------------------------------- what a survivor keeps


def interruptions(count: int) -> list[str]:
    return [f"--inject=raise:rank=1,step={1 + step}" for step in range(count)]


@needs_gpus(2)  # it measures the memory of a whole GPU
@pytest.mark.parametrize(
    ("arguments", "count"), [((), 19), slow(("--graph",), 6), slow(("--compile",), 5)], ids=str
)
def test_recoveries_take_no_more_memory_and_compile_nothing(launch, unbroken, arguments, count):
    """The first recoveries still fill caches, or keep the smaller record of step 1."""
    options = interruptions(count)
    run = recovered(
        launch, unbroken, *options, arguments=arguments, num_ranks=2, generations=1 + count
    )
    for rank in range(2):
        _, _, _, early, *_, last = entries_of(run, rank)
        assert abs(last.pop("outside_bytes") - early.pop("outside_bytes")) <= 8 * MIB
        assert last == early
        assert last["num_contexts"] == 1 and "cuda:nccl" in last["backend"]
        assert bool(last["num_compiled"]) == ("--compile" in arguments)


@only_emulated
@pytest.mark.slow
def test_a_counted_step_reads_only_its_vote(launch, emulated_gpus):
    """The difference between a long and a short run is what the further steps have cost.

    Both runs end in the third epoch, because the first and the last step of an epoch cost more.
    A rank waits only if its GPU is late, so test_speed.py counts the waits on the emulator's clock.
    """
    seen: set[int] = set()
    totals = []
    for num_steps in (22, 29):
        arguments = ("--steps", str(num_steps))
        job = launch("--memory-checkpoint-every=0", arguments=arguments, num_ranks=2)
        assert job.wait().code == 0
        new = {pid: usage for pid, usage in emulator.usages(emulated_gpus) if pid not in seen}
        seen |= new.keys()
        totals.append(sum(usage.to_host_bytes for usage in new.values()))
    per_step = (totals[1] - totals[0]) / (2 * 7)
    assert 16 <= per_step <= 32  # the sum and the verdict, and the loss that the script reads


# ---------------------------------------------------------------- threads and graphs of a script

LOOP = """
import os, pathlib, sys, torch, torch.distributed.checkpoint as dcp, resilient
from tests.support.waiting import wait_at_gate

assert torch.cuda.is_available()
has_spare = pathlib.Path(__file__).with_name("has-spare")
if "RANK" not in set(os.environ):
    has_spare.touch()

@resilient.train
def main(job):
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1).to(job.device))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    job.protect(model=model, optimizer=optimizer)
    for step in range(job.step, 20):
        model(torch.ones(2, 8, device=job.device)).sum().backward()
        if "capture" in sys.argv:
            with torch.cuda.graph(torch.cuda.CUDAGraph()):
                optimizer.step()
        optimizer.step()
        optimizer.zero_grad()
        job.commit()
        if step == 2:
            wait_at_gate(has_spare.exists)
        if step == 5:
            weights = {"weight": model.module.weight.detach().cpu()}
            saved = dcp.async_save(weights, checkpoint_id=sys.argv[-1])
    saved.result()

main()
"""


@needs_gpus(2)
def test_a_thread_of_the_script_uses_the_default_group(launch, launcher, tmp_path):
    """The spare has looked for GPUs before it has got the only one that its rank may see."""
    options, arguments = ("--virtual-local-rank", KILL), (str(tmp_path / "saved"),)
    script, env = launcher.script(LOOP), {"PYTORCH_NVML_BASED_CUDA_CHECK": "0"}  # Lightning sets it
    run = launch(*options, script=script, arguments=arguments, num_ranks=2, env=env).wait()
    assert run.code == 0 and run.generations == 2, run.text()


def test_a_captured_optimizer_step_gets_a_line(launch, launcher):
    run = launch(script=launcher.script(LOOP), arguments=("capture",), num_ranks=2).wait()
    assert run.code == 2 and "capture only" in run.stderr, run.text()


CAPTURES = """
import threading, torch, resilient
from resilient.core.state.copies import slots
from resilient.core.state.copies import pinning
from tests.support.waiting import wait_at_gate

slots._SMALL_BYTES = 0  # as with a real model, a thread pins the memory
may_pin, has_pinned = threading.Event(), threading.Event()

def pin_in_a_capture(*args, pin=pinning.PinnedMemory.pin):
    may_pin.wait()
    try:
        pin(*args)
    finally:
        has_pinned.set()

pinning.PinnedMemory.pin = pin_in_a_capture

@resilient.train
def main(job):
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1).to(job.device))
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    job.protect(model=model, optimizer=optimizer)
    count = torch.zeros((), device=job.device)
    job.mark_handled("count")
    for step in range(job.step, 12):
        (loss := model(torch.ones(2, 8, device=job.device)).sum()).backward()
        optimizer.step()
        optimizer.zero_grad()
        job.log(loss=loss)
        job.commit()
        with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
            count += 1
            if step == 8:
                may_pin.set()
                wait_at_gate(lambda: has_pinned.is_set() or job.rank > 0)
        graph.replay()
    assert count == 12

main()
"""


def test_a_graph_is_captured_while_a_thread_pins_memory(launch, launcher):
    script = launcher.script(CAPTURES)
    run = launch("--memory-checkpoint-every=4", script=script, num_ranks=2).wait()
    assert run.code == 0 and run.generations == 1, run.text()
    assert "memory checkpoints are off" not in run.stderr, run.text()


# ---------------------------------------------------------------- imports that ask for the GPUs

ASKS_NVML = """
import ctypes, os, sys, torch
assert torch.cuda.is_available()
nvml = ctypes.CDLL("libnvidia-ml.so.1")
assert not nvml.nvmlInit_v2()
PID = os.getpid()
for number in range(100):  # the zygote leaves a small package to the workers
    sys.modules[f"{__name__}.part{number}"] = sys.modules[__name__]
with open(__file__ + ".pids", "a") as file:
    print(PID, file=file)
"""
STARTS_TWICE = """
import contextlib, ctypes, os, pathlib, sys, torch
from tests.support.waiting import wait_at_gate

def is_successor_done():
    pids = pathlib.Path(deepspeed.__file__ + ".pids").read_text().split()
    with contextlib.suppress(OSError):
        links = [os.readlink(its) for its in pathlib.Path(f"/proc/{pids[-1]}/fd").iterdir()]
        return len(pids) == 2 and any("eventpoll" in link for link in links)
    return not os.path.exists(f"/proc/{pids[-1]}")

assert not sys.modules["preloaded"].nvml.nvmlDeviceGetCount_v2(ctypes.byref(ctypes.c_uint()))
import deepspeed
weight = torch.ones(1, device="cuda", requires_grad=True)
weight.sum().backward()
torch.optim.SGD([weight], lr=0.1).step()
if deepspeed.PID == os.getpid():
    if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        wait_at_gate(is_successor_done)
    sys.exit(1)
"""


def test_a_package_that_opens_nvml_is_imported_ahead(launcher):
    """Like DeepSpeed, it also opens NVML by itself, and expects it to be open later."""
    (launcher.base / "site-packages").mkdir()
    for name in ("deepspeed", "preloaded"):
        launcher.script(ASKS_NVML, f"site-packages/{name}.py")
    script = launcher.script(STARTS_TWICE, "site-packages/script.py")
    run = launcher("--nproc-per-node=1", "--max-restarts=1", "--preload=preloaded", script)
    assert run.wait() == 0 and "Traceback" not in run.stderr, run.stderr
