"""Computes what failures cost a job. All times are in seconds.

The model has three parts, and needs no simulation:

1. Failures come at random while the job trains, and the job stands still for a fixed time after
   each of them. It also loses the work since its last saved state. `goodput` is the exact mean of
   this process (Daly 2006, "A higher order estimate of the optimum checkpoint interval for restart
   dumps"), if a restart itself does not fail.
2. `best_interval` is the checkpoint interval of the same paper.
3. Some failures send a node to repair. The number of nodes in repair is a birth-death process. Its
   distribution depends only on the mean of the repair times, as in Erlang's loss formula.

torchrun returns to the disk after each failure, and waits while a node is missing. `resilient`
returns to the disk only if all copies in memory are lost, and continues on fewer replicas. But it
pays for its votes and for its memory checkpoints, and repeats the steps since the newest one. It
chooses their interval as a real job does (protocol/setbacks.py).

**We have measured none of the constants on real GPUs.** They are estimates for Llama-8B on H100,
from our measurements on CPUs, from published times of NCCL, and from assumptions.
"""

import itertools
import math
from collections.abc import Callable
from dataclasses import dataclass, replace

from resilient.core.protocol.disk_interval import MAX_DISK_INTERVAL_S
from resilient.core.protocol.setbacks import best_interval, steps_between_copies

MONTH_S = 30 * 86400

VOTE_S = 0.0002
"""The time that the vote adds to a step."""
NUM_PASSES, DEVICE_BYTES_PER_S = 2, 3e12
"""A GPU reads its state for the checksums and for the scan for NaN before a memory checkpoint. An
H100 has a peak of 3.35 TB/s."""
COPY_IDLE_S = 0.05
"""The time for which a GPU is idle while the host begins a memory checkpoint."""
TO_HOST_BYTES_PER_S = 25e9
"""The speed of the copy. It delays the optimizer only if it takes longer than a step."""
ARRIVAL_BYTES_PER_S = 1e9
"""How fast the host checks the copy of one GPU, and sends it to the next node."""
RECOVERY_S, RESTART_S = {64: 27.0, 1024: 34.0}, {64: 54.0, 1024: 61.0}
"""The stop after a failure without the time to get the state, by the number of GPUs.
docs/internals/thresholds.md has the phases."""
MIN_LOAD_S = 20.0
"""The least time in which all ranks load a checkpoint from shared storage. A large state is taken
to load as fast as it comes from the memory of another node."""


@dataclass(frozen=True)
class Inputs:
    """A job and its cluster. `resilient plan --help` describes each value.

    Attributes:
        interval: the time between two checkpoints under torchrun. 0: the best one.
        standby: the number of standby nodes. None: the best one.
        restart, recovery, overhead, copy: NaN: the result of `estimates`.
    """

    nodes: int
    gpus_per_node: int
    replica_nodes: int
    step: float
    state: float
    node_mttf: float
    node_losses: float
    repair: float
    save: float
    total_loss_every: float
    price: float
    restart: float = math.nan
    recovery: float = math.nan
    overhead: float = math.nan
    copy: float = math.nan
    interval: float = 0.0
    standby: int | None = None

    @property
    def mttf_s(self) -> float:
        """The mean training time between two failures of the job."""
        return self.node_mttf / self.nodes


@dataclass(frozen=True)
class Forecast:
    """The result for one launcher. The best number of standby nodes wastes the least money.

    Attributes:
        failures, lost_gpu_hours, lost_money: in 30 days on the wall clock.
        min_nodes: the job has at least this number of nodes for 99.9 % of the time, or it waits.
        copy_steps: the interval of the memory checkpoints, or 0.
        healthy_cost: the share of the time that is lost even without a failure.
        goodput: the progress of the job, as a share of that without failures and checkpoints.
        useful_share: the same as a share of the paid time. Standby nodes and nodes in repair are
            paid, too.
    """

    failures: float
    interval_s: float
    interval_steps: int
    copy_steps: int
    healthy_cost: float
    standby_nodes: int
    min_nodes: int
    goodput: float
    useful_share: float
    lost_gpu_hours: float
    lost_money: float


def estimates(job: Inputs) -> dict[str, float]:
    """Return the inputs that were left open, as they follow from the size of the job."""

    def by_size(times_s: dict[int, float]) -> float:
        (few, few_s), (many, many_s) = times_s.items()
        return few_s + (many_s - few_s) * (job.nodes * job.gpus_per_node - few) / (many - few)

    reading_s = NUM_PASSES * job.state / DEVICE_BYTES_PER_S
    arrival_s = job.state / ARRIVAL_BYTES_PER_S
    found = {
        "restart": by_size(RESTART_S) + max(arrival_s, MIN_LOAD_S),
        "recovery": by_size(RECOVERY_S) + arrival_s,
        "overhead": VOTE_S / (job.step + VOTE_S),
        "copy": COPY_IDLE_S + reading_s + max(job.state / TO_HOST_BYTES_PER_S - job.step, 0),
    }
    return {name: value for name, value in found.items() if math.isnan(getattr(job, name))}


