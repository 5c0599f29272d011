"""The faults of a simulated run, and the cluster and the job in which they happen. Both come from a
seed.

Each run uses only a few kinds of faults, at its own rates. So some runs have only network faults,
and in others the leader fails again and again (Groce et al., "Swarm Testing", 2012). All faults of
a run are drawn before it begins, and they name their targets by index. So a failing run can be
repeated with fewer faults, and the remaining ones keep their meaning.
"""

import dataclasses
from dataclasses import dataclass
from random import Random

from msgspec.structs import replace

from resilient.core.protocol.mesh.parallel import Parallel
from resilient.core.protocol.model import Config
from resilient.ext.machines.messages import MachineConfig
from resilient.ext.nan.messages import NanConfig

HURT_S = 300.0
"""Faults only happen before this time. Then everything is repaired."""

PHASES = ("stopping", "collecting", "restoring", "failover", "publishing")
"""What a fault may wait for: a phase of a recovery, a new leader, or the publication of a plan."""


@dataclass(frozen=True)
class InjectedFault:
    """One fault.

    Attributes:
        at_s: when the fault happens. With `when`, it waits for this phase from then on.
        node: index of the affected node. Faults of the leader ignore it.
        slot: index of the affected slot on this node.
        duration_s: how long the fault lasts, or after what time a lost node returns.
        arg: a further value that some kinds need: an exit code, a set of nodes as bits, or another
            node.
        when: one of PHASES, or "".
    """

    kind: str
    at_s: float
    node: int = 0
    slot: int = 0
    duration_s: float = 0.0
    arg: int = 0
    when: str = ""


WORKER_KINDS = ("crash", "hang", "stop", "raise", "collective", "slow", "unkillable")
NODE_KINDS = ("power", "panic", "rename", "pause", "flap", "leave", "leader", "burst")
NETWORK_KINDS = (
    "outage",
    "compact",
    "requests",
    "answers",
    "cutoff",
    "split",
    "orphans",
    "datacut",
    "delay",
)
START_KINDS = ("badstart", "slowstart", "stuckstart")
KINDS = (*WORKER_KINDS, *NODE_KINDS, *NETWORK_KINDS, *START_KINDS, "health")
RARE_KINDS = ("isolate", "signal", "unfit", "zygote", "lag", "once", "writer")
"""A run has at most three of these faults, because several of them may end the job or slow down all
of its recoveries."""
ENDING_KINDS = ("drain", "bug")
"""These faults end the job. A run rarely has one of them, and never more than one."""
DISK_KINDS = ("full", "damage", "ioerror")
"""These faults need a checkpoint directory."""
MACHINE_KINDS = ("link", "mount", "device", "flaky")
"""One machine is broken, although its agent lives."""
BUG_KINDS = ("deadlock", "bug", "crashbug", "leak", "race")
"""The bugs of a script that look like these faults, in the same order. The last one is an error of
all ranks that always comes first on the same node."""
VARIANTS = {"device": "erratic", "leak": "wear"}
"""A machine whose ranks crash in another way each time, and an error that stays with a process."""
NAN_KINDS = ("nan", "nandevice", "nandata")
"""A gradient has a NaN: once, in each step of one slot, or whenever the job makes one step."""
FOR_EVER_S = 1e6

_TRIGGERED = (
    "crash",
    "hang",
    "power",
    "panic",
    "pause",
    "leader",
    "cutoff",
    "answers",
    "outage",
    "wipe",
    "isolate",
    "signal",
)
"""The kinds of faults that may wait for a phase."""


def draw(seed: int, num_nodes: int) -> tuple[InjectedFault, ...]:
    """Return the faults of this seed, sorted by time."""
    rng = Random(f"{seed}/faults")
    kinds = rng.sample(KINDS, rng.choice([1, 2, 3, 5, 8]))
    gap_s = rng.choice([5.0, 12.0, 30.0, 60.0])
    triggered = rng.choice([0.0, 0.3, 0.6])
    faults = []
    at_s = rng.uniform(1.0, 2 * gap_s)
    while at_s < HURT_S:
        faults.append(_one(rng, rng.choice(kinds), at_s, num_nodes, triggered))
        at_s += rng.expovariate(1 / gap_s)
    if rng.random() < 0.2:
        kind = rng.choice(ENDING_KINDS)
        faults.append(_one(rng, kind, rng.uniform(20.0, HURT_S), num_nodes, triggered))
    rng = Random(f"{seed}/rare")
    rare = rng.choices(RARE_KINDS, k=rng.choice([0, 0, 1, 3]))
    faults += [_one(rng, kind, rng.uniform(5.0, HURT_S), num_nodes, triggered) for kind in rare]
    return tuple(sorted(faults, key=lambda fault: (fault.at_s, fault.kind)))


