"""The jobs that grow, have racks, or use `resilient drain`, roll-backs and updates.

An even seed gives a *calm* job, which meets only the events of its feature. More is promised for
such a job. An odd seed adds all other faults, and puts some of them just after these events.
"""

import dataclasses
from random import Random

from msgspec.structs import replace

from resilient.core.protocol.mesh.parallel import Parallel
from resilient.ext.nan.messages import NanConfig
from tests.simulation.faults.kinds import (
    FOR_EVER_S,
    HURT_S,
    MESHES,
    InjectedFault,
    Settings,
    _one,
    draw_all,
    settings,
    with_bad_machine,
)

Job = tuple[Settings, list[InjectedFault]]

_FOLLOWERS = ("leader", "leader", "crash", "wipe", "power", "pause", "answers", "cutoff", "delay")
_MESHES_OF_RACKS = (
    *MESHES,
    Parallel(shard_data=2),
    Parallel(pipeline=(3, 1), max_replicas=2),
    Parallel(pipeline=(2, 1), shard_data=2, max_replicas=4),
)


def with_drains(seed: int, num_nodes: int) -> Job:
    """Return a job whose operator takes nodes out. Some commands overlap, and some are given up."""
    rng, chosen = Random(f"{seed}/drains"), settings(seed, num_nodes)
    config = replace(chosen.config, min_nodes=rng.randint(1, chosen.config.max_nodes))
    events = []
    for at_s in _times_s(rng):
        for after_s in rng.choice([(0.0,), (0.0, rng.uniform(0.0, 3.0))]):
            event = _one(rng, "release", at_s + after_s, num_nodes, 0.0)
            events.append(dataclasses.replace(event, duration_s=rng.choice([0.0, 0.0, 0.0, 1.0])))
    return _with_faults(seed, rng, dataclasses.replace(chosen, config=config), events, "signal")


def with_notices(seed: int, num_nodes: int) -> Job:
    """Return a job that loses one or several nodes with a notice. Half of the jobs have a fixed
    size. Only the notices of an odd seed may be too short."""
    rng, chosen = Random(f"{seed}/notices"), settings(seed, num_nodes)
    max_nodes = chosen.config.max_nodes
    min_nodes = rng.choice([max_nodes, rng.randint(1, max_nodes)])
    config = replace(chosen.config, min_nodes=min_nodes, min_nodes_timeout_s=600.0)
    events = []
    for at_s in _times_s(rng):
        within_s = rng.choice([30.0, 120.0, *[0.5, 5.0] * (seed % 2)])
        node, number = rng.randrange(num_nodes), rng.choice([1, 1, 2, 3])
        events.append(InjectedFault("notice", at_s, node, 0, within_s, number))
    return _with_faults(seed, rng, dataclasses.replace(chosen, config=config), events, "signal")


def with_growth(seed: int, num_nodes: int) -> Job:
    """Return a job with memory checkpoints whose last nodes join it one by one.

    Some jobs are then stopped. The other faults of an odd seed also aim at the pauses.
    """
    rng, chosen = Random(f"{seed}/growth"), settings(seed, num_nodes)
    boots_s = sorted(
        rng.sample(_times_s(rng), rng.randint(0, min(num_nodes - 1, 3)) or num_nodes > 1)
    )
    config = replace(
        chosen.config,
        makes_copies=True,
        min_world_size=1,
        min_nodes=rng.randint(1, num_nodes - len(boots_s)),
        max_nodes=num_nodes,
    )
    chosen = dataclasses.replace(
        chosen,
        config=config,
        late_boots_s=tuple(boots_s),
        memory_steps=rng.choice([4, 10, 25]),
        parallel=rng.choice([None, None, MESHES[0], *MESHES]),
        has_devices=rng.random() < 0.5,
        reaction="",
    )
    stops = [_one(rng, "drain", rng.uniform(110.0, 140.0), num_nodes, 0.0)] * (rng.random() < 0.5)
    chosen, faults = _with_faults(seed, rng, chosen, stops, "signal")
    for boot_s in boots_s * (seed % 2):
        at_s = boot_s + rng.uniform(0.0, 3 + 4 * chosen.step_s)
        faults.append(_one(rng, rng.choice([*_FOLLOWERS, "signal"]), at_s, num_nodes, 0.2))
    return chosen, sorted(faults, key=lambda fault: fault.at_s)


def with_roll_backs(seed: int, num_nodes: int) -> Job:
    """Return a job whose script calls `job.roll_back`. Some jobs also go back at their start."""
    rng, chosen = Random(f"{seed}/roll-backs"), settings(seed, num_nodes)
    persists = not chosen.memory_steps or rng.random() < 0.6
    config = replace(chosen.config, is_durable=persists, makes_copies=True)
    option = rng.choice(["", "", "roll_back", "resume_from"]) if persists else ""
    chosen = dataclasses.replace(
        chosen,
        config=NanConfig.update(config, max_skips=rng.choice([2, 10, 10])),
        length=None,
        checkpoint_steps=7 * persists,
        steps_on_disk=(7, 14, 21) if option else (),
        roll_back=rng.choice([3, 7, 10, 14, 15]) * (option == "roll_back"),
        resume_from=rng.choice([7, 14]) * (option == "resume_from"),
    )
    events = []
    for at_s in _times_s(rng):
        for _ in range(rng.choice([1, 1, 2])):
            arg, duration_s = rng.choice([0, 2, 5, 12]), rng.choice([0.0, FOR_EVER_S])
            events.append(InjectedFault("spike", at_s, rng.randrange(9), 0, duration_s, arg))
    if option and seed % 2:
        events.append(_one(rng, rng.choice(_FOLLOWERS), 1.0, num_nodes, 1.0))
    return _with_faults(seed, rng, chosen, events, "damage", "drain", "release", "orphans")


