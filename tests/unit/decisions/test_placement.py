"""A job whose train function asks for a mesh: who has a place, who waits, and who gives what."""

import math
import random
from collections.abc import Callable

import msgspec
import pytest
from msgspec.structs import replace

from resilient.core.protocol import events as ev
from resilient.core.protocol import installed
from resilient.core.protocol.mesh.parallel import Parallel
from resilient.core.protocol.model import (
    Config,
    Outcome,
    Phase,
    Plan,
    ResumeKind,
    Slot,
    StateCopy,
    Status,
    WaitKind,
    Worker,
    WorkerReport,
)
from resilient.core.protocol.ranks import iterate
from resilient.core.protocol.setbacks import Setbacks
from resilient.core.protocol.storage import Persist, Persisted
from resilient.ext.machines.messages import HealthCheckFailed
from resilient_run.core.decisions.cluster.log import Published
from resilient_run.core.decisions.job import coordinator, failover
from resilient_run.core.decisions.members.placement import show
from resilient_run.core.decisions.members.scale_up import scale_up_due_s
from resilient_run.core.rendezvous import codec
from resilient_run.ext.machines.exchange import with_healthy_ranks
from resilient_run.ext.machines.messages import OpenTrials
from tests.scenarios.scenario import Scenario, show_effect, show_slot

SHARDING_ID = 7
FREE = Parallel(tensor=(2, 1), pipeline=(2, 1), shard_data=True, max_replicas=2)
NO_SPARES = Config(num_spares=0, replace=False)


