"""A machine is broken although its agent lives, and the job goes on without it.

Each host has one interface for the rendezvous and one for the training. Two hosts train, and a
third is a standby node. A job meets one fault after the other. After each of them, the excluded
host is switched off, and a new one becomes the standby node. In the end, each step must have the
loss and the state that it has under plain torchrun.
"""

import contextlib
import io
import json
import re
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from multinode_tests import checkers, hosts
from multinode_tests.history import History
from multinode_tests.hosts import Host, Network
from multinode_tests.jobs import JOB_TIMEOUT_S, Agent, Job, on_standby
from resilient_run.commands import tools
from resilient_run.report.incidents import incidents_of
from resilient_run.report.journal import find_journal, read_journal
from resilient_run.report.summarizer import summarize
from resilient_run.report.text.whole import summary_text
from tests.support.torchrun import torchrun
from tests.support.waiting import wait_until

SCRIPT = Path(__file__).with_name("machines_script.py")
STEPS, PAGE_PORT = 200, 8080
MACHINE_FILE = "machines.txt"  # in the working directory of all agents
OPTIONS = (
    "--memory-checkpoint-every=4",
    f"--dashboard=0.0.0.0:{PAGE_PORT}",
    f"--machine-file={MACHINE_FILE}",
)
SHORT_TIMERS = ("--hang-timeout=3", "--interrupt-timeout=2")
EXCLUDED = re.compile(r"node (\w+) is excluded")
FAILED_TEST = "failed the node test"
OUTAGE = "many nodes fail"

pytestmark = pytest.mark.timeout(600)


@pytest.fixture
def net(machine: None, tmp_path: Path) -> Iterator[Network]:
    with hosts.network(tmp_path / "hosts", two_interfaces=True) as net:
        yield net


def status(agent: Agent) -> str:
    """Return the output of `resilient status` for this agent."""
    with contextlib.redirect_stdout(io.StringIO()) as output:
        tools.main(["status", str(agent.logs)])
    return output.getvalue()


