"""The real command on meshes: nodes are lost and come back, and the mesh is laid out anew.

What comes out is that of an unbroken run. In each job a rank is struck once more while the state is
on its way.
"""

import itertools
import math
import os
import re
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest

from resilient.core.state.disk.checkpoint_catalog import summaries
from resilient.core.state.disk.checkpoint_files import check_files
from resilient_run.core.helpers.writer_process import TITLE
from resilient_run.ext.machines.speed.slow_ranks import NUM_STEPS
from tests.components.devices.mesh_results import (
    ONE_RANK,
    Entry,
    Mesh,
    assert_all_struck,
    compare,
    entries_of,
    losses_of,
)
from tests.components.state.writing import scan
from tests.jobs.launcher.harness import Launcher, Run
from tests.jobs.recovery.nodes import Nodes
from tests.support.forms import slow
from tests.support.incidents import causes_in
from tests.support.references import References
from tests.support.waiting import wait_until
from tests.support.warm import WarmServer

pytestmark = pytest.mark.any_device

TOY = Path(__file__).parents[3] / "components" / "devices" / "mesh_toy.py"
PLAIN = Path(__file__).parents[1] / "train_script.py"
STEPS = 9
GATE = 4
"""The number of steps that a job trains before the test strikes, and between two events."""


@dataclass(frozen=True)
class Chain:
    """Attributes:
    parallel: arguments of Parallel.
    slots: of each node.
    meshes: of the nodes at the start, then what follows from each event.
    events: "-2": two nodes are lost at once; "+1": one comes; "rank": a rank is killed, and has
        no successor.
    is_bare: the script shards its model, but passes no `parallel=`.
    """

    parallel: str
    slots: int
    nodes: int
    meshes: tuple[Mesh, ...]
    events: tuple[str, ...]
    is_bare: bool = False


SHARDED = "shard_data=True, copy_every=2"
MEASURED = "((2, 2, 1, 1.0), (2, 1, 1, 2.0), (1, 4, 1, 2.0), (1, 2, 1, 4.0))"
CHAINS = {
    "dp": Chain("", 1, 4, ((1, 4, 1), (1, 3, 1), (1, 2, 1), (1, 1, 1), (1, 4, 1)),
                ("-1", "-1", "-1", "+3")),
    "fsdp": Chain(SHARDED, 1, 4, ((1, 4, 1), (1, 3, 1), (1, 4, 1)), ("-1", "+1")),
    "fsdp-bare": Chain(SHARDED, 1, 3, ((1, 3, 1), (1, 2, 1), (1, 3, 1)), ("-1", "+1"), True),
    "fsdp-to-2": Chain(SHARDED, 1, 4, ((1, 4, 1), (1, 2, 1)), ("-2",)),
    "hsdp": Chain("shard_data=2", 1, 4, ((1, 4, 1), (1, 3, 1), (1, 4, 1)), ("-1", "+1")),
    "tp2": Chain("tensor=(2,)", 2, 2, ((1, 2, 2), (1, 1, 2), (1, 2, 2)), ("-1", "+1")),
    "tp2-less-a-rank": Chain("tensor=(2,)", 4, 1, ((1, 2, 2), (1, 1, 2)), ("rank",)),
    "tp-less-a-rank": Chain("tensor=(2, 1), max_replicas=2", 4, 1,
                            ((1, 2, 2), (1, 2, 1)), ("rank",)),
    "tp2-fsdp": Chain(f"tensor=(2,), {SHARDED}", 2, 2, ((1, 2, 2), (1, 1, 2), (1, 2, 2)),
                      ("-1", "+1")),
    "pp2-only": Chain("pipeline=(2,)", 1, 4, ((2, 2, 1), (2, 1, 1), (2, 2, 1)), ("-1", "+1")),
    "pp2-or-dp": Chain("pipeline=(2, 1), max_replicas=2", 1, 4,
                       ((2, 2, 1), (1, 2, 1), (2, 2, 1)),
                       ("-2", "+2")),
    "pp2-where-it-is-faster": Chain(f"pipeline=(2, 1), step_s={MEASURED}", 1, 4,
                                    ((2, 2, 1), (2, 1, 1), (1, 3, 1)), ("-2", "+1")),
    "eight": Chain("tensor=(2, 1), pipeline=(2, 1), max_replicas=2", 2, 4,
                   ((2, 2, 2), (1, 2, 2), (1, 2, 2), (1, 2, 1), (2, 2, 2)),
                   ("-1", "-1", "-1", "+3")),
}  # fmt: skip


