"""What happens to hosts and to the network between them, while a job trains on them.

Each test ends with all checkers: bitwise where the world had the same size all the time, else
within the tolerance of checkers.py. Where a host is replaced, the net has dropout and BatchNorm, so
the small state of its ranks must survive.
"""

import re
import time

import pytest

from multinode_tests import processes
from multinode_tests.hosts import Host, run
from multinode_tests.jobs import RUN, SHORT_LEASE, STEPS, WITH_STATE, on_standby, sizes, start
from resilient_run.report.incidents import incidents_of
from resilient_run.report.journal import find_journal, read_journal
from resilient_run.report.summarizer import summarize


def has_lease(etcd, name):
    """Whether etcd takes a host for alive."""
    return any(key.endswith(f"/nodes/{name}") for key in etcd.stored())


# ---------------------------------------------------------------- hosts


def test_a_standby_takes_over_from_a_host_that_is_killed(
    make_job, etcd, alpha, beta, gamma, nemesis, unbroken
):
    job = make_job(etcd, num_ranks=2, arguments=(*WITH_STATE, "--early"))
    start(job, alpha, beta)
    on_standby(job, gamma)
    nemesis.kill(beta)
    history = job.finished(unbroken(4, WITH_STATE), num_steps=STEPS, etcd=etcd)
    assert set(history.world_sizes.values()) == {4}
    assert history.ranks_of("gamma")


@pytest.mark.slow
def test_a_standby_is_excluded_while_an_interface_of_nccl_is_down(
    make_job, etcd, net, alpha, beta, gamma, nemesis, unbroken, monkeypatch
):
    """The collectives of the node test pass over eth0, so only the health check finds the fault.
    Each host also has an interface that is down and that nothing uses."""

    def ip(host: Host, command: str) -> None:
        run("ip", "-n", host.namespace, *command.split())

    for host in (alpha, beta, gamma):
        ip(host, "link add rail type veth peer name cable")
        ip(host, "link add unused type veth peer name other")
        ip(host, "addr add 10.79.0.1/24 dev rail")
        ip(host, "link set rail up")
        ip(host, f"link set cable {'down' if host is gamma else 'up'}")
    variables = {"GLOO_SOCKET_IFNAME": "eth0", "NCCL_SOCKET_IFNAME": "rail"}
    variables |= processes.environment()
    monkeypatch.setattr(processes, "environment", lambda *_: variables)
    job = make_job(etcd, arguments=RUN)
    leader, _ = start(job, alpha, beta)
    standby = job.start(gamma)
    line = "gamma is excluded: .*node test: link.rail: down"
    job.wait_until(lambda: re.search(line, leader.process.stderr), "the exclusion")
    assert standby.said("warn: link.rail") and not leader.said("link.unused")
    assert job.history.generations == [0]
    ip(gamma, "link set cable up")
    job.wait_until(lambda: standby.said("link.rail is good"), "the next reading")
    nemesis.kill(beta)
    history = job.finished(unbroken(2, RUN), num_steps=STEPS, etcd=etcd)
    assert history.ranks_of("gamma") and leader.said("passed the node test")


@pytest.mark.slow
def test_the_world_shrinks_when_a_host_is_killed(make_job, etcd, alpha, beta, nemesis, unbroken):
    job = make_job(etcd, nnodes="1:2", num_ranks=2, arguments=RUN)
    start(job, alpha, beta)
    nemesis.kill(beta)
    history = job.finished(unbroken(4, RUN), exact=False, num_steps=STEPS, etcd=etcd)
    assert sizes(history) == [4, 2]


def test_the_host_of_the_leader_and_of_the_store_is_killed(
    make_job, etcd, alpha, beta, gamma, nemesis, unbroken
):
    job = make_job(etcd, arguments=WITH_STATE)
    start(job, alpha, beta)
    standby = on_standby(job, gamma)
    nemesis.kill(alpha)
    history = job.finished(unbroken(2, WITH_STATE), num_steps=STEPS, etcd=etcd)
    assert set(history.world_sizes.values()) == {2}
    assert standby.process.status == 0


@pytest.mark.slow
def test_the_leader_of_two_is_killed(make_job, etcd, alpha, beta, nemesis, unbroken):
    job = make_job(etcd, nnodes="1:2", arguments=RUN)
    _, other = start(job, alpha, beta)
    nemesis.kill(alpha)
    history = job.finished(unbroken(2, RUN), exact=False, num_steps=STEPS, etcd=etcd)
    assert other.said("this node leads")
    assert sizes(history) == [2, 1]