def draw_wipes(seed: int, num_nodes: int) -> tuple[InjectedFault, ...]:
    """Return the additional faults of a job with memory checkpoints, in which all ranks die."""
    rng = Random(f"{seed}/wipes")
    times_s = [rng.uniform(10.0, HURT_S) for _ in range(rng.choice([2, 5, 12]))]
    return tuple(_one(rng, "wipe", at_s, num_nodes, 0.3) for at_s in times_s)


def draw_for_disk(seed: int, num_nodes: int, *, may_stop: bool) -> tuple[InjectedFault, ...]:
    """Return the additional faults of a job with a checkpoint directory.

    A job reads a checkpoint only at its start or after all ranks have died, and writes its last
    step only at its end. So these faults come together with such events.
    """
    rng = Random(f"{seed}/disk")
    faults = []
    for kind in rng.choices(DISK_KINDS, k=rng.choice([0, 1, 2, 4])):
        at_s = rng.choice([0.001, rng.uniform(10.0, HURT_S - 1), rng.uniform(10.0, HURT_S - 1)])
        faults.append(_one(rng, kind, at_s, num_nodes, 0.0))
        if kind != "full" and at_s > 1:
            faults.append(_one(rng, "wipe", at_s + 0.01, num_nodes, 0.0))
    if may_stop and rng.random() < 0.3:
        at_s = rng.uniform(10.0, HURT_S - 10)
        faults.append(_one(rng, "drain", at_s, num_nodes, 0.0))
        kind = rng.choice(["wipe", "wipe", "hang", "orphans", "leader", "split"])
        faults.append(_one(rng, kind, at_s + rng.choice([-9.0, 0.05, 0.3, 3.0]), num_nodes, 0.0))
    return tuple(faults)


def draw_all(seed: int, chosen: Settings, *, with_disk: bool = True) -> list[InjectedFault]:
    """Return all faults of this seed for this job, sorted by time."""
    num_nodes = len(chosen.slots)
    faults = [*draw(seed, num_nodes), *(draw_wipes(seed, num_nodes) if chosen.memory_steps else ())]
    if with_disk and chosen.config.is_durable:
        may_stop = not any(fault.kind in ENDING_KINDS for fault in faults)
        faults += draw_for_disk(seed, num_nodes, may_stop=may_stop)
    return sorted(faults, key=lambda fault: fault.at_s)


def _one(rng: Random, kind: str, at_s: float, num_nodes: int, triggered: float) -> InjectedFault:
    durations = {
        "slow": [5.0, 30.0],
        "power": [2.0, 15.0, 60.0, HURT_S],
        "panic": [2.0, 15.0, 60.0, HURT_S],
        "rename": [2.0, 15.0, 60.0],
        "pause": [0.5, 3.0, 8.0, 12.0, 25.0, 70.0],
        "flap": [3.0, 8.0],
        "leave": [5.0, 60.0, HURT_S],
        "leader": [0.0, 2.0, 15.0, 60.0],
        "burst": [5.0, 60.0],
        "outage": [1.0, 5.0, 20.0, 60.0],
        "compact": [3.0, 12.0],
        "requests": [1.0, 8.0, 15.0, 40.0],
        "answers": [1.0, 8.0, 15.0, 40.0],
        "cutoff": [1.0, 8.0, 15.0, 40.0, 100.0],
        "split": [5.0, 15.0, 40.0, 100.0],
        "orphans": [15.0, 40.0, 100.0],
        "datacut": [1.0, 10.0, 60.0],
        "isolate": [5.0, 15.0, 40.0, 100.0],
        "unfit": [5.0, 40.0, 100.0],
        "delay": [5.0, 20.0, 60.0],
        "badstart": [10.0, 60.0],
        "slowstart": [20.0, 60.0],
        "stuckstart": [10.0, 30.0],
        "full": [2.0, 10.0, 45.0, 100.0, FOR_EVER_S],
    }
    args = {
        "crash": [1, 0, -9, -11, -6, 70],
        "split": [rng.randrange(1, 2**num_nodes)],
        "burst": [rng.randrange(1, 2**num_nodes)],
        "datacut": [rng.randrange(num_nodes)],
        "damage": [1, 1, 1, 2, 1000],
        "ioerror": [1, 1, 1, 2, 5],
    }
    when = ""
    if kind in _TRIGGERED and rng.random() < triggered:
        when = rng.choice(PHASES)
    return InjectedFault(
        kind,
        round(at_s, 3),
        node=rng.randrange(num_nodes),
        slot=rng.randrange(4),
        duration_s=rng.choice(durations.get(kind, [0.0])),
        arg=rng.choice(args.get(kind, [rng.randrange(1 << 16)])),
        when=when,
    )