def environment_of(out: Path, parallel: str, **more: str) -> dict[str, str]:
    return {"OUT": str(out), "STEPS": str(STEPS), "PARALLEL": parallel, **more}


def newest_entries(out: Path) -> list[Entry]:
    entries = entries_of(out)
    newest = max((entry.generation for entry in entries), default=-1)
    return [entry for entry in entries if entry.generation == newest]


def is_at_gate(out: Path, step: int, mesh: Mesh) -> bool:
    """Return whether the newest generation has this mesh, and all its ranks are at this gate."""
    entries = [entry for entry in newest_entries(out) if entry.mesh == mesh]
    gates = [out / f"gate-{step}-{entry.generation}-{entry.rank}" for entry in entries]
    return sum(map(Path.exists, gates)) == math.prod(mesh)


class MeshJob(Nodes):
    """Nodes that train the toy."""

    def wait_for(self, condition: Callable[[], object], what: str) -> None:
        """Wait until the condition holds. Fail if an agent ends first."""
        wait_until(lambda: self.ended() or condition(), what, self.seen)
        assert not self.ended(), self.seen()

    def wait_mesh(self, mesh: Mesh, after: int) -> None:
        """Wait until a generation after that one has entered this mesh."""
        self.wait_for(
            lambda: any(
                its.generation > after and its.mesh == mesh for its in entries_of(self.out)
            ),
            f"a mesh of {mesh}",
        )

    def wait_gate(self, step: int, mesh: Mesh) -> int:
        """Wait until the job stands at this gate with this mesh, and return its generation."""
        self.wait_for(lambda: is_at_gate(self.out, step, mesh), f"a mesh of {mesh} in step {step}")
        return newest_entries(self.out)[0].generation

    def rank_of(self, agent) -> int:
        """The first rank in the newest generation that is below this agent; -1: none."""
        below = self._below(agent)
        return min((its.rank for its in newest_entries(self.out) if its.pid in below), default=-1)

    def writer(self, agent: Run) -> int:
        """Return the pid of the writer process of this agent."""
        (writer,) = (
            pid for pid in self._below(agent) if TITLE in Path(f"/proc/{pid}/cmdline").read_text()
        )
        return writer

    def strike(self, event: str) -> None:
        if event == "rank":
            (pid,) = (its.pid for its in newest_entries(self.out) if its.rank == 1)
            os.kill(pid, signal.SIGKILL)
        elif event.startswith("-"):
            # Every second one from the end of the ring on: no two neighbours at once.
            nodes = sorted(self.alive, key=self.rank_of, reverse=True)
            for agent in nodes[:: 2 if int(event) < -1 else 1][: -int(event)]:
                self.kill(agent)
        else:
            for _ in range(int(event)):
                self.start()


@pytest.fixture
def whole(warm: WarmServer, references: References) -> Callable[..., Path]:
    """Return a function that returns the directory of an unbroken run. See `alone`."""

    def get(parallel: str = "", mesh: Mesh = ONE_RANK, **more: str) -> Path:
        def make(directory: Path) -> None:
            launcher = Launcher(warm, directory)
            try:
                job = alone(launcher, directory / "out", mesh, parallel, **more)
                assert job.wait(directory / "out") == 0, job.stderr
                assert len(job.effects("PublishPlan")) == 1, job.stderr
            finally:
                launcher.clean_up()

        variables = sorted(environment_of(Path(), parallel, **more).items())
        return references((__name__, mesh, variables), make) / "out"

    return get


