"""Replays a whole trace of spot machines in the simulator, with the real decisions of the agents.

Each node has one rank. The simulator checks its promises, and counts the steps that are repeated.
Its processes start and restore within seconds, so the lost time shows what the decisions cost, and
not what a real model would. It includes the time in which new nodes wait for their ranks.

The row of torchrun is computed. Each change of the nodes restarts it from its newest checkpoint,
and it has the best interval for the trace. It notices each change at once.
"""

from functools import partial
from itertools import accumulate, pairwise

from bench.harness import parser_for
from bench.spot.trace import Change, excerpt, most_nodes, read, rented_s
from resilient.core.protocol.mesh.parallel import Parallel
from resilient.core.protocol.model import Config
from resilient_run.core.decisions.cluster import node_messages as nm
from tests.simulation.faults.kinds import Settings
from tests.simulation.world.cluster import EXPIRE_EVERY_S, Cluster, SimulatedHost
from tests.simulation.world.generation_model import GenerationModel
from tests.simulation.world.peers import PING_S

NOTICE_S = 30.0
AFTERWARDS_S = 300.0
"""The replay goes on for this time after the last change."""


class TracedCluster(Cluster):
    """A cluster whose hosts come and go as a trace says.

    Attributes:
        sizes: for each step, the number of ranks that have made it last.
    """

    def __init__(self, settings: Settings, notice_s: float) -> None:
        super().__init__(0, settings, ())
        self.hosts, self.sizes, self.num_made = [], dict[int, int](), 0
        self._notice_s, self._silent_until_s = notice_s, 0.0

    def replay(self, trace: list[Change], end_s: float) -> None:
        for change in trace:
            self.timeline.at(change.time_s, partial(self._change, change))
        self.timeline.after(EXPIRE_EVERY_S, self._expire)
        self.timeline.after(PING_S, self._ping)
        while self.timeline.now_s < end_s and self.outcome is None:
            self.timeline.run_next()

    def _change(self, change: Change) -> None:
        if change.is_added:
            self.hosts.append(host := SimulatedHost(self, len(self.hosts), change.node, 1))
            self.boot(host)
        elif (gone := self.host_of(change.node)) is not None and gone.agent is not None:
            if self._notice_s:
                self.asked_to_drain, notice = True, nm.Preempted(self._notice_s)
                self.checks.node_checks.on_asked(gone.agent, notice)
                gone.agent.feed(notice)
            self.timeline.after(self._notice_s, partial(self._switch_off, gone))

    def _switch_off(self, host: SimulatedHost) -> None:
        if host.is_up and host.agent is not None:
            host.agent.die(silent=True)
            self._silent_until_s = self.timeline.now_s + 2 * self.settings.ttl_s
            self.poke()

    def _let_agents_ping(self, waited_s: float) -> None:
        """Leave out the pings between healthy nodes, which would take most of the time."""
        if not waited_s or self.timeline.now_s < self._silent_until_s:
            super()._let_agents_ping(waited_s)

    def on_ended_alone(self, host: SimulatedHost) -> None:
        """Start no new agent, because the machine is gone."""

    def note(self, who: str, what: str) -> None:
        """Keep no lines."""

    def stepped(self, model: GenerationModel) -> None:
        self.sizes[model.plan.resume_point.step + model.num_steps] = model.plan.world_size
        self.num_made += 1


def settings_for(num_nodes: int, step_s: float, *, is_sharded: bool) -> Settings:
    config = Config(
        max_nodes=num_nodes, is_durable=True, makes_copies=True, min_nodes_timeout_s=86400,
        adapts_growth=True,
    )  # fmt: skip
    return Settings(
        config, (1,) * num_nodes, length=None, step_s=step_s, spread=0.0, late_collective=False,
        sloppy=False, checkpoint_steps=max(round(300 / step_s), 1), hang_timeout_s=20 * step_s,
        group_timeout_s=0.0, memory_steps=4, renew_s=3.0,
        parallel=Parallel(shard_data=True) if is_sharded else None,
    )  # fmt: skip


def lost_by_torchrun(
    trace: list[Change], end_s: float, step_s: float, every: int, *, restart_s: float, save_s: float
) -> float:
    """Return the lost share of the rented time with a checkpoint after each so many steps."""
    sizes = accumulate(1 if change.is_added else -1 for change in trace)
    spans = pairwise([*(change.time_s for change in trace), end_s])
    saved_s = sum(
        size * every * step_s * (max(last_s - first_s - restart_s, 0) // (every * step_s + save_s))
        for size, (first_s, last_s) in zip(sizes, spans, strict=True)
    )
    return 1 - saved_s / rented_s(trace, end_s)


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("trace", help="a file with rows such as 2040000,remove,node7")
    parser.add_argument("--step", type=float, default=5.0, help="the seconds of a step")
    parser.add_argument("--hours", type=float, default=float("inf"), help="end after this time")
    parser.add_argument("--layouts", nargs="+", choices=["ddp", "fsdp"], default=["ddp", "fsdp"])
    parser.add_argument("--restart", type=float, default=8.3, help="its seconds under torchrun")
    parser.add_argument("--save", type=float, default=1.0, help="the seconds of its checkpoint")
    args = parser.parse_args()
    trace = excerpt(read(args.trace), last_s=3600 * args.hours)
    end_s, num_nodes = trace[-1].time_s + AFTERWARDS_S, most_nodes(trace)
    num_removed = sum(not change.is_added for change in trace)
    print(f"{end_s / 3600:.1f} hours, up to {num_nodes} nodes, {num_removed} preemptions\n")
    print("| layout | notice | generations | steps | repeated | lost time |\n" + "|---" * 6 + "|")
    for layout in args.layouts:
        for notice_s in (NOTICE_S, 0.0):
            settings = settings_for(num_nodes, args.step, is_sharded=layout == "fsdp")
            (cluster := TracedCluster(settings, notice_s)).replay(trace, end_s)
            if (closed := cluster.store.closed) is not None:
                raise SystemExit(f"ended after {cluster.timeline.now_s:.0f} s: {closed.reason}")
            lost = 1 - args.step * sum(cluster.sizes.values()) / rented_s(trace, end_s)
            num_steps = len(cluster.sizes)
            print(
                f"| {layout} | {notice_s:g} s | {len(cluster.checks.plans)} | {num_steps} | "
                f"{cluster.num_made - num_steps} | {lost:.2%} |"
            )
    costs = {"restart_s": args.restart, "save_s": args.save}
    lost, every = min(
        (lost_by_torchrun(trace, end_s, args.step, every, **costs), every)
        for every in range(1, 1000)
    )
    print(f"\ntorchrun would lose {lost:.2%}, with a checkpoint every {every} steps")


if __name__ == "__main__":
    main()
