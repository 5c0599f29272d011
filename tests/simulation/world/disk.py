"""The checkpoint directory of a simulated job, which all nodes share.

A listing shows damaged checkpoints like intact ones. Only a rank that reads one finds out.
"""

from collections.abc import Callable
from math import inf
from random import Random
from typing import TYPE_CHECKING

from resilient.core.protocol.model import Plan
from resilient.core.protocol.storage import BadCheckpoint, Persist
from tests.simulation.world.state_lineage import ROOT

if TYPE_CHECKING:
    from tests.simulation.world.cluster import Cluster
    from tests.simulation.world.processes import SimulatedCopy

EARLIER_START = -2
"""The generation of the steps that an earlier start of the job has made."""


class SimulatedDisk:
    """The checkpoints of one job, and the faults of their storage.

    Attributes:
        contents: the state in the checkpoint of each step.
        damaged: the steps of those checkpoints whose files are wrong.
        chosen_step: that of `--resume-from`, until the job has gone back to it; otherwise 0.
        first_written_s: when the first checkpoint was complete.
        num_errors: the storage fails for this many further generations or listings.
        num_failures: the number of generations and listings for which it has failed.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._rng = Random(f"{cluster.seed}/storage")
        self.contents: dict[int, int] = {}
        self.damaged: set[int] = set()
        self.chosen_step = cluster.settings.resume_from
        self.first_written_s = inf
        self.num_errors = 0
        self.num_failures = 0
        self._fails_in: dict[int, bool] = {}  # by generation
        self._full_for_s = 0.0
        self._full_until_s = -inf
        # By attempt and step: the shards that are written, and what completes the checkpoint.
        self._shards: dict[tuple[int, int], list[SimulatedCopy]] = {}
        self._publishers: dict[tuple[int, int], Callable[[int], None]] = {}
        content = ROOT
        for step in range(1, max(cluster.settings.steps_on_disk, default=0) + 1):
            content = cluster.lineage.commit(content, EARLIER_START)
            if step in cluster.settings.steps_on_disk:
                self.write(step, content)

    # ------------------------------------------------------------ faults

    def fill(self, duration_s: float) -> None:
        """Refuse all writes from now on. Space is freed this long after the first attempt to write
        the last step, because only then does somebody notice."""
        self._full_for_s, self._full_until_s = duration_s, inf

    def damage(self, num_checkpoints: int) -> None:
        """Damage the newest checkpoints."""
        self.damaged.update(sorted(self.contents)[-num_checkpoints:])

    @property
    def is_full(self) -> bool:
        return self._cluster.timeline.now_s < self._full_until_s

    # ------------------------------------------------------------ reading

    def newest(
        self, without: tuple[int, ...] | set[int] = (), last: int | None = None
    ) -> int | None:
        """Return the newest step up to `last` from which a job would continue, apart from these."""
        steps = (step for step in self.contents if self.chosen_step in (0, step))
        steps = (step for step in steps if last is None or step <= last)
        return max((step for step in steps if step not in without), default=None)

    def is_intact(self, step: int | None) -> bool:
        return step in self.contents and step not in self.damaged

    def fails_to_list(self) -> bool:
        return bool(self.num_errors) and self._rng.random() < 0.3 and self._fails()

    def _fails(self) -> bool:
        if not self.num_errors:
            return False
        self.num_errors -= 1
        self.num_failures += 1
        return True

    def content(self, step: int) -> int:
        if step not in self.contents:
            self._cluster.checks.fail("disk", f"there is no step {step} on disk")
        return self.contents[step]

    def problem(self, plan: Plan, rank: int, shard: int) -> BadCheckpoint | None:
        """Return why this rank cannot read the checkpoint of the plan; None if it can.

        The damage is in the first shard. An error of the storage hits only some of the ranks.
        """
        step = plan.resume_point.step
        if plan.generation not in self._fails_in:
            self._fails_in[plan.generation] = self._fails()
        if self._fails_in[plan.generation] and (rank == 0 or self._rng.random() < 0.7):
            return BadCheckpoint(step, f"step {step} cannot be read", is_damaged=False)
        if step in self.damaged and shard == 0:
            return BadCheckpoint(step, f"step {step} is damaged", is_damaged=True)
        return None

    # ------------------------------------------------------------ writing

    def write(self, step: int, content: int) -> None:
        """Publish a checkpoint. As in `NewFolder.publish`, an intact one of this step stays."""
        if not self.is_intact(step):
            self.contents[step] = content
        self.damaged.discard(step)
        self.first_written_s = min(self.first_written_s, self._cluster.timeline.now_s)

    def move_aside(self, steps: tuple[int, ...]) -> None:
        for step in steps:
            self.contents.pop(step, None)
            self.damaged.discard(step)

    def refuses_last_write(self) -> bool:
        self._full_until_s = min(
            self._full_until_s, self._cluster.timeline.now_s + self._full_for_s
        )
        return self.is_full

    def error_rate(self, copies: list[SimulatedCopy]) -> float:
        """Return the probability that the writer of these shards of the last step gets an error.

        A calm job must be done, so the rate of its whole attempt does not grow with its writers.
        """
        if self._cluster.settings.has_one_fault:
            return 0.0
        return 0.1 * (len(copies) / copies[0].num_shards if self._cluster.settings.is_calm else 1)

    def write_shards(
        self, order: Persist, copies: list[SimulatedCopy], publish: Callable[[int], None]
    ) -> None:
        """Write some shards of the last step.

        Args:
            publish: for the writer of the first shard, it is called with the state as soon as the
                attempt has all shards.
        """
        key = order.attempt, order.step
        written = self._shards[key] = self._shards.get(key, []) + copies
        if 0 in order.shards:
            self._publishers[key] = publish
        if len({copy.shard for copy in written}) == written[0].num_shards:
            self._cluster.checks.disk_checks.on_last_write(order, written)
            self._publishers[key](written[0].content)