def test_a_host_without_power(make_job, etcd, alpha, beta, gamma, nemesis, unbroken):
    """Nobody says good-bye: only its silence tells."""
    job = make_job(etcd, arguments=WITH_STATE, conf=SHORT_LEASE)
    leader, _ = start(job, alpha, beta)
    on_standby(job, gamma)
    nemesis.power_off(beta)
    history = job.finished(unbroken(2, WITH_STATE), num_steps=STEPS, etcd=etcd)
    assert history.ranks_of("gamma")
    incident, *_ = incidents_of(summarize(read_journal(find_journal(str(leader.logs)))))
    assert [site.node for site in incident.sites] == ["beta"]
    assert incident.standstills[0].phases.detect_s, "the silence is a part of the cost"


@pytest.mark.slow
def test_two_hosts_are_killed_at_once(make_job, etcd, net, alpha, beta, gamma, nemesis, unbroken):
    job = make_job(etcd, nnodes="1:3", arguments=RUN)
    start(job, alpha, beta, gamma)
    nemesis.kill(alpha)
    nemesis.kill(gamma)
    history = job.finished(unbroken(3, RUN), exact=False, num_steps=STEPS, etcd=etcd)
    assert history.world_size == 1


@pytest.mark.parametrize("who", ["leader", pytest.param("other", marks=pytest.mark.slow)])
def test_a_host_is_frozen_past_its_lease_and_thawed(
    make_job, etcd, alpha, beta, nemesis, unbroken, who
):
    """The others go on without it; it comes back as a new incarnation, and is let in again."""
    job = make_job(etcd, nnodes="1:2", arguments=RUN)
    start(job, alpha, beta)
    frozen = alpha if who == "leader" else beta
    nemesis.freeze(frozen)
    job.wait_world(1)
    job.wait_progress(5)
    nemesis.thaw(frozen)
    job.wait_world(2)
    job.wait_progress()
    history = job.finished(unbroken(2, RUN), exact=False, num_steps=STEPS, etcd=etcd, planned={2})
    assert sizes(history) == [2, 1, 2]


def test_below_the_minimum_the_job_waits(make_job, etcd, alpha, beta, nemesis, unbroken):
    """State kept in memory; it goes on, bitwise, when a host comes back."""
    job = make_job(etcd, nnodes="2", arguments=WITH_STATE)
    start(job, alpha, beta)
    nemesis.kill(beta)
    before = job.history.num_kept
    job.wait_until(lambda: not has_lease(etcd, "beta"), "it is known to be gone")
    nemesis.power_on(beta)
    job.start(beta)
    history = job.finished(unbroken(2, WITH_STATE), num_steps=STEPS, etcd=etcd)
    resumed = [line.step for line in history.of("enter") if line.generation > 0]
    assert min(resumed) >= before - 1


# ---------------------------------------------------------------- the network


def test_a_host_is_cut_off_and_healed(make_job, etcd, alpha, beta, nemesis, unbroken):
    job = make_job(etcd, nnodes="1:2", arguments=RUN)
    start(job, alpha, beta)
    nemesis.isolate(beta)
    job.wait_world(1)
    job.wait_progress(5)
    nemesis.heal()
    job.wait_world(2)
    job.wait_progress()
    history = job.finished(unbroken(2, RUN), exact=False, num_steps=STEPS, etcd=etcd, planned={2})
    assert sizes(history) == [2, 1, 2]


@pytest.mark.slow
def test_the_leader_is_cut_off_and_healed(make_job, etcd, alpha, beta, nemesis, unbroken):
    job = make_job(etcd, nnodes="1:2", arguments=RUN, conf=SHORT_LEASE)
    start(job, alpha, beta)
    nemesis.isolate(alpha)
    job.wait_world(1)
    job.wait_progress(5)
    nemesis.heal()
    job.wait_world(2)
    job.wait_progress()
    job.finished(unbroken(2, RUN), exact=False, num_steps=STEPS, etcd=etcd)


@pytest.mark.slow
def test_a_cable_is_pulled(make_job, etcd, alpha, beta, gamma, nemesis, unbroken):
    job = make_job(etcd, arguments=WITH_STATE, conf=SHORT_LEASE)
    start(job, alpha, beta)
    on_standby(job, gamma)
    nemesis.unplug(beta)
    job.wait_until(lambda: job.history.ranks_of("gamma"), "the standby takes over")
    job.wait_progress(3)
    nemesis.heal()
    job.finished(unbroken(2, WITH_STATE), num_steps=STEPS, etcd=etcd)


