"""A model of one generation: its ranks create process groups, restore the state and train.

All of this needs every rank at once, but each rank does its part a little earlier or later than the
others. If a rank dies or leaves, the generation is broken for good. If a rank is frozen, hangs or
is cut off, the generation waits for it.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING

from resilient.core.protocol import events as ev
from resilient.core.protocol.messages import extras
from resilient.core.protocol.model import ErrorInfo, Plan, ResumeKind
from resilient.core.protocol.storage import StorageInfo, StoragePoint
from resilient.ext.nan.messages import NanInfo, NanPrecautions
from resilient.ext.updates.messages import UpdatePoint
from tests.simulation.world.processes import COLLECTIVE_ERROR, Process, SimulatedCopy
from tests.simulation.world.state_lineage import ROOT

if TYPE_CHECKING:
    from tests.simulation.world.agent import SimulatedAgent
    from tests.simulation.world.cluster import Cluster


_GIVES = ("joined", "training", "finished")

# These are copies of constants of the worker, whose modules would import torch.
FIRST_STEPS = 2
SLOW_SHARE = 1 / 15


class GenerationModel:
    """The model of one generation.

    Attributes:
        ranks: the processes in the generation, by rank. A process that has left is not replaced.
        shards: the shard of each rank.
        is_returning: a rank has got the notice of a stop, and tells all others in the next step.
        last_step: the step after which all ranks then return from the train function.
    """

    def __init__(self, cluster: Cluster, plan: Plan) -> None:
        self.cluster = cluster
        self.plan = plan
        self.ranks: dict[int, Process] = {}
        self.is_broken = False
        self.num_steps = self.num_finished = 0
        self.is_returning = False
        self.last_step: int | None = None
        self._rank_of = {member.worker: member.rank for member in plan.members}
        self._nodes = sorted({member.slot.node for member in plan.members})
        self._joining = False
        self._waiting: list[Process] = []  # ranks that wait for the rank which sends them the state
        self._stepping = self._has_put_off_pause = False
        self._stall = 0
        self._num_votes: Counter[int] = Counter()  # by step
        self._given: dict[int, SimulatedCopy] = {}
        self._persisted: int | None = None
        pp, dp, tp = plan.mesh or (1, plan.world_size, 1)
        split = plan.parallel.shards_of(pp, dp, tp) if plan.parallel else 1
        self.shards = [
            (p * split + d % split) * tp + t
            for p in range(pp)
            for d in range(dp)
            for t in range(tp)
        ]
        self._num_shards = pp * split * tp
        self._sharding_id = (pp * 1000 + dp) * 1000 + tp if plan.mesh else 0
        # These are the last two steps at which the ranks of a mesh have begun a memory checkpoint,
        # and the shards of the last one that are not on two nodes yet.
        self._checkpoint_steps = (-1, -1)
        self._unsent: set[int] = set()

    @property
    def generation(self) -> int:
        return self.plan.generation

    @property
    def is_sending(self) -> bool:
        """Whether a shard of the last memory checkpoint is on its way to another node."""
        return bool(self._unsent)

    def rank_of(self, process: Process) -> int:
        return self._rank_of[process.worker]

    def is_over(self) -> bool:
        return self.is_broken and not any(process.inside for process in self.ranks.values())

    def poke(self) -> None:
        """Try to continue, because something may have ended for which the generation has waited."""
        if self.is_broken:
            return
        self._try_join()
        for process in list(self._waiting):
            self._try_receive(process)
        self._try_reshard()
        self._try_step()

    def _all_can_act(self) -> bool:
        """Return whether every rank runs, and all nodes can reach each other."""
        if not all(process.acts for process in self.ranks.values()):
            return False
        network = self.cluster.network
        if not network.num_cuts:
            return True
        pairs = [(a, b) for a in self._nodes for b in self._nodes if a < b]
        return all(network.can_train(a, b) for a, b in pairs)

    # ------------------------------------------------------------ groups

    def entered(self, process: Process) -> None:
        self.ranks[self.rank_of(process)] = process
        process.later(self.cluster.rng.uniform(0.3, 2.0), lambda: self._look_at_store(process))
        if not self.is_broken:
            self._try_join()
        elif self.cluster.rng.random() < 0.5:
            self._break_for(process)

    def _look_at_store(self, process: Process) -> None:
        """Let the rank fail if its TCPStore is gone with the agent that served it. Nobody can join
        any more."""
        in_time = process.stage == "entered" and process.generation == self.generation
        if in_time and not self._store_is_there():
            process.fail(COLLECTIVE_ERROR, in_collective=True)

    def _store_is_there(self) -> bool:
        host = self.cluster.host_of(self.plan.store[0])
        return host is not None and host.agent is not None and host.agent.runs

    def _try_join(self) -> None:
        if self._joining or len(self.ranks) < self.plan.world_size or not self._store_is_there():
            return
        network, store = self.cluster.network, self.plan.store[0]
        reaches = all(node == store or network.can_reach(node, store) for node in self._nodes)
        if not reaches or not self._all_can_act() or not self._donors_can_give():
            return
        self._joining = True
        for _, process in sorted(self.ranks.items()):
            self._soon(process, 0.02, self._joined)

    def _donors_can_give(self) -> bool:
        """Return whether each donor runs and reaches its rank, which joins only with its part."""
        return all(
            self.cluster.processes[donor].acts
            and self.cluster.network.can_train(donor.node, self.plan.members[rank].slot.node)
            for donor, rank in self.plan.donors
        )

    def _soon(self, process: Process, max_s: float, action: Callable[[Process], None]) -> None:
        generation = self.generation

        def act() -> None:
            if process.inside and process.generation == generation and not process.doomed:
                action(process)

        process.later(self.cluster.rng.uniform(0.001, max_s), act)

    def _joined(self, process: Process) -> None:
        if process.stage != "entered":
            return
        process.stage = "joined"
        process.progress()
        process.say(
            ev.WorkerJoined(process.worker, self.generation, self.cluster.settings.has_devices)
        )
        resume_point, rank = self.plan.resume_point, self.rank_of(process)
        if self.cluster.outage.ends_set_up(process, rank):
            return
        if resume_point.kind is ResumeKind.INITIAL:
            self._given[rank] = SimulatedCopy(ROOT, -1)
        elif resume_point.kind is ResumeKind.DURABLE:
            if not self._read_checkpoint(process):
                return
        elif self.plan.mesh:
            self._try_reshard()
            return
        elif rank in resume_point.source_ranks:
            givers = self.cluster.checks.givers(self.plan, rank)
            self._given[rank] = self.cluster.checks.assemble(self.plan, givers)
        else:
            self._waiting.append(process)
            self._try_receive(process)
            return
        self._soon(process, 0.3, self._restored)
        for waiting in list(self._waiting):
            self._try_receive(waiting)

    def _read_checkpoint(self, process: Process) -> bool:
        """Let the rank read its part of the checkpoint, or fail. Return whether it has read it."""
        disk, rank = self.cluster.disk, self.rank_of(process)
        content = disk.content(self.plan.resume_point.step)
        bad = disk.problem(self.plan, rank, self.shards[rank])
        if bad is None:
            self._given[rank] = SimulatedCopy(content, -1)
        else:
            self.cluster.checks.disk_checks.on_unusable(bad.step, is_damaged=bad.is_damaged)
            error = ErrorInfo(
                "builtins.OSError", "train.py:5 in main", extras=extras(StorageInfo(checkpoint=bad))
            )
            process.fail(error, in_collective=False)
        return bad is None

    def _try_reshard(self) -> None:
        """Let the ranks of a mesh restore their shards together, as soon as all have joined."""
        if not self.plan.mesh or not self._joining or self._given or self.is_broken:
            return
        ranks = [process for _, process in sorted(self.ranks.items())]
        donors = [self.cluster.processes[worker] for worker, _ in self.plan.donors]
        have_joined = all(process.stage == "joined" for process in ranks)
        have_joined &= all(process.computing != self.generation for process in ranks)
        if have_joined and self._all_can_act() and all(donor.acts for donor in donors):
            given = self.cluster.checks.assemble(self.plan, ranks + donors)
            for process in ranks:
                self._given[self.rank_of(process)] = given
                self._soon(process, 0.3, self._restored)

    def _try_receive(self, process: Process) -> None:
        # A real rank reads from several senders. One is enough to show that they may die.
        sources, rank = self.plan.resume_point.source_ranks, self.rank_of(process)
        source_rank = sources[(rank - bisect_left(sources, rank)) % len(sources)]
        source = self.ranks.get(source_rank)
        if self.is_broken or source is None or source_rank not in self._given:
            return
        if not (source.acts and process.acts and process.stage == "joined"):
            return
        if not self.cluster.network.can_train(source.worker.node, process.worker.node):
            return
        self._waiting.remove(process)
        process.live = None  # the received state overwrites it
        self._given[self.rank_of(process)] = self._given[source_rank]

        def received(receiver: Process) -> None:
            assert source is not None
            if source.generation == self.generation and source.stage in _GIVES:
                self._restored(receiver)
            else:
                receiver.fail(COLLECTIVE_ERROR, in_collective=True)

        self._soon(process, self.cluster.rng.choice([0.1, 0.1, 3.0]), received)

    def _restored(self, process: Process) -> None:
        if process.stage != "joined":
            return
        rank = self.rank_of(process)
        shard = self.shards[rank], self._num_shards, self._sharding_id
        given = self._given[rank]
        if lost := self.cluster.records.lost_records(self.plan, given.content):
            process.leave_with(ErrorInfo("", "", lost_records=lost))
            return
        process.restored(SimulatedCopy(given.content, self.generation, *shard, given.sections))
        self.cluster.checks.on_restored(self, process)
        self.cluster.roll_backs.on_restored(self, given)
        process.finish_if_done()
        self._try_step()

    # ------------------------------------------------------------ steps

    def _trains(self) -> bool:
        return (
            not self.is_broken
            and len(self.ranks) == self.plan.world_size
            and all(
                process.stage == "training" and process.generation == self.generation
                for process in self.ranks.values()
            )
        )

    def _try_step(self) -> None:
        if self._stepping or not self._trains():
            return
        self._stepping = True
        cluster = self.cluster
        step_s = cluster.settings.step_s * cluster.rng.uniform(0.9, 1.1) * cluster.slowness
        work = self._keep if UpdatePoint.of(self.plan.resume_point).only_keeps else self._collective
        cluster.timeline.after(step_s, work)

    def _keep(self) -> None:
        """Keep the state for an update, in place of a step. The ranks then wait for the abort."""
        can_act = self._trains() and self._all_can_act()
        self._stepping = can_act and self.cluster.updates.keep(self)
        if can_act:
            self._try_step()

    def _collective(self) -> None:
        """Complete the exchange of gradients, if every rank can take part."""
        if self.is_broken or not self._trains():
            self._stepping = False
            return
        if self.cluster.machines.races(self.ranks) or self._one_raises():
            self._stepping = False
            return
        if self._one_crashes() or self.cluster.outage.ends_step(self.ranks):
            self._stepping = False
            return
        if not self._all_can_act() or self.cluster.machines.deadlocks(self.ranks[0]):
            self._stepping = False
            self._stalled()
            return
        if self.cluster.updates.breaks(self) or self._begin_section():
            return
        if self._awaits_copy() or self.cluster.roll_backs.some_ask(self) or self._finds_something():
            return
        self._stall += 1
        self.num_steps += 1
        if self.num_steps == 1:
            self.cluster.disk.move_aside(StoragePoint.of(self.plan.resume_point).damaged_steps)
        if self.is_returning:
            self.last_step = self.plan.resume_point.step + self.num_steps
        self.cluster.checks.on_step(self)
        self.cluster.stepped(self)
        rng = self.cluster.rng
        ranks = [process for _, process in sorted(self.ranks.items())]
        if rng.random() >= self.cluster.settings.spread:
            for process in ranks:
                process.begin_step()
                process.commit()
            self._end_step()
            return
        longest_s = 0.0
        for process in ranks:
            got_s = rng.uniform(0.0, 0.03)
            done_s = got_s + rng.uniform(0.001, 0.3)
            longest_s = max(longest_s, done_s)
            self._spread_step(process, got_s, done_s)
        self.cluster.timeline.after(longest_s + 0.001, self._end_step)

    def _end_step(self) -> None:
        self._stepping = self._some_pause()
        self._try_step()

    def vote(self, process: Process) -> None:
        """Note that a rank has finished the step. The last one lets all ranks end the loop body."""
        self._num_votes[process.step] += 1
        if self._num_votes[process.step] == self.plan.world_size and self._trains():
            for _, voter in sorted(self.ranks.items()):
                if voter.acts:
                    voter.end_body()
                else:
                    self._soon(voter, 0.001, Process.end_body)

    def has_checkpoint(self, step: int) -> bool:
        """Return whether the ranks take a checkpoint of this step. Only those of the intervals are
        copied, so the tensors may be the only copy, as on a host without room."""
        settings = self.cluster.settings
        intervals = settings.memory_steps, settings.checkpoint_steps
        return (
            step <= self.plan.resume_point.step + FIRST_STEPS
            or any(every and not step % every for every in intervals)
            or self._is_slow()
        )

    def _is_slow(self) -> bool:
        settings = self.cluster.settings
        return settings.step_s * self.cluster.slowness >= SLOW_SHARE * settings.config.grace_s

    def _spread_step(self, process: Process, got_s: float, done_s: float) -> None:
        """Let this rank receive the result after got_s, and commit the step after done_s. If it
        is aborted before got_s, it is still in the collective and has the state from before the
        step."""
        generation, before = self.generation, process.step

        def is_here() -> bool:
            here = process.stage == "training" and process.generation == generation
            return here and process.step == before and not process.doomed

        def got() -> None:
            if is_here():
                process.begin_step()

        def done() -> None:
            if is_here() and process.dirty:
                process.commit()

        process.later(got_s, got)
        process.later(done_s, done)

    def _begin_section(self) -> bool:
        """Run a section in place of the step, if one is due. Each rank hears of the result of the
        vote at another time."""
        first, cluster = self.ranks[0], self.cluster
        assert first.live is not None
        if len(first.live.sections) >= cluster.settings.num_sections:
            return False
        ranks = [process for _, process in sorted(self.ranks.items())]

        def end(process: Process) -> None:
            process.end_section()
            if not any(its.is_in_section for its in ranks):
                self._stepping = False
                self._try_step()

        for process in ranks:
            process.begin_section()
            self._soon(process, cluster.settings.step_s, end)
        return True

    def _awaits_copy(self) -> bool:
        """Copy the state before a step that was wrong: to memory, or else to disk. Return True if
        the ranks must first wait for the copy before."""
        first, cluster = self.ranks[0], self.cluster
        assert first.live is not None
        if (
            first.step != NanPrecautions.of(self.plan.resume_point.precautions).wrong_step
            or not first.step
        ):
            return False
        if cluster.updates.withholds(first):
            return False
        if not cluster.settings.memory_steps:
            is_due = cluster.settings.checkpoint_steps and first.step > (cluster.disk.newest() or 0)
            if is_due and not first.refuses(first.live):
                self._write(first, first.live.content)
        elif self._unsent and self._checkpoint_steps[1] != first.step:
            self._stepping = False
            self._try_step()
            return True
        else:
            for _, process in sorted(self.ranks.items()):
                process.checkpoint_now(self)
        return False

    def _finds_something(self) -> bool:
        """Let the ranks leave that have refused a copy, or all if they do not commit the step."""
        ranks = [process for _, process in sorted(self.ranks.items())]
        if refusing := [process for process in ranks if process.refused]:
            for process in refusing:
                process.leave_with(
                    ErrorInfo("", "", extras=extras(NanInfo(anomaly=process.refused)))
                )
            return True
        assert ranks[0].live is not None
        finding = self.cluster.numbers.compute(self.plan, ranks[0].live.content)
        if finding is not None:
            for process in ranks:
                if NanInfo.of(finding).anomaly is not None:  # it shows only after the optimizer
                    process.begin_step()
                self._soon(process, 0.05, lambda its: its.leave_with(finding))
        return finding is not None

    def _some_pause(self) -> bool:
        """Let all ranks take a checkpoint and leave after a step, if one has heard of a pause."""
        ranks = self.ranks.values()
        if not any(process.paused == self.generation for process in ranks):
            return False
        has_voted = self._num_votes[self.plan.resume_point.step + self.num_steps] == len(ranks)
        if not (has_voted and self._trains() and self._all_can_act()):
            return False
        if self.cluster.settings.has_devices and not (self._has_put_off_pause or self._is_slow()):
            self._has_put_off_pause = True  # the host of a GPU reads a flag one step late
            return False
        for _, process in sorted(self.ranks.items()):
            self.cluster.checks.disk_checks.on_pause(self.generation, process.step)
            process.offer()
            process.abort(self.generation)
        return True

    def _one_raises(self) -> bool:
        for rank, process in sorted(self.ranks.items()):
            error = process.error or self.cluster.bug_at(process, rank, self.plan.world_size)
            error = error or self.cluster.machines.error_of(process)
            if error is not None and process.acts:
                process.error = None
                self.cluster.checks.raised(process.step, error)
                process.fail(error, in_collective=False)
                return True
        return False

    def _one_crashes(self) -> bool:
        if (endless := self.cluster.machines.endless) and endless.hits(self):
            return True
        for rank, process in sorted(self.ranks.items()):
            if process.acts and (status := self.cluster.machines.status_of(process, rank)):
                process.exit_later(status, 0.0)
                return True
        return False

    def _stalled(self) -> None:
        """Let the collective fail after the timeout of the group. Without a timeout, the ranks wait
        for ever."""
        timeout_s, stall = self.cluster.settings.group_timeout_s, self._stall
        if timeout_s:

            def give_up() -> None:
                if self._stall == stall and not self.is_broken and not self._stepping:
                    for _, process in sorted(self.ranks.items()):
                        self._soon(process, 0.3, self._break_for)

            self.cluster.timeline.after(timeout_s, give_up)

    def persisted(self, process: Process) -> None:
        """Let rank 0 write a checkpoint every few steps. All ranks hear of it.

        A real node begins no checkpoint without a lease, but one that it has begun may take
        minutes. So the model lets a node that is cut off complete checkpoints at any time.
        """
        process.persisted = max(
            (s for s in (process.persisted, self._persisted) if s is not None), default=None
        )
        every = self.cluster.settings.checkpoint_steps
        if not every or process.step % every or self.rank_of(process) != 0:
            return
        assert process.live is not None
        content = process.live.content

        def write() -> None:
            self._write(process, content)

        def complete() -> None:
            if write in process.writes:
                process.writes.remove(write)
                write()

        if not process.refuses(process.live):
            process.writes.append(write)
            process.later(self.cluster.rng.uniform(0.3, 3.0), complete)

    def _write(self, process: Process, content: int) -> None:
        step = self.cluster.lineage.steps[content]
        if not self.cluster.disk.is_full:
            self.cluster.disk.write(step, content)
            process.persisted = max(process.persisted or 0, step)
            self._persisted = max(self._persisted or 0, step)

    # ------------------------------------------------------------ memory checkpoints of a mesh

    def begin_checkpoint(self, process: Process) -> bool:
        """Return whether the ranks copy this step, and erase the checkpoints before the last one.

        They begin no checkpoint while a shard of the last one is on its way to another node.
        """
        if not self._unsent and process.step > self._checkpoint_steps[1]:
            self._checkpoint_steps = (self._checkpoint_steps[1], process.step)
            self._unsent = set(self.shards)
        last, step = self._checkpoint_steps
        if process.step == step and last >= 0:
            steps, agent = self.cluster.lineage.steps, process.agent
            agent.memory = [
                c
                for c in agent.memory
                if c.generation == self.generation and steps[c.content] >= last
            ]
        return process.step == step

    def send_to_peer(self, agent: SimulatedAgent, copy: SimulatedCopy) -> None:
        """Let the writer process send a shard to the next node, if no other node has a replica.

        The shard may arrive after the ranks have died, but not in a later generation of that node.
        """
        cluster, nodes = self.cluster, self._nodes
        owners = {m.slot.node for m in self.plan.members if self.shards[m.rank] == copy.shard}
        if len(owners) > 1 or len(nodes) == 1:
            self._unsent.discard(copy.shard)
            return
        name = nodes[(nodes.index(agent.name) + 1) % len(nodes)]
        peer = self.ranks[self.plan.ranks_on(name)[0]].agent

        def arrive() -> None:
            if not (agent.runs and peer.runs and peer.state.plans.entered == self.generation):
                return
            if peer.host.is_frozen or not cluster.network.can_reach(agent.name, name):
                self.send_to_peer(agent, copy)
            elif copy in agent.memory:
                peer.memory.insert(0, copy)
                self._unsent.discard(copy.shard)
                if not any(process.stage == "training" for process in peer.processes.values()):
                    peer.report_memory()

        agent.host.later(cluster.rng.uniform(0.0, 2 * cluster.settings.step_s), arrive)

    # ------------------------------------------------------------ the end

    def glitch(self, process: Process) -> None:
        """Let a collective fail for this rank, although all ranks are alive."""
        if process.stage == "training":
            process.fail(COLLECTIVE_ERROR, in_collective=True)

    def lose(self, process: Process, *, silent: bool) -> None:
        """Break the generation, because a rank has died or left.

        Args:
            silent: the machine has lost its power, so its peers notice nothing at first.
        """
        if process.generation != self.generation:
            return
        self.is_broken = True
        if silent:
            return
        for _, peer in sorted(self.ranks.items()):
            if peer is process or not peer.inside or peer.generation != self.generation:
                continue
            if not self.cluster.network.can_train(peer.worker.node, process.worker.node):
                continue
            if self.cluster.rng.random() < 0.7:
                self._soon(peer, 0.05, self._break_for)

    def _break_for(self, process: Process) -> None:
        if process.generation == self.generation != process.computing:
            process.fail(COLLECTIVE_ERROR, in_collective=True)


def error_of(name: str) -> ErrorInfo:
    """Return an error of the user's own code. Errors with different names are raised at different
    places."""
    return ErrorInfo("builtins.ValueError", f"train.py:{name} in main")
