"""With `--arena yes`, the state on a GPU outlives its process.

The emulator assumes that exported memory survives. So only real GPUs can show this. An arena has
only a committed step, so the jobs that recover from one commit each step.
"""

import pytest

from resilient_run.ext.arena import gpu_keeper
from tests.ext.machines.jobs.test_health import Probe
from tests.gpu.conftest import needs_gpus, only_emulated
from tests.jobs.recovery.harness import assert_same_state
from tests.jobs.recovery.sharding import test_shards as shards
from tests.jobs.recovery.sharding.test_shards import LARGE, NO_COPIES, SCRIPT, whole

__all__ = ["whole"]  # the fixture

pytestmark = pytest.mark.gpu
ON = "--arena=yes"
ALL_COMMITS = {"PET_COMMITS": "all"}

SET_UP = """
        from resilient.errors import CheckpointError, CheckpointMissing
        from resilient.ext.arena.node_arenas import NodeArenas
        from resilient.ext.arena import arena as module
        from resilient_run.ext.arena.gpu_keeper import GpuKeeper
        from tests.ext.arena.components.test_arena import LABEL, in_killed_process, sealed
        node, gpu, MIB = NodeArenas.create(), torch.device("cuda", 0), 1 << 20
        node.keeper_path = GpuKeeper().path
        def begin(arena):
            assert arena.serve(gpu, 0)
            large = {str(i): torch.ones(3 * MIB, device=gpu) for i in range(4)}
            return large | {"small": torch.ones(3, device=gpu), "step": torch.tensor(7)}
        def free_bytes():
            torch.cuda.empty_cache()
            return torch.cuda.mem_get_info()[0]
"""


@needs_gpus(2)
def test_a_shard_survives_a_kill_a_sticky_error_and_the_death_of_all_ranks(launch, whole):
    faults = ("next-kill:before:1:3", "next-assert:before:0:6", "next-kill:batch:all:9")
    run = shards.broken(launch, whole, 2, *faults, more=(LARGE,), copies=NO_COPIES, env=ALL_COMMITS)
    assert [point["step"] for point in shards.resume_points_of(run)] == [3, 6, 9]
    assert shards.large_bytes_copied(run) == [0] * 4


@needs_gpus(2)
@pytest.mark.slow
def test_an_arena_is_given_up_if_its_gpu_is_full_or_fails_a_check(launch, launcher, whole):
    faults = "next-kill:batch:1:7", "full:set-up:1:7", "next-gated-kill:batch:1:12"
    arguments, probe = (LARGE, *(f"--fault={its}" for its in faults)), Probe(launcher, "probe")
    options = ON, "--memory-checkpoint-every=5", "--hang-timeout=off", *probe.options
    job = launch(*options, script=SCRIPT, arguments=arguments, num_ranks=2, env=ALL_COMMITS)
    job.wait_until((job.out / "at-gate").exists, "step 12 is sealed")
    probe.say(("exclude", 1))
    job.wait_until(lambda: job.process.events("HealthCheckFailed"), "the check fails")
    probe.say()
    job.wait_until(lambda: job.process.events("HealthRestored"), "the check passes")
    (job.out / "open").touch()
    run = job.wait()
    assert run.code == 0, run.text()
    assert [point["step"] for point in shards.resume_points_of(run)] == [7, 5, 10], run.text()
    assert_same_state(run, whole(LARGE, num_ranks=2))


@only_emulated
def test_the_probe_finds_a_driver_that_loses_the_memory(monkeypatch):
    monkeypatch.setenv("EMULATOR_FORGETS", "1")
    with pytest.raises(OSError, match="other values"):
        gpu_keeper.start_if_possible()


@only_emulated
def test_the_probe_finds_that_torch_prefers_fabric_handles(monkeypatch):
    monkeypatch.setenv("EMULATOR_FABRIC", "1")
    with pytest.raises(OSError, match="fabric"):
        gpu_keeper.start_if_possible()


@only_emulated
@pytest.mark.slow
def test_a_job_continues_without_an_arena_then(launch, whole):
    arguments = LARGE, "--fault=kill:before:1:11"
    options = ON, "--memory-checkpoint-every=8"
    env = {"EMULATOR_FORGETS": "1"}
    run = launch(*options, script=SCRIPT, arguments=arguments, num_ranks=2, env=env).wait()
    assert run.code == 0 and run.stderr.count("--arena is off") == 1, run.text()
    assert [point["step"] for point in shards.resume_points_of(run)] == [8]
    assert_same_state(run, whole(LARGE, num_ranks=2))


@only_emulated
def test_a_seal_counts_when_the_gpu_has_reached_it_with_a_good_verdict(python):
    python(f"""{SET_UP}
        from msgspec.structs import replace
        from tests.gpu.record_checks import stopped_gpu
        def step(arena, state, number, is_good):
            gate = torch.full((), int(is_good is not False), device=gpu)
            verdict = None if is_good is None else module.Verdict(gate)
            state["0"] += gate
            state["small"] += gate
            snapshot = module.StateSnapshot(number, parameters=state)
            snapshot.others["new"] = torch.full([2], number, device=gpu)
            label = replace(LABEL, step=number)
            arena.seal(label, snapshot, module.WriteWatch(state), None, verdict)
        def die(arena):
            state = begin(arena)
            for number in range(2, 7):
                step(arena, state, number, True)
            torch.cuda.synchronize()
            with stopped_gpu():
                step(arena, state, 7, is_good)
                if not arrives:
                    os.kill(os.getpid(), 9)
        def check(arena):
            assert [label.step for label in arena.labels()] == steps
            for label in arena.labels():
                tensors = arena.open(label).tensors
                assert all(tensors[name].eq(label.step).all() for name in ("0", "small", "new"))
        cases = (True, True, [7]), (True, False, [6]), (False, True, [6]), (None, False, [])
        for is_good, arrives, steps in cases:
            in_killed_process(node, die)
            in_killed_process(node, check)
            node.sweep(lambda label: False)
    """)


def test_no_memory_leaks_and_no_address_changes(python):
    python(f"""{SET_UP}
        in_killed_process(node, lambda arena: sealed(arena, begin(arena)))
        early = torch.zeros(5 * MIB, device=gpu)  # it is in no expandable segment
        arena, with_orphan = module.Arena(node), free_bytes()
        assert all(tensor.eq(1).all() for tensor in map(arena.open(LABEL).tensors.get, "0123"))
        node.distrust(lambda record: True)
        arena.serve(gpu, 0)
        assert free_bytes() >= with_orphan + 48 * MIB

        state, graph = begin(arena), torch.cuda.CUDAGraph()
        with torch.cuda.graph(graph):
            state["3"] += 1
        address = state["3"].data_ptr()
        assert arena.take_in(state).keys() == set("0123") and state["3"].data_ptr() == address
        graph.replay()
        assert state["3"].eq(2).all()

        before = free_bytes()
        for name in "012" * 3:
            state[name] = state[name] + 1
            sealed(arena, sealed(arena, state))
        assert free_bytes() >= before - 44 * MIB  # two pages, and the copies

        module.MAX_COPIED_BYTES = MIB
        with pytest.raises(CheckpointError, match="no expandable segment"):
            sealed(arena, state | {{"early": early}})
    """)