NO_HANGS = "--hang-timeout=off"
"""A job stands at a gate for as long as the test needs."""


@pytest.mark.slow
@pytest.mark.parametrize("name", CHAINS)
def test_nodes_are_lost_and_come_back(name, launcher, etcd, whole, tmp_path):
    chain, out, toy = CHAINS[name], tmp_path / "out", "raise:check_restored:0:FROM"
    gates = [GATE * number for number in range(1, len(chain.meshes))]
    # Each node that comes or goes may cause a generation with two steps. An epoch has three steps.
    num_nodes = 1 if chain.events[-1] == "rank" else abs(int(chain.events[-1]))
    steps = str(3 * math.ceil((gates[-1] + 2 * num_nodes + 1) / 3))
    environment = environment_of(
        out, chain.parallel, STEPS=steps, GATES=" ".join(map(str, gates)), TOY=toy,
        BARE="1" if chain.is_bare else "",
    )  # fmt: skip
    job = MeshJob(
        launcher, etcd.endpoint, out, script=TOY, environment=environment, num_slots=chain.slots,
        max_nodes=chain.nodes, options=(NO_HANGS, *["--replace=no"] * ("rank" in chain.events)),
    )  # fmt: skip
    for _ in range(chain.nodes):
        job.start()
    for gate, event, (before, after) in zip(
        gates, chain.events, itertools.pairwise(chain.meshes), strict=True
    ):
        generation = job.wait_gate(gate, before)
        job.strike(event)
        job.wait_mesh(after, generation)
        (out / f"open-{gate}").touch()
    assert set(job.finish()) == {0}, job.seen()
    assert {entry.mesh for entry in newest_entries(out)} == {chain.meshes[-1]}, job.seen()
    assert_all_struck(out, toy)
    compare(out, whole(STEPS=steps), num_untold=len(chain.events))


@pytest.mark.slow
def test_below_the_least_size_the_job_waits_and_goes_on_from_memory(
    launcher, etcd, whole, tmp_path
):
    out = tmp_path / "out"
    environment = environment_of(out, "min_world_size=3", GATES=str(GATE))
    job = MeshJob(
        launcher, etcd.endpoint, out, script=TOY, environment=environment, options=(NO_HANGS,)
    )
    for _ in range(4):
        job.start()
    generation = job.wait_gate(GATE, (1, 4, 1))
    job.strike("-2")
    job.wait_for(lambda: "no layout fits" in job.seen(), "the job waits")
    job.start()
    job.wait_mesh((1, 3, 1), generation)
    assert set(job.finish()) == {0}, job.seen()
    later = {(its.mesh, its.step) for its in entries_of(out) if its.generation > generation}
    assert later == {((1, 3, 1), GATE)}, "it went on from memory, and never on fewer ranks"
    compare(out, whole(), num_untold=1)