def goodput(mttf_s: float, restart_s: float, interval_s: float, save_s: float) -> float:
    """Return the share of the time that makes progress.

    Args:
        mttf_s: the mean time from the end of a restart to the next failure.
        interval_s: the work between two saves, each of which stops the training for `save_s`.
    """
    exposure = min((interval_s + save_s) / mttf_s, 700)  # a larger exponent would overflow
    return interval_s / (mttf_s + restart_s) / math.expm1(exposure)


def in_repair(load: float, speed: Callable[[int], float]) -> list[float]:
    """Return the share of the time in which 0, 1, 2, ... nodes are in repair.

    Args:
        load: the mean number of nodes in repair if the job always trained on all its nodes.
        speed: the share of its nodes on which the job trains while a number of nodes is in repair.
            Only these nodes fail.
    """
    logs, peak = [0.0], 0.0  # the weights themselves would overflow in a large job
    while (rate := load * speed(len(logs) - 1)) and logs[-1] > peak - 30:
        logs.append(logs[-1] + math.log(rate / len(logs)))
        peak = max(peak, logs[-1])
    weights = [math.exp(log - peak) for log in logs]
    total = sum(weights)
    return [weight / total for weight in weights]


def quantile(shares: list[float], level: float) -> int:
    """Return the lowest number that a distribution does not exceed with this probability."""
    return sum(total < level for total in itertools.accumulate(shares))


def forecast(job: Inputs, *, is_resilient: bool) -> Forecast:
    """Return the forecast for `resilient` or for torchrun."""
    job = replace(job, **estimates(job))  # type: ignore[arg-type]
    if job.standby is not None:
        return _with_standby(job, job.standby, is_resilient)
    load = job.node_losses * job.repair / job.mttf_s
    most = min(math.ceil(load + 6 * math.sqrt(load)) + 2, 4 * job.nodes)
    candidates = range(0, most + 1, 1 + most // 200)
    forecasts = (_with_standby(job, standby, is_resilient) for standby in candidates)
    return max(forecasts, key=lambda one: one.useful_share)


def _with_standby(job: Inputs, standby: int, is_resilient: bool) -> Forecast:
    unit = job.replica_nodes if is_resilient else job.nodes  # the job trains on whole units

    def num_training(num_in_repair: int) -> int:
        return max(0, min(job.nodes, job.nodes + standby - num_in_repair)) // unit * unit

    stop_s = job.recovery if is_resilient else job.restart
    load = job.node_losses * job.repair / (job.mttf_s + stop_s)
    shares = in_repair(load, lambda number: num_training(number) / job.nodes)
    speed = sum(share * num_training(number) for number, share in enumerate(shares)) / job.nodes
    disk_mttf_s = 1 / (1 / job.total_loss_every + 1 / job.mttf_s)
    if is_resilient:  # if the job has only one node, its loss takes all copies in memory along
        only_node = job.node_losses / job.mttf_s if job.nodes == 1 else 0.0
        disk_mttf_s = 1 / (1 / job.total_loss_every + only_node)
        # A lost node without a standby node stops the job a second time, when it comes back.
        stop_s *= 1 + job.node_losses * sum(shares[standby:]) if load else 1
    wanted_s = (not is_resilient and job.interval) or best_interval(disk_mttf_s, job.save)
    num_steps = max(1, round(wanted_s / job.step))
    if is_resilient:
        num_steps = max(1, min(num_steps, int(MAX_DISK_INTERVAL_S / job.step)))
    ratio = speed * goodput(disk_mttf_s, job.restart, num_steps * job.step, job.save)
    copy_steps, healthy = 0, 1 / (1 + job.save / (num_steps * job.step))
    if is_resilient:
        # This is the case of a lost node, after which only a copy counts that has arrived.
        arrival_s = job.state / ARRIVAL_BYTES_PER_S
        best = steps_between_copies(job.copy, job.step, job.mttf_s)
        copy_steps = max(best, math.ceil(arrival_s / job.step))
        healthy *= (1 - job.overhead) / (1 + job.copy / (copy_steps * job.step))
        # A failure also repeats the steps in which the newest copy was on its way.
        ratio *= goodput(job.mttf_s, stop_s + arrival_s, copy_steps * job.step, job.copy)
        ratio *= 1 - job.overhead
    useful_share = ratio * job.nodes / (job.nodes + standby)
    lost_gpu_hours = (1 - useful_share) * (job.nodes + standby) * job.gpus_per_node * MONTH_S / 3600
    return Forecast(
        failures=speed * MONTH_S / (job.mttf_s + stop_s),
        interval_s=num_steps * job.step,
        interval_steps=num_steps,
        copy_steps=copy_steps,
        healthy_cost=1 - healthy,
        standby_nodes=standby,
        min_nodes=max(unit, num_training(quantile(shares, 0.999))),
        goodput=ratio,
        useful_share=useful_share,
        lost_gpu_hours=lost_gpu_hours,
        lost_money=lost_gpu_hours * job.price,
    )