class Cluster:
    """A job on two hosts with a standby node, and what a person would do about its faults.

    Args:
        hits_leader: whether each fault hits the node that leads.
        plain: what the script does under plain torchrun.
    """

    def __init__(self, job: Job, *, is_sharded: bool, hits_leader: bool, plain: History) -> None:
        self.job, self.net = job, job.network
        self.is_sharded, self._hits_leader, self._plain = is_sharded, hits_leader, plain
        self._expected: set[str] = set()  # the nodes that may be excluded
        first = job.start(self.new_host())
        job.wait_until(lambda: first.said("this node leads"), "the first node leads")
        job.start(self.new_host())
        job.wait_world(2 * job.num_ranks)

    def new_host(self) -> Host:
        host = self.net.add(f"n{len(self.job.agents)}")
        (host.directory / "tmp" / "mount").touch()
        self.set_device(host, "")
        return host

    def set_device(self, host: Host, fault: str) -> None:
        (host.directory / "tmp" / "device").write_text(fault)

    # ------------------------------------------------------------ what can be seen

    @property
    def living(self) -> list[Agent]:
        return [agent for agent in self.job.agents if agent.host.is_up]

    @property
    def training(self) -> list[Host]:
        """The hosts of the newest generation that has committed a step."""
        history = self.job.history
        newest = max(line.generation for line in history.of("commit"))
        return [its.host for its in self.living if newest in history.ranks_of(its.host.name)]

    @property
    def first_step(self) -> int:
        """The step from which the newest generation has continued."""
        return max(self.job.history.of("enter"), key=lambda its: its.generation).step

    def wait_without_steps(self, condition: Callable[[], Any], what: str) -> Any:
        """Wait for the agents. `Job.wait_until` would use up more steps on a slower machine."""
        return wait_until(condition, what, self.job.seen, JOB_TIMEOUT_S)

    def leader(self) -> Agent:
        def find() -> Agent | None:
            return next((its for its in self.living if its.said("this node leads")), None)

        return self.wait_without_steps(find, "a node leads")

    def page(self, host: Host) -> dict[str, Any]:
        """Return the data of the live page."""

        def fetch() -> dict[str, Any]:
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            with opener.open(f"http://{host.address}:{PAGE_PORT}/job.json") as answer:
                return json.load(answer)

        return self.net.within(fetch)

    def machine_file(self) -> str:
        path = self.job.directory / MACHINE_FILE
        return f"\n{path.read_text()}" if path.exists() else ""

    # ------------------------------------------------------------ one fault

    def add_standby(self) -> None:
        """Start a standby node, and wait until both it and the leader say that it is ready."""
        agent = on_standby(self.job, self.new_host())
        ready = f"node {agent.host.name} has no rank: ready, and has passed the node test"
        self.job.wait_progress(1)
        for its in (self.leader(), agent):
            self.wait_without_steps(
                lambda its=its: ready in status(its), "the standby node is ready"
            )

    def settle(self, *, with_standby: bool = True) -> Host:
        """Wait until the job could lose any node, and return the host for the next fault."""
        job, leader = self.job, self.leader().host
        if with_standby and len(self.living) < 3:
            self.add_standby()
        goal = job.history.num_committed
        job.wait_progress(3)
        place = "peer" if self.is_sharded else "memory"

        def has_copies() -> bool:
            copies = (self.page(host)["now"].get("copies", {}) for host in self.training)
            return any((its.get(place) or -1) >= goal for its in copies)

        job.wait_until(has_copies, "each part of the state is in a checkpoint of the other node")
        (victim,) = [host for host in self.training if (host is leader) == self._hits_leader]
        return victim

    def wait_at_gate(self) -> int:
        """Wait until both ranks have made all steps that they may make, and return their number.

        gloo may not give up a message that has only half arrived. Its rank is then killed, and a
        sharded job repeats some steps.
        """
        job, step = self.job, self.job.gate.first_closed

        def have_arrived() -> bool:
            return len({its.rank for its in job.history.of("commit") if its.step == step - 1}) == 2

        wait_until(have_arrived, "the ranks wait at the gate", job.seen)
        return step

    def expect_exclusion(self, host: Host, evidence: str) -> None:
        """Check that the job trains without the host, and names it everywhere. Switch it off.

        Args:
            evidence: a regular expression.
        """
        job, leader = self.job, self.leader()
        self._expected.add(host.name)
        line = re.compile(f"node {host.name} is excluded: .*{evidence}")
        job.wait_until(lambda: leader.said(f"node {host.name} is excluded"), "the exclusion")
        assert line.search(leader.process.stderr), job.seen()
        job.wait_until(lambda: host not in self.training, "a step without the host")

        def is_on_page() -> bool:
            past = self.page(leader.host)["past"] or {}
            return any(map(line.search, past.get("health", ())))

        self.wait_without_steps(is_on_page, "the live page names the node")
        report = summary_text(summarize(read_journal(find_journal(str(leader.logs)))))
        assert line.search(report), report
        if not any(its.startswith("--inject") for its in job.options):
            self.wait_without_steps(
                lambda: f"\n{host.name} " in self.machine_file(), "the file lists it"
            )
        # A question for a name would delay a recovery by 10 s here, because nobody answers it.
        assert not any(its.host.num_datagrams() for its in self.living), job.seen()
        host.kill()

    def finish(self) -> None:
        """Let the job run to its successful end, and check it."""
        self.job.wait()
        self.check_end(self.job.history.num_started)
        assert self.job.history.num_started == STEPS

    def check_end(self, num_steps: int) -> None:
        """Check the bits of these steps, and that no healthy node was ever excluded."""
        job, history = self.job, self.job.history
        got, expected = history.microbatches(), self._plain.microbatches()
        wrong = [step for step in range(num_steps) if got[step] != expected[step]]
        assert num_steps and not wrong, f"other bits from step {wrong[:1]} on{job.seen()}"
        assert set(history.world_sizes.values()) == {2}
        checkers.one_rank_each(history)
        if not self.is_sharded:  # a sharded job repeats the steps since its memory checkpoint
            checkers.every_step_once(history, history.num_started)
        said = "".join(agent.process.stderr for agent in job.agents)
        assert set(EXCLUDED.findall(said)) == self._expected, job.seen()