def with_updates(seed: int, num_nodes: int) -> Job:
    """Return a job that gets good and bad code. The other faults of an odd seed also aim at each
    stage of an update, and some trainings end in a probation."""
    rng, chosen = Random(f"{seed}/updates"), settings(seed, num_nodes)
    memory_steps = rng.choice([0, *[1, 4, 10] * 3])
    chosen = dataclasses.replace(
        chosen,
        config=replace(chosen.config, makes_copies=bool(memory_steps) or chosen.config.is_durable),
        memory_steps=memory_steps,
        parallel=rng.choice([None, None, MESHES[0], *MESHES]) if memory_steps else None,
        length=rng.choice([None, None, None, round(rng.uniform(15.0, 30.0) / chosen.step_s)]),
        restart_s=(1.0, 3.0, 3.0),
        steps_on_disk=(),
    )
    events = []
    for at_s in _times_s(rng):
        waits = float(seed % 2 and rng.random() < 0.3)
        events.append(InjectedFault("update", at_s, rng.randrange(9), 0, waits, rng.randrange(999)))
    chosen, faults = _with_faults(seed, rng, chosen, events, "update")
    kinds = [*_FOLLOWERS, "leader", "orphans", "orphans", "signal", "drain", "update"]
    if rng.random() < 0.6:  # among all other faults, few updates come to their last step
        faults = list(events)
    for event in events * rng.choice([1, 2]) * (seed % 2):
        at_s = event.at_s + rng.uniform(0.0, 8 + 8 * chosen.step_s)
        faults.append(_one(rng, rng.choice(kinds), at_s, num_nodes, 0.2))
    return chosen, sorted(faults, key=lambda fault: fault.at_s)


def with_racks(seed: int, num_nodes: int) -> Job:
    """Return a job on three further nodes, all in random racks, of which up to three stand by.

    It loses single nodes, pairs and whole racks, so no job is calm. Every fourth job is one of
    another family instead, whose nodes only name their racks.
    """
    rng, num_nodes = Random(f"{seed}/racks"), num_nodes + 3
    racks = tuple(rng.choices("abcd"[: rng.choice([2, 2, 3, 4])], k=num_nodes))
    if seed % 4 == 3:
        draw = rng.choice([with_drains, with_notices, with_growth, with_bad_machine])
        chosen, faults = draw(seed // 4, num_nodes)
        return dataclasses.replace(chosen, racks=racks), faults
    chosen, max_nodes = settings(seed, num_nodes), max(num_nodes - rng.choice([0, 1, 2, 2, 3]), 2)
    config = replace(
        chosen.config,
        replace=True,
        makes_copies=True,
        min_world_size=1,
        min_nodes=rng.choice([max_nodes, rng.randint(1, max_nodes)]),
        max_nodes=max_nodes,
        min_nodes_timeout_s=600.0,
    )
    chosen = dataclasses.replace(
        chosen,
        config=config,
        racks=racks,
        length=None if seed % 2 else round(HURT_S / 2 / chosen.step_s),
        memory_steps=rng.choice([1, 4, 10]),
        parallel=rng.choice([None, None, *_MESHES_OF_RACKS]),
    )
    faults = draw_all(seed, chosen) if seed % 2 else []
    for at_s in _times_s(rng):
        of_rack = [node for node, rack in enumerate(racks) if rack == racks[int(at_s) % num_nodes]]
        lost = rng.choice([of_rack, *(rng.sample(range(num_nodes), n) for n in (1, 1, 2, 2))])
        fault = _one(rng, "burst", at_s, num_nodes, 0.0)
        faults.append(dataclasses.replace(fault, arg=sum(1 << node for node in lost)))
    return chosen, sorted(faults, key=lambda fault: fault.at_s)


def _times_s(rng: Random) -> list[float]:
    """Return the times of the events. A calm job recovers from each one before the next."""
    return [round(at_s + rng.uniform(0.0, 10.0), 3) for at_s in (15.0, 55.0, 95.0)]


def _with_faults(
    seed: int, rng: Random, chosen: Settings, events: list[InjectedFault], *followers: str
) -> Job:
    faults = list(events)
    if seed % 2:
        faults += draw_all(seed, chosen)
        for event in events:
            for kind in rng.choices([*_FOLLOWERS, *followers], k=rng.randint(0, 2)):
                at_s = event.at_s + rng.uniform(0.0, 2 * chosen.step_s)
                faults.append(_one(rng, kind, at_s, len(chosen.slots), 0.6))
    else:
        chosen = dataclasses.replace(
            chosen,
            config=replace(chosen.config, replace=True),
            length=round(HURT_S / 2 / chosen.step_s),
            restart_s=(1.0, 3.0),
            sloppy=False,
            is_calm=True,
        )
    return chosen, sorted(faults, key=lambda fault: fault.at_s)
