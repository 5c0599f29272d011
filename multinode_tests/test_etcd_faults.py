"""What happens to etcd while a job trains: the job needs it to recover, never to train."""

import signal
import time

import pytest

from multinode_tests.etcd import Etcd
from multinode_tests.jobs import RUN, STEPS, sizes, start
from tests.support.forms import nightly


@pytest.mark.parametrize("fault", ["kill", pytest.param("stop", marks=pytest.mark.slow)])
def test_etcd_loses_its_leader_and_then_a_host_is_lost(
    make_job, etcd3, alpha, beta, nemesis, unbroken, fault
):
    """Nobody notices the first; the second is recovered from with what is left of etcd."""
    job = make_job(etcd3, nnodes="1:2", arguments=RUN)
    start(job, alpha, beta)
    member = etcd3.leader()
    getattr(etcd3, fault)(member)
    job.wait_progress(10)
    assert job.history.generations == [0]
    nemesis.kill(beta)
    job.wait_world(1)
    if fault == "stop":
        etcd3.go_on(member)
    history = job.finished(unbroken(2, RUN), exact=False, num_steps=STEPS, etcd=etcd3)
    assert sizes(history) == [2, 1]


@pytest.mark.slow
def test_all_of_etcd_is_started_again(make_job, etcd3, alpha, beta, unbroken):
    job = make_job(etcd3, arguments=RUN)
    start(job, alpha, beta)
    etcd3.kill_all()
    etcd3.start_all()
    history = job.finished(unbroken(2, RUN), num_steps=STEPS, etcd=etcd3)
    assert history.generations == [0]


@pytest.mark.parametrize("away_s", [11, nightly(60, timeout_s=240)])
def test_training_goes_on_while_etcd_is_away(make_job, etcd, alpha, beta, unbroken, away_s):
    """For longer than the leases, which have 10 s."""
    job = make_job(etcd, arguments=RUN)
    start(job, alpha, beta)
    etcd.kill_all()
    for _ in range(10):
        time.sleep(away_s / 10)
        job.wait_progress(1)
    etcd.start_all()
    history = job.finished(unbroken(2, RUN), num_steps=STEPS, etcd=etcd)
    assert history.generations == [0]


def test_a_host_is_lost_while_etcd_is_away(make_job, etcd, alpha, beta, nemesis, unbroken):
    """Nobody can decide anything; once etcd is back, the job goes on."""
    job = make_job(etcd, nnodes="1:2", arguments=RUN)
    start(job, alpha, beta)
    etcd.kill_all()
    assert alpha.is_connected_to(beta)
    nemesis.kill(beta)
    job.wait_until(lambda: not alpha.is_connected_to(beta), "the other one knows that it is lost")
    etcd.start_all()
    history = job.finished(unbroken(2, RUN), exact=False, num_steps=STEPS, etcd=etcd)
    assert sizes(history) == [2, 1]


def test_etcd_comes_back_empty(make_job, etcd, alpha, beta):
    """What it had held is lost: the job ends, with one line that says so, and never as two."""
    job = make_job(etcd, nnodes="1:2", arguments=RUN)
    agents = start(job, alpha, beta)
    etcd.kill_all()
    etcd.start_all(empty=True)
    job.wait(*agents, code=68)
    for agent in agents:
        assert agent.said("etcd"), job.seen()
    assert job.history.generations == [0]
    job.nothing_left(etcd)


@pytest.mark.slow
def test_the_hosts_of_the_job_are_those_of_etcd(
    make_job, net, alpha, beta, gamma, nemesis, tmp_path, unbroken
):
    """A host is killed together with a member of etcd, the one that leads."""
    etcd = Etcd(net, [alpha, beta, gamma], tmp_path / "etcd")
    job = make_job(etcd, nnodes="1:3", arguments=RUN)
    start(job, alpha, beta, gamma)
    host = etcd.leader()
    del etcd.members[host.name]
    nemesis.kill(host)
    history = job.finished(unbroken(3, RUN), exact=False, num_steps=STEPS, etcd=etcd)
    assert sizes(history) == [3, 2]


def test_etcd_is_away_at_the_start(make_job, etcd, alpha, beta, unbroken):
    """Agents wait for it, as long as --rdzv-conf connect_timeout says."""
    etcd.kill_all()
    job = make_job(etcd, arguments=RUN)
    agents = [job.start(host) for host in (alpha, beta)]
    job.wait_until(
        lambda: all(agent.host.network_counters()["TcpAttemptFails"] for agent in agents),
        "both have tried to connect",
    )
    etcd.start_all()
    job.finished(unbroken(2, RUN), num_steps=STEPS, etcd=etcd)


def test_asked_to_stop_while_etcd_is_away(make_job, etcd, alpha, beta):
    """It leaves in bounded time all the same."""
    patience = ("--shutdown-timeout=1", "--interrupt-timeout=1", "--kill-timeout=2")
    job = make_job(etcd, arguments=RUN, options=patience)
    agents = start(job, alpha, beta)
    etcd.kill_all()
    for agent in agents:
        agent.signal(signal.SIGTERM)
    job.wait(*agents, code=75, timeout_s=40)
    job.nothing_left(etcd, in_etcd=False)