@pytest.fixture
def make_cluster(make_job, etcd, references) -> Callable[..., Cluster]:
    def make(layout: str, victim: str, *options: str) -> Cluster:
        arguments = ("--steps", str(STEPS), "--layout", layout)
        plain = references(
            (SCRIPT, arguments), lambda out: torchrun(SCRIPT, "--plain", "--out", out, *arguments)
        )
        job = make_job(etcd, script=SCRIPT, arguments=arguments, options=(*OPTIONS, *options))
        return Cluster(
            job,
            is_sharded=layout == "fsdp",
            hits_leader=victim == "leader",
            plain=History.read(plain),
        )

    return make


# ---------------------------------------------------------------- the faults


def bad_mount(cluster: Cluster) -> None:
    host = cluster.settle()
    (host.directory / "tmp" / "mount").unlink()
    cluster.expect_exclusion(host, r"FileNotFoundError at .*machines_script.py:\d+ in read_data")


def bad_mount_without_a_standby_node(cluster: Cluster) -> None:
    """The nodes exchange their ranks. The job then waits for another node, and keeps its state."""
    host = cluster.settle(with_standby=False)
    job, leader = cluster.job, cluster.leader()
    (host.directory / "tmp" / "mount").unlink()
    job.wait_until(lambda: leader.said("minimum is 2"), "the job waits")
    num_kept = job.history.num_kept
    job.start(cluster.new_host())
    cluster.expect_exclusion(host, "stayed with this node")
    assert cluster.first_step >= num_kept


def error_of_an_old_process(cluster: Cluster) -> None:
    """It would pass on the standby node, too. But the rank stays, and keeps its state."""
    host, job = cluster.settle(), cluster.job
    num_committed, num_kept = cluster.wait_at_gate(), job.history.num_kept
    cluster.set_device(host, "break-file")
    job.wait_progress(3)
    assert cluster.leader().said("an old process is"), job.seen()
    assert host in cluster.training and num_kept <= cluster.first_step <= num_committed, job.seen()


def drain_before_a_commit(cluster: Cluster) -> None:
    """An abort would return to a memory checkpoint, because no rank could commit its step."""
    host, job = cluster.settle(), cluster.job
    step = cluster.wait_at_gate()
    (job.out / "log").write_text(str(step))
    job.wait_until(lambda: len(list(job.out.glob("logs-*"))) == 2, "the ranks have made the step")
    assert job.drain(host.name, host)[0] == 0, job.seen()
    job.wait(job.agent_on(host), code=75)
    host.kill()
    (job.out / "log").unlink()
    job.wait_until(lambda: len(cluster.training) == 2, "the standby node trains")
    assert cluster.first_step > step, job.seen()


def device_that_crashes(cluster: Cluster) -> None:
    host = cluster.settle()
    cluster.set_device(host, "crash")
    cluster.expect_exclusion(host, "same crash .* signal 11")


def device_that_hangs(cluster: Cluster) -> None:
    host = cluster.settle()
    cluster.set_device(host, "hang")
    cluster.expect_exclusion(host, "hung twice .* in use_device")


def rank_that_is_killed_again_and_again(cluster: Cluster) -> None:
    host, job = cluster.settle(), cluster.job
    for _ in range(3):
        assert cluster.settle() is host, job.seen()
        generation = job.history.generations[-1]
        cluster.set_device(host, "kill-once")
        job.wait_until(lambda last=generation: job.history.generations[-1] > last, "a recovery")
    cluster.expect_exclusion(host, "had 3 faults")


