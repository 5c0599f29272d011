"""The jobs that meet an outage, or a machine or a process that looks like one."""

import dataclasses
from random import Random

from msgspec.structs import replace

from tests.simulation.faults.kinds import FOR_EVER_S, InjectedFault, Settings, draw_all, settings

OUTAGE_KINDS = ("storage", "server", "stale", "service", "handles")
"""What fails: all nodes, one rank on any node, one node, a service on one node, or all processes
that have begun before the end of the fault."""
IN_SET_UP, IN_PREAMBLE = 1, 2
"""The bits of the argument that say where the script meets the error, besides its steps."""


def with_outage(seed: int, num_nodes: int) -> tuple[Settings, list[InjectedFault]]:
    """Return a job that meets an outage, and its faults.

    With an even seed, this is its only fault. With an odd seed, a death, a stop or a failover comes
    during the outage, and half of these jobs also meet all the faults of `draw_all`.
    """
    rng, chosen = Random(f"{seed}/outages"), settings(seed, num_nodes)
    max_nodes = rng.randint(max(1, num_nodes - 1), num_nodes)
    min_nodes = rng.choice([max_nodes, max_nodes, max(1, max_nodes - 1)])
    config = replace(chosen.config, replace=True, min_nodes=min_nodes, max_nodes=max_nodes)
    config = replace(config, min_world_size=None, last_call_s=5.0, outage_timeout_s=400.0)
    chosen = dataclasses.replace(chosen, config=config, length=None, restart_s=(1.0, 3.0))
    kind, at_s = OUTAGE_KINDS[seed // 2 % len(OUTAGE_KINDS)], round(rng.uniform(40.0, 60.0), 3)
    duration_s = round(rng.uniform(1.0, rng.choice([40.0, 40.0, 200.0])), 3)
    if seed % 2 == 0 and (kind == "stale" or rng.random() < 0.2):
        duration_s = FOR_EVER_S
    faults = [InjectedFault(kind, at_s, rng.randrange(99), 0, duration_s, rng.randrange(4))]
    if seed % 2 == 0:
        return dataclasses.replace(chosen, sloppy=False), faults
    other = rng.choice(["crash", "crash", "wipe", "leader", "leader", "signal", "drain"])
    at_s = round(at_s + rng.uniform(0.0, duration_s), 3)
    faults.append(InjectedFault(other, at_s, rng.randrange(num_nodes), 0, 15.0, -9))
    faults += draw_all(seed, chosen) if seed % 4 == 3 and other != "drain" else []
    return chosen, sorted(faults, key=lambda fault: fault.at_s)