@dataclass(frozen=True)
class Settings:
    """The cluster and the job of one run. Times are in seconds.

    Attributes:
        slots: number of slots of each node.
        length: number of committed steps after which the train function returns; None: some steps
            after everything was repaired.
        step_s: usual step time.
        spread: how often the ranks commit a step at different times.
        late_collective: the script calls a collective between the optimizer and the commit, so it
            can be interrupted there.
        sloppy: workers sometimes take long to leave the generation.
        checkpoint_steps: number of steps between two checkpoints; 0: no checkpoints.
        group_timeout_s: a collective fails after this time if a rank cannot be reached; 0: never.
        memory_steps: number of steps between two memory checkpoints; 0: there are none.
        num_sections: number of sections after each step.
        loses_records: the record of a rank may be lost with two nodes; see features/records.py.
        parallel: the meshes that the train function allows; None: each rank has the whole state.
        restart_s: the times that a worker may need to continue in a new process.
        steps_on_disk: the checkpoints that an earlier start of the job has left.
        reaction: what the script does at the notice of a stop. It "returns" on all ranks after the
            next step, "raises" an error, or "ignores" the notice. "": it gets no notice.
        roll_back, resume_from: the values of these options, or 0.
        is_calm: see features/jobs.py.
        reads_rank: the script reads its rank before the train function.
        has_devices: each rank has a device of its own.
        has_one_fault: see `with_bad_machine`.
        has_nan: see `with_nan`.
        verify_steps: number of steps between two that are computed again; 0: there are none.
        late_boots_s: the times at which the last nodes boot. The others do so at once.
        racks: the rack of each node. Empty: the nodes name none.
    """

    config: Config
    slots: tuple[int, ...]
    length: int | None
    step_s: float
    spread: float
    late_collective: bool
    sloppy: bool
    checkpoint_steps: int
    hang_timeout_s: float
    group_timeout_s: float
    memory_steps: int = 0
    parallel: Parallel | None = None
    restart_s: tuple[float, ...] = (1.0, 3.0, 3.0, 45.0)
    steps_on_disk: tuple[int, ...] = ()
    reaction: str = ""
    roll_back: int = 0
    resume_from: int = 0
    is_calm: bool = False
    reads_rank: bool = False
    has_devices: bool = False
    has_one_fault: bool = False
    has_nan: bool = False
    verify_steps: int = 0
    num_sections: int = 0
    loses_records: bool = False
    late_boots_s: tuple[float, ...] = ()
    racks: tuple[str, ...] = ()
    ttl_s: float = 10.0
    renew_s: float = 2.0
    request_timeout_s: float = 1.0
    fence_margin_s: float = 2.0

    @property
    def min_world_size(self) -> int:
        """The number of slots without which the job must not train."""
        config = self.config
        asked = config.min_nodes * min(self.slots) if config.replace else 1
        return config.min_world_size or asked


MESHES = (
    Parallel(shard_data=True),
    Parallel(tensor=(2, 1), pipeline=(2, 1), shard_data=2, max_replicas=4),
    Parallel(tensor=(2, 1), pipeline=(2, 1), max_replicas=2),
)
"""The first job has no replicas. The other two change their axes, and leave slots idle."""


def settings(seed: int, num_nodes: int) -> Settings:
    """Return the cluster and the job of this seed."""
    return with_stops(seed, plain_settings(seed, num_nodes))


def with_lost_records(seed: int, num_nodes: int) -> tuple[Settings, list[InjectedFault]]:
    """Return a job that may lose records, and its faults. Three of four jobs have sections."""
    rng, chosen = Random(f"{seed}/records"), settings(seed, num_nodes)
    chosen = dataclasses.replace(chosen, loses_records=True, num_sections=rng.choice([0, 1, 1, 2]))
    if not chosen.memory_steps and rng.random() < 0.8:  # such a job has no checkpoint to give up
        config = replace(chosen.config, makes_copies=True)
        chosen = dataclasses.replace(chosen, config=config, memory_steps=rng.choice([1, 4, 10]))
    return chosen, list(draw_all(seed, chosen))