def lost_node(cluster: Cluster) -> None:
    """The copies have used the link of the training, and the status knows what they are worth."""
    host, job = cluster.settle(), cluster.job
    step, agent = cluster.wait_at_gate(), job.agent_on(host)
    ports = hosts.run("ip", "netns", "exec", host.namespace, "ss", "-Hltnp").stdout
    pids = [pid for _, pid in set(re.findall(r" (10\.[\d.]+):\d+ .*pid=(\d+)", ports))]
    assert (len(set(pids)) < len(pids)) == cluster.is_sharded, "the agent has a port on both links"
    assert not agent.said("have not passed through"), job.seen()
    arrived = r"(?s)memory (\d+), peer \1\b.*if a node is lost: (\d+) steps? back"
    replicated = r"if a node is lost: (no step is lost|\d+ steps? back)"
    claim = re.compile(arrived if cluster.is_sharded else replicated)
    found = wait_until(lambda: claim.search(status(agent)), "the copies arrive", job.seen)
    host.kill()
    job.wait_until(lambda: len(cluster.training) == 2, "the standby node trains")
    if cluster.is_sharded:  # the ranks may only just have begun to copy the step at the gate
        assert cluster.first_step in (int(found[1]), step), job.seen()
    else:
        num_back = 0 if found[1].startswith("no") else int(found[1].split()[0])
        assert cluster.first_step >= step - num_back, job.seen()


def link_that_is_down(cluster: Cluster) -> None:
    host = cluster.settle()
    cluster.net.plug_training(host, is_in=False)
    cluster.expect_exclusion(host, FAILED_TEST)


def link_that_loses_packets(cluster: Cluster) -> None:
    host = cluster.settle()
    cluster.net.lose_training_packets(host)
    cluster.expect_exclusion(host, FAILED_TEST)


def link_that_is_far_slower(cluster: Cluster) -> None:
    host = cluster.settle()
    cluster.net.throttle_training(host, 128)
    cluster.expect_exclusion(host, FAILED_TEST)


def link_that_only_slows_the_job(cluster: Cluster) -> None:
    """No collective fails, and no rank works longer than the other one."""
    host, job, leader = cluster.settle(), cluster.job, cluster.leader()
    for agent in cluster.living:
        cluster.set_device(agent.host, "long")
    job.gate.allow(40)  # a pace needs many steps in a row
    first = cluster.wait_at_gate()
    cluster.net.throttle_training(host, 2000)
    job.gate.allow(60)
    cluster.wait_without_steps(lambda: leader.said(f"{host.name} is excluded"), "the exclusion")
    cluster.expect_exclusion(host, "link is slow")
    (step,) = re.findall(r"step (\d+): the job has slowed down.*a link", leader.process.stderr)
    assert first < int(step) <= first + 30, job.seen()
    summary = summarize(read_journal(find_journal(str(leader.logs))))
    assert summary.lost_by_phase["slow steps"] > 0 and not summary.recoveries, job.seen()
    assert cluster.first_step == summary.scale_ups[-1].step, "no step is lost"
    *_, incident = incidents_of(summary)
    assert incident.slowdown and incident.standstills[-1].left == (incident.sites[0].node,)


def network_that_is_down_and_comes_back(cluster: Cluster) -> None:
    cluster.settle()
    job, leader = cluster.job, cluster.leader()
    cluster.wait_at_gate()
    num_kept = job.history.num_kept
    for agent in cluster.living:
        cluster.net.forward_training(agent.host, is_on=False)
    job.wait_until(lambda: leader.said(OUTAGE), "the job waits for the network")
    for agent in cluster.living:
        cluster.net.forward_training(agent.host, is_on=True)
    job.wait_progress(3)
    *_, entered = job.history.of("enter")
    assert entered.step >= num_kept, job.seen()


def link_that_comes_back_soon(cluster: Cluster) -> None:
    host, job = cluster.settle(), cluster.job
    generations, training = job.history.generations, cluster.training

    def num_repeated() -> int:
        return sum(its.network_counters()["TcpRetransSegs"] for its in training)

    cluster.net.forward_training(host, is_on=False)
    goal = num_repeated() + 4
    job.wait_until(lambda: num_repeated() >= goal, "packets are sent again and again")
    cluster.net.forward_training(host, is_on=True)
    job.wait_progress(3)
    assert job.history.generations == generations, job.seen()


def bug_of_the_script(cluster: Cluster) -> int:
    """Let rank 1 fail as if its mount were bad. Return the step at which the job ends."""
    cluster.settle()
    job, leader = cluster.job, cluster.leader()
    num_before, step = len(job.history.generations), job.history.num_started + 12
    (job.out / "bug.new").write_text(str(step))
    (job.out / "bug.new").rename(job.out / "bug")
    job.gate.open()
    job.wait(*cluster.living, code=1)
    assert len(job.history.generations) - num_before <= 3, job.seen()
    last_lines = leader.process.stderr.rpartition("FAILED")[2]
    assert "is in the script" in last_lines, job.seen()
    assert re.search(r"node n\d+ had moved", last_lines), job.seen()
    return step