SLOW_JOBS = {
    "fsdp-bare": Chain("shard_data=True", 1, 2, ((1, 2, 1),), (), True),
    "pp2-tp2": Chain("pipeline=(2,), tensor=(2,)", 2, 2, ((2, 1, 2),), ()),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", SLOW_JOBS)
def test_a_standby_node_takes_over_from_a_slow_one(name, device, launcher, etcd, whole, tmp_path):
    """The job waits at a gate when it has measured just enough steps. It makes no checkpoints."""
    chain, out = SLOW_JOBS[name], tmp_path / "out"
    (mesh,), rank = chain.meshes, 2 * chain.slots - 1
    gate = 1 + NUM_STEPS + (device == "cuda")  # a GPU may know its times one step later
    environment = environment_of(
        out, chain.parallel, STEPS="21", GATES=f"1 {gate}", SLOW=str(rank),
        BARE="1" if chain.is_bare else "",
    )  # fmt: skip
    options = ("--slow-ranks=replace", "--spares=0", "--memory-checkpoint-every=0", NO_HANGS)
    job = MeshJob(
        launcher, etcd.endpoint, out, script=TOY, environment=environment, num_slots=chain.slots,
        max_nodes=2, options=options,
    )  # fmt: skip
    for _ in range(2):
        job.start()
    job.wait_gate(1, mesh)
    leader = max(job.agents, key=lambda agent: len(agent.effects("PublishPlan")))
    job.start()
    job.wait_for(lambda: len(leader.events("WorkerReady")) == 3 * chain.slots, "the standby node")
    (out / "open-1").touch()
    job.wait_mesh(mesh, 0)
    assert set(job.finish()) == {0}, job.seen()

    (step,) = {its.step for its in entries_of(out) if its.generation}
    assert NUM_STEPS < step <= gate, job.seen()
    compare(out, whole(STEPS="21"), num_untold=1)
    plans = (effect["plan"]["runs"] for effect in leader.effects("PublishPlan"))
    before, after = ([node for node, *_ in runs] for runs in plans)
    old = before[-1]
    assert after[0] == before[0] and old not in after, "only the ranks of the slow node have moved"
    line = rf"node {old} is excluded: rank {rank} on {old} .*is slow: \d+ ms"
    assert len(re.findall(line, leader.stderr)) == 2, job.seen()  # the console, and the report


# ------------------------------------------------------------ requests to stop


def sharded_nodes(launcher: Launcher, etcd, out: Path, *options: str) -> MeshJob:
    """Return a job that trains one shard on each of three nodes. It makes no peer checkpoints, so
    each shard exists once."""
    environment = environment_of(out, "shard_data=True, copy_every=0", GATES=str(GATE))
    job = MeshJob(
        launcher, etcd.endpoint, out, script=TOY, environment=environment, max_nodes=3,
        options=("--spares=0", NO_HANGS, *options),
    )  # fmt: skip
    for _ in range(3):
        job.start()
    job.wait_gate(GATE, (1, 3, 1))
    return job


@pytest.mark.slow
def test_nodes_that_are_asked_to_leave_hand_over_their_shards(launcher, etcd, whole, tmp_path):
    job = sharded_nodes(launcher, etcd, tmp_path / "out")
    staying, *leaving = sorted(job.agents, key=job.rank_of)
    for agent in leaving:
        os.kill(agent.pid, signal.SIGTERM)
    assert [agent.wait() for agent in leaving] == [75, 75], job.seen()
    (job.out / "hurry").touch()
    assert staying.wait(job.out) == 0, job.seen()
    assert "was lost" not in job.seen()
    compare(job.out, whole(), num_untold=2)


@pytest.mark.slow
@pytest.mark.parametrize("gap_s", [0.0, 0.3])
def test_a_stop_of_all_nodes_writes_the_newest_step(gap_s, launcher, etcd, tmp_path):
    job = sharded_nodes(launcher, etcd, tmp_path / "out", f"--checkpoint-dir={tmp_path / 'disk'}")
    for agent in job.agents:
        os.kill(agent.pid, signal.SIGTERM)
        time.sleep(gap_s)
    assert [agent.wait() for agent in job.agents] == [75] * 3, job.seen()
    (written,) = summaries(str(tmp_path / "disk"), check_files)
    assert written.step >= max(job.step, GATE) and not written.problem, job.seen()
    assert "was lost" not in job.seen()


# ------------------------------------------------------------ from disk


def alone(
    launcher: Launcher, out: Path, mesh: Mesh, parallel: str, *options: object, **more: str
) -> Run:
    """On one node, of as many ranks as the mesh."""
    out.mkdir(exist_ok=True)
    arguments = ("--standalone", f"--nproc-per-node={math.prod(mesh)}", *options, TOY)
    return launcher(*arguments, env=environment_of(out, parallel, **more))


RESUMED = {
    "fsdp": (SHARDED, (1, 4, 1), (1, 4, 1)),
    "fsdp-smaller": (SHARDED, (1, 4, 1), (1, 3, 1)),
    "fsdp-larger": (SHARDED, (1, 2, 1), (1, 3, 1)),
    "dp-larger": ("", (1, 1, 1), (1, 2, 1)),
    "pp-tp-to-tp": ("tensor=({tp},), pipeline=({pp},)", (2, 1, 2), (1, 1, 2)),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", RESUMED)
def test_a_full_stop_and_a_start_on_another_mesh(name, launcher, whole, tmp_path):
    parallel, before, after = RESUMED[name]
    first, second = (
        parallel.format(pp=pp, tp=tp) for pp, _, tp in (before, after)
    )  # another limit of the same job
    disk = ("--checkpoint-dir", tmp_path / "disk", "--checkpoint-every", "3")
    job = alone(launcher, tmp_path / "first", before, first, *disk, NO_HANGS, GATES="5")
    wait_until(lambda: is_at_gate(tmp_path / "first", 5, before), "step 5", lambda: job.stderr)
    job.signal(signal.SIGTERM)
    assert job.wait() == 75, job.stderr
    again = alone(launcher, tmp_path / "second", after, second, *disk)
    assert again.wait(tmp_path / "second") == 0, again.stderr
    begun = min(losses_of(tmp_path / "second"))
    assert begun == 6, "the first job has finished the step in which it was stopped"
    unbroken = whole(second, after) if before == after else whole()
    compare(tmp_path / "second", unbroken, exactly=before == after, num_untold=begun)


@pytest.mark.parametrize(
    ("parallel", "mesh", "kind", "steps"),
    [
        slow("shard_data=True", (1, 2, 1), "kill", {3, 4, 5}),
        slow("tensor=(2,)", (1, 2, 2), "kill", {5}),
        slow("tensor=(2,)", (1, 2, 2), "stop", {5}),
    ],
)
def test_a_rank_dies_while_it_writes_its_shard_of_the_last_step(
    parallel, mesh, kind, steps, launcher, whole, tmp_path
):
    """A replica writes the shard instead. Without one, the job writes its memory checkpoint."""
    options = ("--checkpoint-dir", tmp_path / "disk", "--checkpoint-every=1000")
    options += ("--memory-checkpoint-every=3",)
    toy = f"drain:before:0:4 await-drain:before:1:4 {kind}:persist_last:1:FROM"
    job = alone(launcher, tmp_path / "first", mesh, parallel, *options, TOY=toy)
    code = job.wait()
    (step,) = map(int, re.findall(r"step (\d+) is on disk", job.stderr))
    assert step in steps and code == (75 if step == 5 else 74), job.stderr
    assert re.match(r"[45]: rank 1 died \(SIGKILL\)", causes_in(job.stderr)[0]), job.stderr
    again = alone(launcher, tmp_path / "second", mesh, parallel, *options)
    assert again.wait() == 0, again.stderr
    compare(tmp_path / "second", whole(parallel, mesh), exactly=True, num_untold=step)


@pytest.mark.slow
def test_more_is_lost_than_the_copies_cover_and_it_goes_on_from_disk(launcher, whole, tmp_path):
    """Without copies one rank is enough."""
    parallel, mesh = "shard_data=True, copy_every=0", (1, 3, 1)
    job = alone(
        launcher, tmp_path / "out", mesh, parallel, "--checkpoint-dir", tmp_path / "disk",
        "--checkpoint-every", "5", "--memory-checkpoint-every=0",
        TOY="saved-kill:before:1:7",
    )  # fmt: skip
    assert job.wait() == 0, job.stderr
    assert "shard 1 of 3 is lost" in job.stderr, job.stderr
    plan = job.effects("PublishPlan")[1]["plan"]
    assert (plan["resume_point"]["kind"], plan["resume_point"]["step"]) == ("disk", 5)
    compare(tmp_path / "out", whole(SHARDED, mesh), exactly=True)


@pytest.mark.slow
def test_a_lost_shard_without_a_checkpoint_lets_the_training_begin_again(launcher, whole, tmp_path):
    job = alone(
        launcher, tmp_path / "out", (1, 3, 1), "shard_data=True, copy_every=0",
        "--memory-checkpoint-every=0", TOY="kill:before:1:2",
    )  # fmt: skip
    assert job.wait() == 0 and "the training begins again" in job.stderr, job.stderr
    compare(tmp_path / "out", whole(SHARDED, (1, 3, 1)), exactly=True)


@pytest.mark.slow
def test_a_checkpoint_with_a_damaged_shard_is_named_and_the_one_before_is_used(
    launcher, whole, tmp_path
):
    disk = ("--checkpoint-dir", tmp_path / "disk", "--checkpoint-every", "4")
    mesh = (1, 2, 1)
    job = alone(launcher, tmp_path / "first", mesh, SHARDED, *disk, STEPS="6")
    assert job.wait() == 0, job.stderr
    newest = sorted((tmp_path / "disk").glob("step-*"))[-1]
    data = newest / "shard-00001.safetensors"
    data.write_bytes(data.read_bytes()[:-9] + b"\0" * 9)
    again = alone(launcher, tmp_path / "second", mesh, SHARDED, *disk)
    assert again.wait() == 0, again.stderr
    told = again.stderr + again.stdout
    assert f"checkpoint {newest.name} is skipped: shard-00001.safetensors" in told, told
    begun = min(losses_of(tmp_path / "second"))
    assert 0 < begun < int(newest.name.split("-")[1])
    compare(tmp_path / "second", whole(SHARDED, mesh), exactly=True, num_untold=begun)


@pytest.mark.slow
def test_a_job_with_another_model_does_not_take_the_checkpoint_of_a_mesh(launcher, tmp_path):
    disk = ("--checkpoint-dir", tmp_path / "disk", "--checkpoint-every", "6")
    job = alone(launcher, tmp_path / "first", (1, 1, 1), "", *disk)
    assert job.wait() == 0, job.stderr
    plain = launcher("--standalone", "--nproc-per-node=1", *disk, PLAIN, "--out", tmp_path)
    assert plain.wait() == 2
    assert "same model" in plain.stderr, plain.stderr


# ------------------------------------------------------------ from the memory of the nodes


def kills(ranks: range, step: int) -> str:
    return " ".join(f"kill:before:{rank}:{step}" for rank in ranks)


def resume_points(job: Run) -> list[tuple[str, int]]:
    points = [effect["plan"]["resume_point"] for effect in job.effects("PublishPlan")[1:]]
    return [(point["kind"], point["step"]) for point in points]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("parallel", "mesh"),
    [
        slow("shard_data=True", (1, 2, 1)),
        ("tensor=(2,)", (1, 2, 2)),
        ("pipeline=(2,)", (2, 1, 1)),
    ],
)
def test_all_ranks_die_twice_and_continue_from_memory(parallel, mesh, launcher, whole, tmp_path):
    """Each replica has its own random numbers."""
    ranks = range(mesh[0] * mesh[1] * mesh[2])
    toy = f"{kills(ranks, 7)} {kills(ranks, 7).replace('before', 'after')}"
    out = tmp_path / "out"
    options = ("--memory-checkpoint-every=3",)
    job = alone(launcher, out, mesh, parallel, *options, TOY=toy, NOISE="1")
    assert job.wait() == 0, job.stderr
    first, *later = resume_points(job)
    assert first == ("memory", 6) and later and {*later} <= {first, ("memory", 7)}, job.stderr
    assert_all_struck(out, toy)
    compare(out, whole(parallel, mesh, NOISE="1"), exactly=True)


@pytest.mark.slow
def test_a_smaller_mesh_continues_from_the_memory_of_the_node(launcher, whole, tmp_path):
    parallel = "shard_data=True, copy_every=0"
    options = ("--memory-checkpoint-every=3", "--replace=no")
    job = alone(
        launcher, tmp_path / "out", (1, 3, 1), parallel, *options,
        TOY="kill:before:1:7 kill:before:0:13", STEPS="15",
    )  # fmt: skip
    assert job.wait() == 0, job.stderr
    assert resume_points(job) == [("memory", 6), ("memory", 12)], job.stderr
    compare(tmp_path / "out", whole(STEPS="15"))


@pytest.mark.slow
def test_all_ranks_of_two_nodes_die_and_continue_from_memory(launcher, etcd, whole, tmp_path):
    """Each node has one shard, and its own writer process."""
    out, disk = tmp_path / "out", tmp_path / "disk"
    toy = kills(range(2), 7)
    options = ("--memory-checkpoint-every=3", f"--checkpoint-dir={disk}", "--checkpoint-every=8")
    job = MeshJob(
        launcher, etcd.endpoint, out, script=TOY, max_nodes=2,
        environment=environment_of(out, SHARDED, TOY=toy), options=options,
    )  # fmt: skip
    job.start()
    job.start()
    assert job.finish() == [0, 0], job.seen()
    assert {point for agent in job.agents for point in resume_points(agent)} == {("memory", 6)}
    compare(out, whole(SHARDED, (1, 2, 1)), exactly=True)
    assert [(its.step, its.problem) for its in scan(disk)] == [(STEPS, ""), (8, "")]


NOISY = {"STEPS": "12", "NOISE": "1"}


def held_job(launcher: Launcher, etcd, out: Path, *options: str, toy: str = "") -> MeshJob:
    """Start two nodes with one shard each, which stop in step 6, and wait for its copies."""
    toy = f"hold:before:0:6 hold:before:1:6 {toy}"
    environment = environment_of(out, f"{SHARDED}, min_world_size=2", TOY=toy, **NOISY)
    job = MeshJob(
        launcher, etcd.endpoint, out, script=TOY, max_nodes=2, environment=environment,
        options=(NO_HANGS, *options),
    )  # fmt: skip
    job.start()
    job.start()
    wait_held(job, 6)
    return job


def wait_held(job: MeshJob, step: int) -> None:
    wait_until(lambda: len(list(job.out.glob(f"struck-hold-*-{step}"))) == 2, "the step", job.seen)
    copies = {"memory": step, "peer": step}
    job.wait_for(lambda: job.alive[0].ask_status("copies")["copies"] == copies, "the copies")


def release(job: MeshJob, step: int) -> None:
    for marker in list(job.out.glob(f"struck-hold-*-{step}")):
        marker.unlink()


@pytest.fixture
def with_noise(whole) -> Path:
    """The unbroken run for `held_job`."""
    return whole(SHARDED, (1, 2, 1), **NOISY)


@pytest.mark.slow
def test_a_node_is_lost_together_with_all_ranks_of_the_other_one(
    launcher, etcd, with_noise, tmp_path
):
    """Both writer processes were killed before. The new node gets the lost random numbers, too."""
    job = held_job(launcher, etcd, tmp_path / "out", toy="hold:before:0:10 hold:before:1:10")
    for agent in job.agents:
        os.kill(job.writer(agent), signal.SIGKILL)
    release(job, 6)
    wait_held(job, 10)
    lost, left = sorted(job.agents, key=job.rank_of)
    rank = job.worker(left)
    assert rank > 1
    job.kill(lost)
    os.kill(rank, signal.SIGKILL)
    job.start()
    assert job.finish() == [0, 0], job.seen()
    assert {entry.step for entry in entries_of(job.out)[2:]} == {10}, job.seen()
    compare(job.out, with_noise, exactly=True)


@pytest.mark.slow
def test_a_frozen_writer_process_is_replaced(launcher, etcd, with_noise, tmp_path):
    """Afterwards, the job survives the loss of this node again."""
    job = held_job(launcher, etcd, tmp_path / "out", toy="hold:before:0:10 hold:before:1:10")
    frozen, left = job.agents
    os.kill(job.writer(frozen), signal.SIGSTOP)
    release(job, 6)
    wait_until(lambda: "not respond" in frozen.stderr, "the kill", job.seen)
    wait_until(lambda: len(list(job.out.glob("struck-hold-*-10"))) == 2, "step 10", job.seen)
    wait_until(
        lambda: "peer" in left.ask_status("copies")["copies"],
        "a copy from the new process",
        job.seen,
    )
    job.kill(frozen)
    (job.out / f"struck-hold-before-{job.rank_of(left)}-10").unlink()
    job.start()
    assert job.finish() == [0, 0], job.seen()
    compare(job.out, with_noise, exactly=True)


@pytest.mark.slow
def test_a_job_that_stops_writes_the_shard_of_a_lost_node(launcher, etcd, with_noise, tmp_path):
    disk = f"--checkpoint-dir={tmp_path / 'disk'}"
    job = held_job(launcher, etcd, tmp_path / "out", disk)
    left, lost = sorted(job.agents, key=lambda agent: not agent.ask_status()["leads"])
    job.kill(lost)
    release(job, 6)
    wait_until(lambda: left.ask_status()["phase"] == "collecting", "the wait for nodes", job.seen)
    left.signal(signal.SIGTERM)
    assert left.wait() == 75, job.seen()
    (written,) = scan(tmp_path / "disk")
    assert written.step == 6
    again = alone(launcher, tmp_path / "again", (1, 2, 1), SHARDED, disk, **NOISY)
    assert again.wait() == 0, again.stderr
    assert min(losses_of(tmp_path / "again")) == written.step
    compare(tmp_path / "again", with_noise, exactly=True, num_untold=written.step)


# ------------------------------------------------------------ what is wrong, and what has changed

MISTAKES = {
    "swap": ("tensor=(2,)", (1, 2, 2), "up.weight"),
    "forget": (SHARDED, (1, 3, 1), "exp_avg"),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", MISTAKES)
def test_a_state_that_is_not_whole_is_never_trained_on(kind, launcher, whole, tmp_path):
    """A rank's part is wrong just before the ranks compare what they have. Once: the next attempt
    is right, and ends as an unbroken run. Always: the job ends, and names what is wrong."""
    parallel, mesh, name = MISTAKES[kind]
    toy = f"raise:before:0:3 {kind}:check_restored:1:FROM"
    job = alone(launcher, tmp_path / "once", mesh, parallel, TOY=toy)
    assert job.wait() == 0, job.stderr
    assert len(job.effects("PublishPlan")) == 3, job.stderr
    told = [e["event"]["error"]["text"] for e in job.events("WorkerFailed")]
    (found,) = {text.splitlines()[-1] for text in told if "is inconsistent" in text}
    assert name in found, found
    compare(tmp_path / "once", whole(parallel, mesh), exactly=True)
    job = alone(launcher, tmp_path / "always", mesh, parallel, TOY=toy, ALWAYS="1")
    assert job.wait() in (1, 70), job.stderr
    assert "is inconsistent" in job.stderr and name in job.stderr, job.stderr


CHANGES = {
    "renamed": "new: model.blocks.0.upwards.bias",
    "more": "new: model.gain;",
    "fewer": "gone: model.blocks.0.norm.bias",
    "wider": "(12, 20) and is now of shape (12, 24)",
}


@pytest.mark.slow
@pytest.mark.parametrize("how", CHANGES)
def test_a_model_that_is_another_one_in_the_next_generation_is_refused(how, launcher, tmp_path):
    job = alone(launcher, tmp_path / "out", (1, 2, 1), "", TOY="raise:before:0:2", CHANGED=how)
    assert job.wait() == 2, job.stderr
    assert CHANGES[how] in job.stderr, job.stderr
