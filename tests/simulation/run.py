"""Simulates one job from a seed.

python -m tests.simulation.run SEED      prints everything that happens in this job, and its result
"""

import gc
import hashlib
import sys
import traceback
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from resilient.core.protocol.model import Outcome
from resilient.ext.machines.messages import MachineConfig
from resilient.ext.nan.messages import NanConfig
from tests.simulation.checks.checkers import CheckFailed
from tests.simulation.faults.families import FAMILIES
from tests.simulation.faults.kinds import InjectedFault, Settings, draw_all, settings
from tests.simulation.world.cluster import Cluster


@dataclass(frozen=True)
class Violation:
    """A promise that was broken.

    Attributes:
        checker: the name of the check, or "exception" if the tested code has raised one.
        time_s: the simulated time.
    """

    checker: str
    text: str
    time_s: float


@dataclass(frozen=True)
class Result:
    """The result of a simulated job.

    Attributes:
        num_generations: number of published plans.
        violation: the broken promise; None if all were kept.
        trace: one line for each thing that happened, with the time and the participant.
        trace_hash: the hash of all lines. Equal runs have equal hashes, in any process.
    """

    seed: int
    outcome: Outcome | None
    num_generations: int
    faults: tuple[InjectedFault, ...]
    sim_s: float
    violation: Violation | None
    trace: tuple[str, ...]
    trace_hash: str


def run(
    seed: int,
    *,
    num_nodes: int = 8,
    trace: Callable[[str], None] | None = None,
    faults: Sequence[InjectedFault] | None = None,
    chosen: Settings | None = None,
    family: str = "",
) -> Result:
    """Simulate one job.

    Args:
        trace: is called with each line at the end of the run.
        faults: use these faults instead of those of the seed. Everything else still comes from the
            seed.
        chosen: use this cluster and job instead of those of the seed.
        family: the seed stands for a job of this one of the FAMILIES.
    """
    if family:
        chosen, drawn = FAMILIES[family][0](seed, num_nodes)
        faults = drawn if faults is None else faults
    chosen = chosen or settings(seed, num_nodes)
    injected = tuple(draw_all(seed, chosen) if faults is None else faults)
    cluster = Cluster(seed, chosen, injected)
    violation = None
    collects = gc.isenabled()
    # Nearly all objects live until the end, so searching for garbage would only cost a tenth of the
    # time.
    gc.disable()
    try:
        cluster.run(bound_s(chosen) + repeated_s(chosen, injected))
    except CheckFailed as failed:
        violation = Violation(failed.checker, failed.text, failed.time_s)
    except Exception:
        violation = Violation("exception", traceback.format_exc(), cluster.timeline.now_s)
    finally:
        if collects:
            gc.enable()
    if violation is not None:
        cluster.note("violation", f"{violation.checker}: {violation.text}")
    lines = tuple(cluster.trace)
    if trace is not None:
        for line in lines:
            trace(line)
    digest = hashlib.sha256("\n".join(lines).encode()).hexdigest()
    return Result(
        seed,
        cluster.outcome,
        len(cluster.checks.plans),
        injected,
        cluster.timeline.now_s,
        violation,
        lines,
        digest,
    )


def bound_s(chosen: Settings) -> float:
    """Return how long a job may take after all faults were repaired.

    This is the time for two recoveries in which every time limit is used up once, after the leases
    of lost nodes have ended, for the remaining steps, and for the last write.
    """
    config = chosen.config
    leave_factor, end_factor = (3, 4) if chosen.has_devices else (1, 1)
    recovery_s = (
        2 * chosen.ttl_s
        + config.orphan_timeout_s
        + config.min_nodes_timeout_s
        + chosen.hang_timeout_s
        + chosen.group_timeout_s
        + max(leave_factor * config.interrupt_timeout_s, 9 * chosen.step_s)
        + config.last_source_timeout_s
        + 2 * end_factor * config.kill_timeout_s
        + config.rendezvous_timeout_s
        + config.start_timeout_s
        + config.last_call_s
        + config.grow_delay_s
        + 2
        * MachineConfig.of(
            config
        ).node_test_timeout_s  # a test of all nodes, and one of those that join
    )
    write_s = config.last_write_timeout_s if config.is_durable else 0.0
    # Without a checkpoint, the job begins again twice for each step that it then skips.
    num_passes = 3 + 2 * NanConfig.of(config).max_skips * (chosen.has_nan and not config.is_durable)
    return 2 * recovery_s + 2 * config.grace_s + 200 * num_passes * chosen.step_s + write_s


def repeated_s(chosen: Settings, faults: Sequence[InjectedFault]) -> float:
    """Return how long a job without checkpoints may repeat steps before a deadlock ends it.

    Each of its attempts begins at step 0, and takes as long to reach the deadlock as the first one.
    """
    if chosen.config.makes_copies or chosen.checkpoint_steps:
        return 0.0
    attempt_s = max((fault.at_s for fault in faults if fault.kind == "deadlock"), default=0.0)
    return chosen.config.max_generations_without_progress * attempt_s


if __name__ == "__main__":
    result = run(int(sys.argv[1]), trace=print)
    print(result.outcome, result.num_generations, f"{result.sim_s:.1f} s", result.trace_hash)
    sys.exit(1 if result.violation else 0)