# ---------------------------------------------------------------- the jobs

CASES = pytest.mark.parametrize(
    ("layout", "victim"), [(a, b) for a in ("ddp", "fsdp") for b in ("leader", "other")]
)


@pytest.mark.slow
@CASES
def test_errors_and_deaths(make_cluster, layout, victim):
    cluster = make_cluster(layout, victim)
    bad_mount_without_a_standby_node(cluster)
    link_that_comes_back_soon(cluster)
    error_of_an_old_process(cluster)
    bad_mount(cluster)
    drain_before_a_commit(cluster)
    device_that_crashes(cluster)
    rank_that_is_killed_again_and_again(cluster)
    lost_node(cluster)
    cluster.check_end(bug_of_the_script(cluster))


@pytest.mark.slow
@CASES
def test_hangs_and_links(make_cluster, layout, victim):
    cluster = make_cluster(layout, victim, *SHORT_TIMERS)
    link_that_is_down(cluster)
    link_that_loses_packets(cluster)
    link_that_is_far_slower(cluster)
    network_that_is_down_and_comes_back(cluster)
    device_that_hangs(cluster)
    cluster.finish()


@pytest.mark.slow
@pytest.mark.parametrize(("layout", "victim"), [("ddp", "other"), ("fsdp", "leader")])
def test_a_slow_link(make_cluster, layout, victim):
    cluster = make_cluster(layout, victim, "--slow-ranks=replace")
    link_that_only_slows_the_job(cluster)
    cluster.finish()


@pytest.mark.slow
def test_one_of_two_devices_of_a_node_is_bad(make_job, etcd, net, references):
    """The sound device has a shard, too. Its node hands it over to the standby node."""
    arguments = ("--steps", "60", "--layout", "fsdp")  # four ranks make half as many
    plain = references(
        (SCRIPT, arguments),
        lambda out: torchrun(SCRIPT, "--plain", "--out", out, *arguments, num_ranks=4),
    )
    job = make_job(etcd, script=SCRIPT, num_ranks=2, arguments=arguments, options=OPTIONS)
    cluster = Cluster(job, is_sharded=True, hits_leader=False, plain=History.read(plain))
    host = cluster.settle()
    cluster.set_device(host, "kill-local-rank-1")
    job.wait()
    assert job.history.microbatches() == History.read(plain).microbatches(), job.seen()
    assert job.history.num_started == 30 and host not in cluster.training
    assert cluster.leader().said(f"on node {host.name}, local rank 1 is left out"), job.seen()
    assert f"\n{host.name} " in cluster.machine_file()


def test_a_link_that_is_down(make_cluster):
    cluster = make_cluster("ddp", "leader", *SHORT_TIMERS)
    link_that_is_down(cluster)
    cluster.finish()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("layout", "kind", "evidence"),
    [("ddp", "bad-device", "same error"), ("fsdp", "bad-mount", "OSError")],
)
def test_a_practice(make_cluster, layout, kind, evidence):
    """All nodes have the same options, also those that take the ranks over."""
    faults = ["bad-link:step=30,seconds=12", f"{kind}:rank=1,step=60", "bad-link:rank=0,step=100"]
    cluster = make_cluster(layout, "other", *SHORT_TIMERS, *(f"--inject={its}" for its in faults))
    job, leader = cluster.job, cluster.leader()
    job.wait_progress(1)  # so far, only one rank may have entered
    by_rank = {min(job.history.ranks_of(its.host.name)[0]): its.host for its in job.agents}
    cluster.settle()
    job.wait_progress(35 - job.history.num_committed)
    assert leader.said(OUTAGE), job.seen()
    for rank, step, its in [(1, 60, evidence), (0, 100, "down .injected fault")]:
        cluster.settle()
        job.wait_progress(step + 5 - job.history.num_committed)
        cluster.expect_exclusion(by_rank[rank], its)
    cluster.finish()
    assert cluster.machine_file() == ""