def with_bad_machine(seed: int, num_nodes: int) -> tuple[Settings, list[InjectedFault]]:
    """Return a job that tests its nodes, and its faults. Two of three jobs have a standby node.

    With an even seed, it meets only one fault: a machine that stays broken, a link or a network
    that is down for a while, or a bug. With an odd seed, it meets up to three of these, which end,
    and all the faults of `draw_all`.

    Args:
        num_nodes: at least 3.
    """
    rng, chosen = Random(f"{seed}/machines"), settings(seed, num_nodes)
    max_nodes = rng.randint(max(2, num_nodes - 2), num_nodes - 1) if seed % 3 else num_nodes
    config = MachineConfig.update(
        replace(
            chosen.config,
            replace=True,
            min_nodes=rng.choice([max_nodes, max_nodes, max(1, max_nodes - 1)]),
            max_nodes=max_nodes,
            min_nodes_timeout_s=600.0,
        ),
        node_test_timeout_s=10.0,
    )
    chosen = dataclasses.replace(chosen, config=config, length=None, reads_rank=seed % 3 == 2)
    chosen = dataclasses.replace(chosen, has_devices=rng.random() < 0.5)

    def one(kinds: tuple[str, ...], durations: list[float]) -> InjectedFault:
        kind, at_s = rng.choice(kinds), round(rng.uniform(60.0, 100.0), 3)
        duration_s = rng.choice([5.0, 40.0, 150.0] if kind == "network" else durations)
        return InjectedFault(kind, at_s, rng.randrange(num_nodes), 0, duration_s, rng.randrange(99))

    if seed % 2 == 0:
        # Without a standby node, nothing can be done about the other faults.
        bad = (*MACHINE_KINDS, "standby") if seed % 3 else ("mount", "device")
        fault = one((*bad, *bad, "network", *BUG_KINDS), [FOR_EVER_S])
        if fault.kind in ("link", "standby") and rng.random() < 0.3:
            fault = dataclasses.replace(fault, duration_s=40.0)
        if fault.kind in VARIANTS and rng.random() < 0.5:
            fault = dataclasses.replace(fault, kind=VARIANTS[fault.kind])
        # A new process that needs longer than the hang timeout would be a second fault.
        chosen = dataclasses.replace(chosen, restart_s=(1.0, 3.0))
        return dataclasses.replace(chosen, sloppy=False, has_one_fault=True), [fault]
    kinds = (*MACHINE_KINDS, "standby", "network")
    faults = [one(kinds, [5.0, 40.0, HURT_S]) for _ in range(rng.randint(1, 3))]
    return chosen, sorted([*faults, *draw_all(seed, chosen)], key=lambda fault: fault.at_s)


def with_nan(seed: int, num_nodes: int) -> tuple[Settings, list[InjectedFault]]:
    """Return a job that meets NaN, and its faults.

    With an even seed, it meets only one device that stays bad, or up to three faults of one other
    kind. With an odd seed, it meets several kinds, and all the faults of `draw_all`. Some NaN then
    come just before another fault, so that this one finds a poisoned state.
    """
    rng, chosen = Random(f"{seed}/nan"), settings(seed, num_nodes)
    config = NanConfig.update(
        chosen.config, skips_nan=rng.random() < 0.7, max_skips=rng.choice([1, 2, 10])
    )
    if not config.makes_copies and rng.random() < 0.7:  # few real jobs have no checkpoint at all
        config = replace(config, makes_copies=True)
        chosen = dataclasses.replace(chosen, memory_steps=10, parallel=rng.choice([None, *MESHES]))
    chosen = dataclasses.replace(chosen, config=config, has_nan=True)
    chosen = dataclasses.replace(
        chosen, has_devices=rng.random() < 0.5, verify_steps=rng.choice([0, 0, 0, 40])
    )

    def one(kind: str, at_s: float, duration_s: float) -> InjectedFault:
        fault = _one(rng, kind, max(at_s, 1.0), num_nodes, 0.0)
        return dataclasses.replace(fault, duration_s=duration_s)

    if seed % 2 == 0:
        kind = rng.choice([*NAN_KINDS, "nandevice", "nandata"])
        number = 1 if kind == "nandevice" else rng.randint(1, 2 if kind == "nan" else 3)
        faults = [one(kind, rng.uniform(10.0, 60.0), FOR_EVER_S) for _ in range(number)]
        chosen = dataclasses.replace(chosen, config=replace(config, replace=True), length=None)
        chosen = dataclasses.replace(chosen, restart_s=(1.0, 3.0), sloppy=False, has_one_fault=True)
        return chosen, sorted(faults, key=lambda fault: fault.at_s)
    faults = draw_all(seed, chosen)
    times_s = [rng.uniform(10.0, 100.0), *(its.at_s for its in faults if its.kind == "drain")]
    times_s += [its.at_s for its in rng.sample(faults, min(len(faults), 3))]
    for at_s in times_s:
        before_s = rng.uniform(0.0, 8 * chosen.step_s)
        faults.append(one(rng.choice(NAN_KINDS), at_s - before_s, rng.choice([5.0, 40.0, HURT_S])))
    return chosen, sorted(faults, key=lambda fault: fault.at_s)