class World(Scenario):
    """Nodes a, b, ... of two slots each. Processes come up at once, but in the slots of `dies`."""

    def __init__(self, num_nodes: int, parallel: Parallel | None, config: Config) -> None:
        super().__init__()
        self.config = replace(config, max_nodes=max(config.max_nodes, num_nodes))
        self.state = coordinator.initial(self.config)
        self.parallel = parallel
        self.num_incarnations = 0
        self.events: list[tuple[float, ev.Event]] = []
        self.effects: list[ev.Effect] = []
        self.starting: list[Worker] = []
        self.dies: set[Slot] = set()
        self.reason = self.leader = ""
        for name in "abcdefgh"[:num_nodes]:
            self.join(name)
        if self.state.plan is None:
            self.later(config.last_call_s)

    @property
    def plan(self) -> Plan:
        assert self.state.plan is not None
        return self.state.plan

    @property
    def slots(self) -> str:
        return " ".join(show_slot(member.slot) for member in self.plan.members)

    @property
    def idle(self) -> str:
        return " ".join(map(show_slot, self.plan.idle))

    def tell(self, event: ev.Event) -> None:
        self.events.append((self.now_s, event))
        decision = coordinator.step(self.state, event, self.now_s)
        self.state, self.wake_s = decision.state, decision.wake_s
        self.effects += decision.effects
        self.reason = decision.reason
        for effect in decision.effects:
            if isinstance(effect, ev.OpenStore):
                self.tell(ev.StoreOpened(effect.generation, "h", 1, self.leader))
            elif isinstance(effect, ev.StartWorker):
                self.starting.append(effect.worker)
            elif isinstance(effect, ev.KillWorker):
                self.tell(ev.WorkerExited(effect.worker, -9))
        starting, self.starting = self.starting, []
        for worker in starting:
            known = self.state.workers.get(worker)
            if known is not None and known.slot in self.dies:
                self.starting.append(worker)
            else:
                self.tell(ev.WorkerReady(worker, None, self.parallel))

    def later(self, seconds: float) -> None:
        self.now_s += seconds
        self.tell(ev.TimePassed())

    def join(self, node: str) -> None:
        if self.config.max_nodes > 1:  # else nobody can come
            self.num_incarnations += 1
        self.tell(ev.NodeJoined(node, 2, self.num_incarnations))

    def lose(self, node: str) -> None:
        self.tell(ev.NodeLeft(node, "", self.state.incarnations[node]))

    def at(self, slot: str) -> Worker:
        """The worker of the slot, with a rank or without."""
        found = [w for w, k in self.state.workers.items() if k.slot and show_slot(k.slot) == slot]
        assert len(found) == 1, (slot, found)
        return found[0]

    def die(self, *slots: str) -> None:
        for worker in [self.at(slot) for slot in slots]:
            self.tell(ev.WorkerExited(worker, -9))

    def begin(self, step: int) -> None:
        """All have joined, are restored, and have committed the steps before this one."""
        assert self.state.phase is Phase.RESTORING, (self.state.phase, self.reason)
        generation = self.plan.generation
        for member in self.plan.members:
            self.tell(ev.WorkerJoined(member.worker, generation))
        for member in self.plan.members:
            self.tell(ev.WorkerRestored(member.worker, generation))
        self.tell(ev.WorkerStepped(self.plan.members[0].worker, generation, step))
        assert self.state.phase is Phase.RUNNING

    def own(self, rank: int, step: int) -> tuple[StateCopy, ...]:
        """What a rank holds where the data axis is sharded, too."""
        size, sharding_id = self.plan.world_size, SHARDING_ID + self.plan.generation
        return (StateCopy(step, "live", self.plan.generation, rank, size, sharding_id=sharding_id),)

    def with_copy(self, rank: int, step: int) -> tuple[StateCopy, ...]:
        """And the copy of another rank's."""
        size = self.plan.world_size
        (other,) = self.own((rank + size // 2) % size, step)
        return (*self.own(rank, step), replace(other, source="copy"))

    def replica(self, rank: int, step: int) -> tuple[StateCopy, ...]:
        """What it holds where the replicas have the same."""
        pp, dp, tp = self.plan.mesh or (1, 1, 1)
        shard, sharding_id = rank // (dp * tp) * tp + rank % tp, SHARDING_ID + self.plan.generation
        return (
            StateCopy(step, "live", self.plan.generation, shard, pp * tp, sharding_id=sharding_id),
        )

    def out(
        self, step: int, held: Callable[[int, int], tuple[StateCopy, ...]] | None = None
    ) -> None:
        """Whoever is inside comes out with what it holds (default: `replica`)."""
        plan, held = self.plan, held or self.replica
        for rank in iterate(self.state.roster.inside):
            worker = plan.members[rank].worker
            told = ev.WorkerInterrupted(worker, plan.generation, step, held(rank, step))
            self.tell(told)

    def shown(self, kind: type) -> list[str]:
        return [show_effect(effect) for effect in self.effects if isinstance(effect, kind)]


def test_the_first_plan_has_a_mesh() -> None:
    world = World(4, FREE, Config(num_spares=0))
    assert show(world.plan) == "pp 2 x dp 2 x tp 2"
    assert world.slots == "a/0 a/1 c/0 c/1 b/0 b/1 d/0 d/1"
    assert world.plan.first_world_size == 2  # that many parts has a batch
    assert world.plan.parallel == FREE and not world.plan.idle
    assert {w for w, k in world.state.workers.items()} == {m.worker for m in world.plan.members}


def test_from_eight_to_one() -> None:
    world = World(4, FREE, NO_SPARES)
    seen = []
    for number, slots in enumerate(["a/0", "b/1", "c/0 c/1", "d/0 d/1", "a/1"]):
        world.begin(10 * number + 1)
        world.die(*slots.split())
        world.out(10 * number + 1)
        resume_point = world.plan.resume_point
        assert (resume_point.step, resume_point.kind, resume_point.sharding_id) == (
            10 * number + 1, ResumeKind.MEMORY, SHARDING_ID + number,
        )  # fmt: skip
        seen.append((show(world.plan), world.slots, world.idle))
        assert world.plan.first_world_size == 2
    assert seen == [
        ("pp 1 x dp 2 x tp 2, 3 devices idle", "b/0 b/1 c/0 c/1", "a/1 d/0 d/1"),
        ("pp 1 x dp 2 x tp 2, 2 devices idle", "d/0 d/1 c/0 c/1", "a/1 b/0"),
        ("pp 2 x dp 2 x tp 1", "d/0 a/1 d/1 b/0", ""),
        ("pp 1 x dp 2 x tp 1", "a/1 b/0", ""),
        ("pp 1 x dp 1 x tp 1", "b/0", ""),
    ]
    assert not world.shown(ev.KillWorker)


def test_back_to_eight() -> None:
    """Nodes come and go; who has no place waits with its slot, and gets one again."""
    world = World(4, FREE, Config(num_spares=0))
    world.begin(1)
    first = world.slots
    world.lose("c")
    world.out(1)
    assert show(world.plan) == "pp 1 x dp 2 x tp 2, 2 devices idle"
    assert world.idle == "d/0 d/1"
    waiting = {world.at("d/0"), world.at("d/1")}
    assert world.plan.resume_point.source_ranks == (0, 1, 2, 3)
    world.begin(2)
    world.join("c")
    assert world.wake_s == world.config.grow_delay_s * 2
    world.later(world.config.grow_delay_s * 2)
    world.out(5)
    assert show(world.plan) == "pp 2 x dp 2 x tp 2"
    assert sorted(world.slots.split()) == sorted(first.split())
    assert waiting < {member.worker for member in world.plan.members}
    assert (
        world.plan.resume_point.step == 5 and world.plan.resume_point.sharding_id == SHARDING_ID + 1
    )
    world.begin(6)
    assert world.wake_s is None


def test_without_permission_the_mesh_keeps_its_size_but_needs_no_idle_slot() -> None:
    config = Config(num_spares=0, min_world_size=None, min_nodes=2, max_nodes=2)
    world = World(2, Parallel(max_replicas=3), config)
    world.begin(1)
    world.tell(HealthCheckFailed(world.plan.members[0].slot, "bad"))
    world.out(1)
    assert (world.plan.generation, world.plan.world_size) == (1, 3)
    world.begin(2)
    world.tell(HealthCheckFailed(world.plan.members[0].slot, "bad"))
    world.out(2)
    assert world.plan.generation == 1
    assert "2 ranks can continue, but the minimum is 3 (--min-world-size, " in world.reason


def test_who_only_stands_by_interrupts_nobody() -> None:
    """A fifth node makes the mesh no faster: a batch has two parts."""
    world = World(4, FREE, Config(num_spares=0, max_nodes=6))
    world.begin(1)
    world.join("e")
    assert world.wake_s is None
    world.later(10_000)
    assert world.state.phase is Phase.RUNNING
    world.lose("b")
    world.out(2)
    assert show(world.plan) == "pp 2 x dp 2 x tp 2" and "e/0" in world.slots


def test_a_spare_keeps_the_mesh_and_the_places() -> None:
    world = World(4, FREE, Config(num_spares=1))
    world.begin(1)
    before, members = world.slots, world.plan.members
    world.die("b/0")
    world.out(1)
    assert (show(world.plan), world.slots) == ("pp 2 x dp 2 x tp 2", before)
    assert [member.rank for member in world.plan.members if member not in members] == [4]
    assert world.plan.resume_point.source_ranks == (0, 1, 2, 3, 5, 6, 7)


def test_an_idle_slot_takes_over_where_nobody_has_to_be_waited_for() -> None:
    """And the dead one's slot is the idle one then, its process is started again."""
    world = World(2, Parallel(max_replicas=3), Config(num_spares=0))
    assert (world.slots, world.idle) == ("a/0 a/1 b/0", "b/1")
    world.begin(1)
    world.dies = {Slot("b", 0)}
    world.die("b/0")
    world.out(1)
    assert (world.slots, world.idle) == ("a/0 a/1 b/1", "b/0")
    world.begin(2)
    assert world.shown(ev.StartWorker)[-1] == "start w4@b b/0"
    world.dies = set()
    world.later(1)
    assert world.wake_s is None  # the mesh would be no faster with it
    world.die("b/1")
    world.out(2)
    assert (world.slots, world.idle) == ("a/0 a/1 b/0", "b/1")


def test_an_idle_process_that_dies_is_replaced_in_its_slot() -> None:
    world = World(2, Parallel(max_replicas=3), Config(num_spares=0))
    world.begin(1)
    world.die("b/1")
    assert world.state.phase is Phase.RUNNING
    assert world.shown(ev.StartWorker)[-1] == "start w4@b b/1"
    for _ in range(2):
        world.die("b/1")
    assert world.shown(ev.ExcludeSlot) == ["exclude b/1"]
    assert world.state.phase is Phase.RUNNING and len(world.state.unranked) == 0


# ---------------------------------------------------------------- refusals


def test_where_no_mesh_fits_the_job_waits_for_a_node() -> None:
    world = World(2, Parallel(tensor=(2,), pipeline=(2,)), Config(num_spares=0))
    world.begin(1)
    world.lose("b")
    world.out(1, lambda rank, step: world.replica(rank, step) + copy(world, 1 - rank // 2, rank))
    assert world.state.phase is Phase.COLLECTING
    assert "pp=2 x dp=1 x tp=2 needs 2 groups of 2 devices" in world.reason
    assert len(world.state.workers) == 2  # state is kept
    world.join("c")
    assert show(world.plan) == "pp 2 x dp 1 x tp 2" and world.slots == "a/0 a/1 c/0 c/1"
    assert world.plan.resume_point.step == 1 and world.plan.resume_point.source_ranks == (0, 1)


def copy(world: World, stage: int, rank: int) -> tuple[StateCopy, ...]:
    """Of a rank of another stage, in host memory."""
    (held,) = world.replica(stage * 2 + rank % 2, 1)
    return (replace(held, source="copy"),)


def test_a_wait_for_a_node_ends() -> None:
    world = World(2, Parallel(tensor=(2,), pipeline=(2,)), Config(num_spares=0))
    world.begin(1)
    world.lose("b")
    world.out(1, lambda rank, step: world.replica(rank, step) + copy(world, 1 - rank // 2, rank))
    world.later(world.config.min_nodes_timeout_s)
    assert world.state.outcome is Outcome.NODE_LOST
    assert "needs 2 groups of 2 devices" in world.state.ending.reason


def test_a_mesh_that_never_fits_is_the_users_to_mend() -> None:
    world = World(1, Parallel(tensor=(2,), pipeline=(2,)), Config(num_spares=0))
    assert world.state.outcome is Outcome.MISCONFIGURED
    assert "pipeline=1 or wait for 2" in world.state.ending.reason


def test_the_least_world_size_of_the_command_line_counts_too() -> None:
    world = World(2, Parallel(tensor=(2,)), Config(num_spares=0, min_world_size=3))
    world.begin(1)
    world.tell(HealthCheckFailed(Slot("b", 0), "hot"))
    world.out(1)
    assert world.state.phase is Phase.COLLECTING and world.state.waits_for(WaitKind.NODES)
    assert "2 groups of 2 devices" in world.reason and "(min_world_size=3)" in world.reason
    world = World(1, Parallel(max_replicas=1), Config(num_spares=0, min_world_size=2))
    assert world.state.outcome is Outcome.MISCONFIGURED
    assert "min_world_size=2 is never" in world.state.ending.reason


# ---------------------------------------------------------------- who holds what


def test_a_copy_counts_as_what_it_is_a_copy_of() -> None:
    """Stage 1 is gone with its node; its shards are in the memory of stage 0."""
    world = World(2, Parallel(tensor=(2,), pipeline=(2, 1)), NO_SPARES)
    world.begin(1)
    assert show(world.plan) == "pp 1 x dp 2 x tp 2"
    world = World(2, Parallel(tensor=(2,), pipeline=(2, 1), max_replicas=1), NO_SPARES)
    world.begin(1)
    assert world.slots == "a/0 a/1 b/0 b/1" and show(world.plan) == "pp 2 x dp 1 x tp 2"
    world.lose("b")
    world.out(1, lambda rank, step: world.replica(rank, step) + copy(world, 1, rank))
    assert show(world.plan) == "pp 1 x dp 1 x tp 2"
    assert (world.plan.resume_point.step, world.plan.resume_point.source_ranks) == (1, (0, 1))


@pytest.mark.parametrize("may_grow", [False, True])
def test_a_shard_that_is_lost_is_named_by_where_it_was(may_grow: bool) -> None:
    parallel = Parallel(tensor=(2,), pipeline=(2, 1), max_replicas=1)
    world = World(2, parallel, replace(NO_SPARES, max_nodes=3 if may_grow else 2))
    world.begin(1)
    world.state = replace(world.state, is_young=False)  # it would begin again otherwise
    world.lose("b")
    world.out(1)
    assert world.state.outcome is Outcome.UNRECOVERABLE
    assert world.state.ending.reason.startswith(
        "shards 2, 3 of 4 (pp 1, dp 0, tp 0; pp 1, dp 0, tp 1 of pp 2 x dp 1 x tp 2) are lost"
    )
    assert "copy_every" in world.state.ending.reason


def stages_on_four_nodes() -> World:
    """Stage 0 on a and b, stage 1 on c and d; then a and b lose a slot each: without a group of
    two left there, c and d have all places. What stage 0 holds is in the two that have none."""
    parallel = Parallel(tensor=(2,), pipeline=(2, 1), max_replicas=2)
    world = World(4, parallel, NO_SPARES)
    assert world.slots == "a/0 a/1 c/0 c/1 b/0 b/1 d/0 d/1"
    world.begin(1)
    world.die("a/1", "c/0")
    world.out(1)
    return world


def test_who_has_no_place_gives_what_nobody_else_holds() -> None:
    world = stages_on_four_nodes()
    plan = world.plan
    assert show(plan) == "pp 1 x dp 2 x tp 2, 2 devices idle" and world.idle == "a/0 c/1"
    assert sorted(world.slots.split()) == ["b/0", "b/1", "d/0", "d/1"]
    assert plan.donors == ((world.at("a/0"), 0), (world.at("c/1"), 1))
    assert (plan.resume_point.step, plan.resume_point.sharding_id) == (1, SHARDING_ID)
    assert plan.resume_point.source_ranks == (0, 1, 2, 3)
    world.begin(2)
    assert world.state.phase is Phase.RUNNING
    # They hold it still, and are not asked for what is older than what the others have.
    world.die("b/1")
    world.out(2)
    assert world.plan.resume_point.step == 2 and not world.plan.donors


@pytest.mark.parametrize("what", ["process", "node"])
def test_a_donor_that_goes_ends_the_generation(what: str) -> None:
    """The rank that it was to give to would wait for ever; and donors are told of an abort."""
    world = stages_on_four_nodes()
    donors = [worker for worker, _ in world.plan.donors]
    if what == "process":
        world.die("a/0")
    else:
        world.lose("a")
    assert world.state.phase is Phase.STOPPING
    aborted = [effect for effect in world.effects if isinstance(effect, ev.AbortGeneration)]
    assert donors[1] in aborted[-1].workers and donors[0] not in aborted[-1].workers
    assert len(aborted[-1].workers) == 5


def fill_memories(world: World, step: int) -> None:
    """Let each node report its own shards, and those of the previous node."""
    plan, nodes = world.plan, sorted(world.plan.nodes)
    for index, node in enumerate(nodes):
        ranks = (*plan.ranks_on(node), *plan.ranks_on(nodes[index - 1]))
        held = tuple(replace(world.own(rank, step)[0], source="memory") for rank in ranks)
        world.tell(ev.CheckpointsInMemory(node, held))


@pytest.mark.parametrize("is_dead", [False, True])
def test_a_standby_node_replaces_a_node_with_one_bad_device(is_dead: bool) -> None:
    config = Config(num_spares=0, min_nodes=2, min_world_size=None, max_deaths_per_slot=1)
    world = World(2, Parallel(shard_data=True), config)
    world.begin(40)
    world.join("c")
    fill_memories(world, 36)
    if is_dead:
        world.die("b/1")
    else:
        world.tell(HealthCheckFailed(Slot("b", 1), "too hot"))
    world.out(40, world.own)
    assert world.slots == "a/0 a/1 c/0 c/1"
    assert world.plan.resume_point.step == (36 if is_dead else 40)
    world.begin(41)
    assert world.state.excluded == {Slot("b", 1)} and not world.state[OpenTrials].suspects


def test_an_equally_fast_mesh_does_not_drop_a_node_below_the_minimum() -> None:
    world = World(3, Parallel(max_replicas=6), replace(NO_SPARES, min_nodes=3))
    world.begin(5)
    world.state = replace(world.state, parallel=Parallel(max_replicas=4))
    world.dies = {Slot("c", 0), Slot("c", 1)}
    world.die("c/0", "c/1")
    world.out(5)
    assert world.state.phase is Phase.COLLECTING and len(world.starting) == 2


@pytest.mark.parametrize("source", ["live", "memory"])
def test_a_node_with_only_an_idle_worker_keeps_its_state(source: str) -> None:
    world = World(1, Parallel(max_replicas=1), replace(NO_SPARES, max_nodes=2))
    world.begin(5)
    held = (replace(world.own(0, 5)[0], source=source),)
    idle = WorkerReport(world.at("a/1"), Status.READY, Slot("a", 1))
    old = WorkerReport(world.at("a/0"), Status.READY, Slot("a", 0), 0, 5, held)
    workers, in_memory = ((old, idle), ()) if source == "live" else ((idle,), held)
    world.tell(ev.NodeJoined("a", 2, 2, workers, in_memory=in_memory))
    assert (world.plan.generation, world.plan.resume_point.step) == (1, 5)


def test_a_node_without_ranks_gives_its_memory_checkpoints() -> None:
    world = World(3, Parallel(tensor=(2,), shard_data=True), NO_SPARES)
    world.begin(5)
    fill_memories(world, 4)
    world.lose("a")
    world.die("b/1")
    world.out(5, world.own)
    assert world.slots == "c/0 c/1" and world.plan.resume_point.step == 4
    assert world.plan.donors == ((world.at("b/0"), 0),)


def test_a_memory_checkpoint_wins_over_an_older_state_of_the_workers() -> None:
    world = World(2, Parallel(shard_data=True), NO_SPARES)
    world.begin(5)
    fill_memories(world, 4)
    world.lose("b")
    world.out(5, lambda rank, step: (*world.own(rank, step), StateCopy(1, sharding_id=3)))
    assert (world.plan.generation, world.plan.resume_point.step) == (1, 4)


def test_a_job_that_has_sharded_its_state_itself_gets_a_mesh() -> None:
    world = World(2, None, NO_SPARES)
    assert world.plan.mesh is None
    world.begin(5)
    fill_memories(world, 4)
    world.die("a/1")
    world.out(5, world.own)
    assert (world.plan.mesh, world.plan.resume_point.step) == ((1, 3, 1), 4)
    assert world.slots == "a/0 b/1 b/0" and world.plan.first_world_size == 4


def test_a_job_that_cannot_continue_writes_its_peer_checkpoint_to_disk() -> None:
    world = World(2, Parallel(tensor=(2,), pipeline=(2,)), Config(num_spares=0, is_durable=True))
    world.begin(5)
    fill_memories(world, 4)
    world.lose("b")
    world.out(5, world.own)
    world.later(world.config.min_nodes_timeout_s)
    (persist,) = (effect for effect in world.effects if isinstance(effect, Persist))
    assert (persist.worker.node, persist.step, persist.shards) == ("a", 4, (0, 1, 2, 3))


@pytest.mark.parametrize("has_written", [False, True])
@pytest.mark.parametrize("has_replica", [False, True])
def test_a_worker_dies_while_the_last_step_is_written(has_replica: bool, has_written: bool) -> None:
    world = World(2, Parallel(tensor=(2,)), Config(num_spares=0, is_durable=True))
    world.begin(5)
    fill_memories(world, 4)
    world.tell(ev.DrainRequested(15))
    world.out(5, world.replica if has_replica else world.own)
    first = [effect for effect in world.effects if isinstance(effect, Persist)]
    (dying,) = (persist.worker for persist in first if persist.shards == (1,))
    if has_written:
        world.tell(Persisted(dying, None, "", first[0].attempt))
    world.tell(ev.WorkerExited(dying, -9))
    again = [effect for effect in world.effects if isinstance(effect, Persist)][len(first) :]
    if has_written:
        assert again == []
        return
    assert {persist.step for persist in again} == {5 if has_replica else 4}
    shards = sorted(shard for persist in again for shard in persist.shards)
    assert shards == list(range(len(first))) and dying not in {its.worker for its in again}
    assert {persist.attempt for persist in again}.isdisjoint(its.attempt for its in first)
    sources = {its.source for persist in again for its in persist.copies}
    assert sources == {"live" if has_replica else "memory"}
    for persist in again:  # late answers to the first attempt do not count
        world.tell(Persisted(persist.worker, None, "", first[0].attempt))
    assert world.state.phase is Phase.COLLECTING
    world.tell(Persisted(again[-1].worker, None, "the disk is full", again[-1].attempt))
    assert world.state.phase is Phase.COLLECTING  # the job tries again while it has time
    world.later(world.config.grace_s)
    assert world.state.outcome is Outcome.NOT_SAVED
    assert "the disk is full" in world.state.ending.reason


def test_the_id_of_a_write_attempt_depends_on_the_clock() -> None:
    """Otherwise a new leader could reuse an id of the old leader, and mix their shards."""
    attempts = []
    for delay_s in (0.0, 0.5):
        world = World(2, Parallel(tensor=(2,)), Config(num_spares=0, is_durable=True))
        world.begin(5)
        world.later(delay_s)
        world.tell(ev.DrainRequested(15))
        world.out(5, world.own)
        attempts += {effect.attempt for effect in world.effects if isinstance(effect, Persist)}
    old, new = attempts
    assert old != new


def test_all_shards_of_the_last_step_come_from_memory_if_one_of_them_must() -> None:
    """The script may have written to its tensors after the memory checkpoint of the same step."""
    world = World(2, Parallel(tensor=(2,)), Config(num_spares=0, is_durable=True))
    world.begin(5)
    held = tuple(replace(world.own(rank, 5)[0], source="memory") for rank in range(4))
    world.tell(ev.CheckpointsInMemory("b", held))
    world.tell(ev.DrainRequested(15))
    world.die("b/0")
    world.out(5, world.own)
    (persist,) = (effect for effect in world.effects if isinstance(effect, Persist))
    assert (persist.worker.node, persist.copies) == ("b", held)


def test_a_section_that_the_job_has_given_up_does_not_come_back() -> None:
    world = World(2, Parallel(tensor=(2,)), Config(num_spares=0))
    world.begin(5)
    held = (world.replica(rank, 5)[0] for rank in range(2))
    late = tuple(replace(its, source="memory", num_sections=1) for its in held)
    world.die("b/0")
    world.out(5)
    world.tell(ev.CheckpointsInMemory("b", late))
    world.die("b/1")
    world.out(5)
    assert (world.plan.generation, world.plan.resume_point.version) == (2, (5, 0))


def test_an_older_step_is_named_where_only_it_is_whole() -> None:
    """Shards of one step count only with those of the same tables."""
    world = World(2, Parallel(tensor=(2,)), NO_SPARES)
    world.begin(1)
    world.die("b/1")

    def held(rank: int, step: int) -> tuple[StateCopy, ...]:
        (own,) = world.replica(rank, step)
        return (replace(own, sharding_id=own.sharding_id + rank % 2, step=2), replace(own, step=1))

    world.out(2, held)
    assert (world.plan.resume_point.step, world.plan.resume_point.sharding_id) == (1, SHARDING_ID)


# ---------------------------------------------------------------- leaders and journals


def inventories(world: World) -> list[ev.NodeJoined]:
    found = []
    for node, num_slots in sorted(world.state.nodes.items()):
        workers = tuple(
            WorkerReport(worker, known.status, known.slot, known.generation, 1, known.state_copies)
            for worker, known in sorted(world.state.workers.items())
            if worker.node == node
        )
        inc = world.state.incarnations[node]
        found.append(ev.NodeJoined(node, num_slots, inc, workers, 2, None, True, world.parallel))
    return found


def test_faults_in_new_steps_are_counted_also_by_a_new_leader() -> None:
    world = World(2, Parallel(shard_data=True), Config(num_spares=0, time_between_faults_s=9))
    # The second fault hits the repeated steps.
    for step, copied_step in (50, 40), (45, 42), (60, 60), (90, 70):
        known = Published(world.plan, {}, world.state.incarnations, failover.archive(world.state))
        world.begin(step)
        read = codec.decode(codec.encode(known))
        inputs = failover.FailoverInputs(read, tuple(inventories(world)))
        world.state = failover.resume(world.config, inputs, 0.0).state
        world.tell(ev.StoreOpened(world.plan.generation + 1, "h", 1))
        fill_memories(world, copied_step)
        world.die("a/1")
        world.out(step, world.own)
        assert world.plan.resume_point.step == copied_step
    assert world.plan.resume_point.faults == Setbacks((50, 60, 90), 0, 9)


def test_a_new_leader_knows_the_mesh() -> None:
    world = stages_on_four_nodes()
    world.begin(2)
    known = Published(world.plan, {}, world.state.incarnations, failover.archive(world.state))
    read = codec.decode(codec.encode(known))
    assert isinstance(read, Published) and read.plan == world.plan
    for published in (known, read):
        inputs = failover.FailoverInputs(published, tuple(inventories(world)))
        resumed = failover.resume(world.config, inputs, 0.0)
        assert resumed.state.parallel == world.parallel
        assert resumed.state.plan == world.plan and not resumed.events
        assert resumed.state.unranked.keys() == world.state.unranked.keys()
        assert {k.slot for k in resumed.state.unranked.values()} == set(world.plan.idle)


def test_a_new_leader_before_the_first_plan_is_told_of_the_mesh() -> None:
    world = World(2, FREE, Config(num_spares=0))
    state = coordinator.initial(world.config)
    for joined in inventories(world):
        state = coordinator.step(state, joined, 0.0).state
    assert state.parallel == FREE and state.managed


def test_what_happened_can_be_decided_again() -> None:
    """From the journal's lines."""
    world = stages_on_four_nodes()
    state, effects = coordinator.initial(world.config), []
    for now_s, event in world.events:
        read = msgspec.json.decode(msgspec.json.encode(event), type=installed.Event)
        decision = coordinator.step(state, read, now_s)
        state = decision.state
        effects += decision.effects
    assert state == world.state
    assert effects == world.effects


# ---------------------------------------------------------------- whatever happens


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(60))
def test_whatever_happens_every_place_is_filled_and_nothing_is_lost_without_need(seed: int) -> None:
    rng = random.Random(seed)
    parallel = Parallel(
        tensor=rng.choice([(1,), (2,), (2, 1)]),
        pipeline=rng.choice([(1,), (2, 1), (3, 2, 1)]),
        shard_data=rng.random() < 0.5,
        max_replicas=rng.choice([None, 2, 3]),
    )
    config = Config(num_spares=rng.choice([0, 1]), replace=rng.random() < 0.6, max_nodes=6)
    world = World(rng.randint(2, 4), parallel, config)
    for step in range(1, 9):
        if world.state.phase is not Phase.RESTORING:
            break
        check(world)
        world.begin(step)
        slots = [show_slot(k.slot) for k in world.state.workers.values() if k.slot]
        for _ in range(rng.randint(1, 2)):
            kind = rng.choice(["die", "die", "lose", "join", "grow"])
            if kind == "die" and (slot := rng.choice(slots)) in places(world):
                world.die(slot)
            elif kind == "lose" and len(world.state.nodes) > 1:
                world.lose(rng.choice(sorted(world.state.nodes)))
            elif kind == "join" and (gone := sorted({*"abcdef"} - world.state.nodes.keys())):
                world.join(rng.choice(gone))
            elif kind == "grow":
                world.later(10_000)
        if world.state.phase is Phase.RUNNING:
            members = world.plan.members
            world.die(show_slot(rng.choice(members).slot))
        before = world.plan
        held = world.with_copy if parallel.shard_data else world.replica
        world.out(step, held)
        if world.state.phase is Phase.COLLECTING:
            world.later(config.rendezvous_timeout_s)
        if world.plan is not before and world.plan.resume_point.kind is ResumeKind.INITIAL:
            break  # a shard is lost, and these nodes have no memory checkpoints
        if world.plan is not before:
            assert world.plan.resume_point.step == step


def places(world: World) -> set[str]:
    return {show_slot(k.slot) for k in world.state.workers.values() if k.slot}


def check(world: World) -> None:
    plan, state = world.plan, world.state
    assert plan.mesh is not None and plan.world_size == math.prod(plan.mesh)
    taken = [member.slot for member in plan.members]
    assert [member.rank for member in plan.members] == list(range(plan.world_size))
    assert len({*taken, *plan.idle}) == len(taken) + len(plan.idle)
    assert {slot.node for slot in (*taken, *plan.idle)} <= state.nodes.keys()
    tp = plan.mesh[2]
    for first in range(0, plan.world_size, tp):
        assert len({slot.node for slot in taken[first : first + tp]}) == 1
    workers = [member.worker for member in plan.members]
    assert len(set(workers)) == len(workers) and not {*workers} & state.unranked.keys()
    slotted = [k.slot for k in state.unranked.values() if k.slot and k.slot.node in plan.nodes]
    assert len(set(slotted)) == len(slotted) and {*slotted} <= {*plan.idle}
    for donor, rank in plan.donors:
        assert donor in state.unranked and rank in plan.resume_point.source_ranks
    found = {
        state_copy.shard
        for known in state.unranked.values()
        for state_copy in known.state_copies
        if (state_copy.step, state_copy.sharding_id)
        == (plan.resume_point.step, plan.resume_point.sharding_id)
    }
    assert found or not plan.donors


def test_a_job_with_a_fixed_size_keeps_its_mesh() -> None:
    world = World(2, FREE, Config(num_spares=0, max_nodes=4))
    mesh = world.plan.mesh
    world.tell(ev.SizeFixed(world.at("a/0"), 0))
    world.begin(1)
    world.lose("b")
    world.out(5, world.with_copy)
    assert world.state.waits_for(WaitKind.NODES)
    for node in "cde":
        world.join(node)
    world.begin(6)
    world.die("c/0")
    world.out(7, world.with_copy)
    assert (world.plan.generation, world.plan.mesh) == (2, mesh)


@pytest.mark.parametrize("parallel", [None, FREE])
def test_the_first_ranks_follow_the_node_ranks_and_not_the_names(parallel: Parallel | None) -> None:
    world = World(0, parallel, replace(NO_SPARES, min_nodes=2, max_nodes=2))
    world.tell(ev.NodeJoined("a", 2, 1, node_rank=1))
    world.tell(ev.NodeJoined("b", 2, 2))
    assert world.state.phase is Phase.RESTORING and list(world.plan.nodes) == ["b", "a"]


def test_the_idle_nodes_of_a_mesh_help_to_pay_for_a_scale_up() -> None:
    world = World(4, FREE, Config(num_spares=0, adapts_growth=True))
    world.begin(1)
    world.lose("c")
    world.out(1)
    assert world.idle == "d/0 d/1"
    world.now_s += 12
    world.begin(2)
    world.join("e")
    assert scale_up_due_s(world.state) == 12 * 4 / (2 + 2)


def in_racks(racks: str, parallel: Parallel | None, max_nodes: int) -> World:
    """Return a job on the nodes a, b, ... in these racks, which have all come before its start."""
    world = World(0, parallel, Config(num_spares=0, min_nodes=max_nodes, max_nodes=max_nodes))
    pairs = enumerate(zip("abcdefgh", racks, strict=False), 1)
    *early, last = (ev.NodeJoined(node, 2, number, rack=rack) for number, (node, rack) in pairs)
    world.state = coordinator.note(world.state, early, 0.0)[0].state
    world.tell(last)
    world.tell(ev.StoreOpened(0, "h", 1))
    world.begin(1)
    return world


@pytest.mark.parametrize("parallel", [None, Parallel(shard_data=4)])
def test_each_rack_replaces_its_own_nodes(parallel: Parallel | None) -> None:
    world = in_racks("yxyxyx", parallel, 4)
    assert "".join(world.plan.nodes) == "bdac"
    world.lose("d")
    world.lose("a")
    world.out(5)
    assert "".join(world.plan.nodes) == "bfec"


def test_a_replacement_from_another_rack_comes_from_the_smallest() -> None:
    world = in_racks("xxxyyzz", None, 4)
    assert "".join(world.plan.nodes) == "abde"
    world.lose("e")
    world.out(5)
    assert "".join(world.plan.nodes) == "abdf"


@pytest.mark.parametrize(("racks", "nodes"), [("xxyyz", "abcd"), ("xxyyy", "abed")])
def test_only_an_idle_node_of_the_same_rack_saves_the_wait_for_a_worker(racks, nodes) -> None:
    world = in_racks(racks, Parallel(max_replicas=8), 5)
    assert "".join(world.plan.nodes) == "abcd"
    world.die("c/0", "c/1")
    world.out(5)
    assert "".join(world.plan.nodes) == nodes


def test_ranks_are_exchanged_within_their_rack() -> None:
    state = in_racks("xxxyyy", None, 6).state
    assert {move.target.node for move in with_healthy_ranks(state, frozenset({2}))} == {"c"}


def test_a_drained_leader_serves_its_store_until_the_first_step() -> None:
    world = in_racks("xxx", None, 2)
    world.leader = "a"
    world.tell(ev.StoreOpened(1, "h", 1, "a"))
    world.tell(ev.ReleaseRequested("a", "b", 1))
    world.out(5)
    assert "a" not in world.plan.nodes and not world.shown(ev.Release)
    world.begin(6)
    assert world.shown(ev.Release) == ["release a"]