@pytest.mark.slow
def test_cut_off_from_etcd_for_less_than_a_lease(make_job, etcd, alpha, beta, nemesis, unbroken):
    job = make_job(etcd, arguments=RUN)
    start(job, alpha, beta)
    before = beta.network_counters()["TcpRetransSegs"]
    nemesis.cut([beta], etcd.hosts)
    job.wait_until(
        lambda: beta.network_counters()["TcpRetransSegs"] >= before + 3, "a renewal is not answered"
    )
    nemesis.heal()
    history = job.finished(unbroken(2, RUN), num_steps=STEPS, etcd=etcd)
    assert history.generations == [0]


def test_cut_off_from_etcd_for_longer(make_job, etcd, alpha, beta, nemesis, unbroken):
    """Who leads cannot know that it lives: it is counted as lost, and comes back with its state."""
    job = make_job(etcd, arguments=RUN)
    start(job, alpha, beta)
    nemesis.cut([beta], etcd.hosts)
    job.wait_until(lambda: not has_lease(etcd, "beta"), "its lease has ended")
    nemesis.heal()
    history = job.finished(unbroken(2, RUN), num_steps=STEPS, etcd=etcd)
    assert sizes(history) == [2, 2] and len(history.ranks_of("beta")) == 2


def test_cut_off_from_its_peers_only(make_job, etcd, alpha, beta, nemesis, unbroken):
    """Both have their leases: the leader decides who has to do without whom."""
    job = make_job(etcd, nnodes="1:2", arguments=RUN, conf=SHORT_LEASE)
    start(job, alpha, beta)
    nemesis.cut([alpha], [beta])
    job.wait_world(1, 60)
    job.wait_progress(3)
    nemesis.heal()
    job.finished(unbroken(2, RUN), exact=False, num_steps=STEPS, etcd=etcd)


@pytest.mark.slow
def test_a_leader_that_is_cut_off_from_its_peers_expels_none(
    make_job, etcd, alpha, beta, gamma, nemesis, unbroken
):
    job = make_job(etcd, nnodes="2:3", arguments=RUN, conf=SHORT_LEASE)
    leader, *_ = start(job, alpha, beta, gamma)
    nemesis.cut([alpha], [beta, gamma])
    job.wait_world(2, 60)
    job.wait_progress(3)
    assert leader.said("this one that is cut off"), job.seen()
    assert not leader.said("continuing without it"), job.seen()
    nemesis.heal()
    job.finished(unbroken(2, RUN), exact=False, num_steps=STEPS, etcd=etcd)


@pytest.mark.slow
def test_cut_off_one_way(make_job, etcd, alpha, beta, nemesis, unbroken):
    """It hears everybody, and nobody hears it."""
    job = make_job(etcd, nnodes="1:2", arguments=RUN, conf=SHORT_LEASE)
    start(job, alpha, beta)
    nemesis.lose(beta, alpha)
    nemesis.lose(beta, etcd.hosts[0])
    job.wait_world(1)
    nemesis.heal()
    job.wait_world(2)  # TCP waits before it tries again, and the job could end meanwhile
    job.finished(unbroken(2, RUN), exact=False, num_steps=STEPS, etcd=etcd)


@pytest.mark.slow
def test_a_flapping_cable(make_job, etcd, alpha, beta, nemesis, unbroken):
    """Each time for less than a lease: TCP heals it, and nobody is thrown out.

    A connection that stalls is given up after 3 s, and made anew.
    """
    job = make_job(etcd, arguments=RUN)
    start(job, alpha, beta)
    for _ in range(6):
        nemesis.isolate(beta)
        job.gate.allow(3)
        time.sleep(0.3)
        nemesis.rejoin(beta)
        time.sleep(0.3)
    history = job.finished(unbroken(2, RUN), num_steps=STEPS, etcd=etcd)
    assert history.generations == [0]


@pytest.mark.slow
def test_a_slow_cable(make_job, etcd, alpha, beta, nemesis, unbroken):
    """Slow is not dead."""
    job = make_job(etcd, arguments=RUN)
    start(job, alpha, beta)
    nemesis.throttle(beta, 256)
    job.wait_progress(10)
    nemesis.heal()
    history = job.finished(unbroken(2, RUN), num_steps=STEPS, etcd=etcd)
    assert history.generations == [0]