def with_stops(seed: int, chosen: Settings) -> Settings:
    """Return the same job, with what this seed draws for its start from disk and for its stop."""
    rng = Random(f"{seed}/stops")
    config = replace(
        chosen.config,
        makes_copies=bool(chosen.memory_steps or chosen.checkpoint_steps),
        last_write_timeout_s=rng.choice([60.0, 150.0]),
    )
    steps_on_disk = rng.choice([(), (), (), (20,), (7, 14, 21), (20, 40)])
    return dataclasses.replace(
        chosen,
        config=config,
        steps_on_disk=steps_on_disk if config.is_durable else (),
        reaction=rng.choice(["", "", "", "returns", "returns", "raises", "ignores"]),
    )


def plain_settings(seed: int, num_nodes: int) -> Settings:
    """Return the job of this seed with an empty directory, and a script that handles no signal."""
    rng, of_pauses = Random(f"{seed}/settings"), Random(f"{seed}/pauses")
    slots = tuple([rng.choice([1, 2, 2, 3])] * num_nodes)
    max_nodes = rng.randint(max(1, num_nodes - 2), num_nodes)
    min_nodes = rng.randint(1, max(1, max_nodes // 2))
    checkpoints = rng.random() < 0.4
    min_world_size = rng.choice([1, 1, 2]) if max_nodes > 1 else 1
    config = Config(
        min_world_size=None if min_world_size == 1 and seed % 3 == 2 else min_world_size,
        num_spares=rng.choice([0, 1, 1]),
        replace=rng.random() < 0.85,
        max_deaths_per_slot=rng.choice([3, 6, 10]),
        max_generations_without_progress=rng.choice([3, 10, 30]),
        start_timeout_s=60.0,
        rendezvous_timeout_s=rng.choice([20.0, 60.0]),
        last_source_timeout_s=rng.choice([10.0, 30.0]),
        is_durable=checkpoints,
        last_write_timeout_s=150.0,
        min_nodes=min_nodes,
        max_nodes=max_nodes,
        last_call_s=rng.choice([0.5, 5.0]),
        min_nodes_timeout_s=rng.choice([60.0, 600.0, 600.0]),
        grow_delay_s=rng.choice([2.0, 10.0, 30.0]),
        adapts_growth=of_pauses.random() < 0.5,
        orphan_timeout_s=rng.choice([15.0, 60.0]),
    )
    length = rng.choice([None, None, None, 40, 150])
    step_s, spread = rng.choice([0.3, 1.0, 1.0, 2.0]), rng.choice([0.0, 0.2, 0.6])
    rng.random()  # unused: the seeds that tests name depend on the places of the later draws
    return Settings(
        config,
        slots,
        length=length,
        step_s=step_s,
        spread=spread,
        late_collective=rng.random() < 0.5,
        sloppy=rng.random() < 0.5,
        checkpoint_steps=rng.choice([7, 20]) if checkpoints else 0,
        hang_timeout_s=rng.choice([10.0, 20.0]),
        group_timeout_s=rng.choice([0.0, 15.0, 60.0]),
        renew_s=rng.choice([1.0, 2.0, 3.0]),
        memory_steps=(memory_steps := rng.choice([0, 0, 0, 1, 4, 10])),
        parallel=rng.choice(MESHES) if memory_steps and rng.random() < 0.5 else None,
    )
