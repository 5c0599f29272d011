"""Jobs to which nothing happens, on hosts that are not what one would wish, and bad input."""

import pytest

from multinode_tests import hosts
from multinode_tests.etcd import Etcd
from multinode_tests.jobs import RUN, SHORT_LEASE, STEPS, WITH_STATE, Job, sizes, start
from multinode_tests.nemesis import Nemesis
from multinode_tests.processes import WarmProcess
from tests.jobs.launcher.harness import without_state


def test_two_hosts_train_as_one(make_job, etcd, alpha, beta, unbroken):
    """Begun from a shell; the result is bitwise that of one host, dropout and BatchNorm included.

    No host knows a name, not even its own, and whoever asks for one gets no answer for long: nobody
    asks.
    """
    job = make_job(etcd, num_ranks=2, arguments=WITH_STATE)
    for host in (alpha, beta):
        job.start(host, cold=True)
    history = job.finished(unbroken(4, WITH_STATE), num_steps=STEPS, etcd=etcd)
    assert [host.num_datagrams() for host in (alpha, beta)] == [0, 0]
    assert history.generations == [0]
    assert [len(history.ranks_of(name)[0]) for name in ("alpha", "beta")] == [2, 2]


def test_only_ipv6(net6, warm, tmp_path, unbroken):
    members = [net6.add(f"etcd{number}") for number in range(3)]
    etcd = Etcd(net6, members, tmp_path / "etcd")
    alpha, beta = net6.add("alpha"), net6.add("beta")
    job = Job(net6, warm, tmp_path, etcd.endpoints, nnodes="1:2", arguments=RUN)
    start(job, alpha, beta)
    Nemesis(net6).kill(alpha)
    history = job.finished(unbroken(2, RUN), exact=False, num_steps=STEPS, etcd=etcd)
    assert sizes(history) == [2, 1]


@pytest.mark.skipif(bool(hosts.why_no_clocks()), reason=hosts.why_no_clocks() or "-")
@pytest.mark.parametrize("who", ["leader", pytest.param("other", marks=pytest.mark.slow)])
def test_clocks_that_differ_by_an_hour(make_job, net, etcd, alpha, nemesis, unbroken, who):
    """No decision compares two hosts' clocks."""
    ahead = net.add("ahead", monotonic_shift_s=3600)
    first, second = (ahead, alpha) if who == "leader" else (alpha, ahead)
    job = make_job(etcd, nnodes="1:2", arguments=RUN)
    start(job, first, second)
    nemesis.kill(first)
    history = job.finished(unbroken(2, RUN), exact=False, num_steps=STEPS, etcd=etcd)
    assert sizes(history) == [2, 1]


def test_two_jobs_in_one_etcd(make_job, etcd, alpha, beta, unbroken):
    """On the same hosts, too: they never meet."""
    jobs = [make_job(etcd, arguments=RUN) for _ in range(2)]
    for job in jobs:
        for host in (alpha, beta):
            job.start(host)
    for job in jobs:
        job.wait_world(2)
    for job in jobs:
        job.wait()
    for job in jobs:
        history = job.finished(unbroken(2, RUN), num_steps=STEPS, etcd=etcd)
        assert sizes(history) == [2]


@pytest.mark.slow
@pytest.mark.parametrize("option", ["--checkpoint-dir", "--log-dir"])
@pytest.mark.parametrize(("nodes", "code"), [("--standalone", 2), ("--nnodes=2", 69)])
def test_a_read_only_mount_is_a_mistake_only_if_the_job_has_one_node(
    warm, alpha, tmp_path, option, nodes, code
):
    """Exit code 2 would tell a scheduler that the whole job has failed."""
    volume = tmp_path / "volume"
    volume.mkdir()
    hosts.run(*alpha.enter_command(), "mount", "-t", "tmpfs", "-o", "ro", "none", str(volume))
    argv = [nodes, f"{option}={volume}/run", __file__]
    agent = WarmProcess(warm, alpha, "agent", argv, tmp_path)
    assert agent.wait() == code and "cannot be written" in agent.stderr, agent.seen()


# ---------------------------------------------------------------- without etcd


def c10d(make_job, alpha, **details):
    return make_job(f"{alpha.address}:29400", backend="c10d", **details)


def test_without_etcd(make_job, alpha, beta, unbroken):
    """The agent at the endpoint serves the others."""
    job = c10d(make_job, alpha, num_ranks=2, arguments=WITH_STATE)
    for host in (beta, alpha):
        job.start(host)
    history = job.finished(unbroken(4, WITH_STATE), num_steps=STEPS)
    assert sizes(history) == [4]


@pytest.mark.slow
def test_without_etcd_by_a_name_that_means_loopback_on_its_own_host(make_job, net, unbroken):
    """As Debian writes it into /etc/hosts."""
    host = net.add("served", knows=["127.0.1.1 served"])
    other = net.add("other", knows=[f"{host.address} served"])
    job = make_job("served:29400", backend="c10d", arguments=RUN)
    for one in (host, other):
        job.start(one)
    history = job.finished(unbroken(2, RUN), num_steps=STEPS)
    assert sizes(history) == [2]


@pytest.mark.slow
def test_without_etcd_a_host_is_killed(make_job, alpha, beta, nemesis, unbroken):
    job = c10d(make_job, alpha, nnodes="1:2", arguments=RUN)
    start(job, alpha, beta)
    nemesis.kill(beta)
    history = job.finished(unbroken(2, RUN), exact=False, num_steps=STEPS)
    assert sizes(history) == [2, 1]


def test_without_etcd_the_host_that_serves_is_killed(make_job, alpha, beta, nemesis):
    """Nobody can decide any more: the others end, in bounded time, and say why."""
    conf = f"{SHORT_LEASE},join_timeout=10"
    job = c10d(make_job, alpha, nnodes="1:2", arguments=RUN, conf=conf)
    _, other = start(job, alpha, beta)
    nemesis.kill(alpha)
    job.wait(other, code=68, timeout_s=60)
    assert other.said("rendezvous cannot be"), job.seen()
    job.nothing_left()


# ---------------------------------------------------------------- bad input


def refused(agent, *texts, code=2):
    """It ends with the code and one line that has the texts in it.

    A line that says how busy the machine is does not count.
    """
    assert agent.process.wait() == code, agent.process.seen()
    lines = [line for line in without_state(agent.process.stderr).splitlines() if line]
    assert len(lines) == 1, agent.process.seen()
    for text in texts:
        assert text in lines[0], lines[0]


def test_wrong_options(make_job, alpha):
    cases = [
        ({"run_id": "a/b"}, ["--rdzv-id", "slash"]),
        ({"run_id": ""}, ["--rdzv-id"]),
        ({"nnodes": "3:2"}, ["--nnodes 3:2"]),
        ({"nnodes": "0:2"}, ["--nnodes 0:2"]),
        ({"endpoint": ""}, ["--rdzv-endpoint"]),
        ({"endpoint": "fd77::1:2379"}, ["--rdzv-endpoint", "brackets"]),
        ({"conf": "lease=soon"}, ["lease=soon"]),
        ({"conf": "secret_file=key"}, ["secret_file"]),
        ({"conf": "user=me"}, ["password"]),
        ({"backend": "etcd-v2"}, ["etcd3"]),
    ]
    job = make_job("10.77.0.1")
    agents = [job.start(alpha, **changed) for changed, _ in cases]
    for agent, (_, texts) in zip(agents, cases, strict=True):
        refused(agent, *texts)


def test_no_etcd(make_job, net, alpha):
    """Nobody listens there, or there is no such host."""
    endpoints = [f"{net.add('empty').address}:2379", "10.77.0.99"]
    agents = [make_job(at, conf="connect_timeout=3").start(alpha) for at in endpoints]
    for agent, endpoint in zip(agents, endpoints, strict=True):
        refused(agent, endpoint, code=68)


def test_wrong_credentials(make_job, etcd, alpha, beta):
    """And the right ones."""
    etcd.ask("auth/user/add", {"name": "root", "password": "right"})
    etcd.ask("auth/user/grant", {"user": "root", "role": "root"})
    etcd.ask("auth/enable", {})
    refused(make_job(etcd, conf="user=root,password=wrong").start(alpha), "password")
    refused(make_job(etcd).start(alpha), "user")
    job = make_job(etcd, conf="user=root,password=right", arguments=RUN)
    for host in (alpha, beta):
        job.start(host)
    job.wait()


def test_hosts_that_want_different_things(make_job, etcd, alpha, beta, gamma, unbroken):
    """The one that comes later is refused, and is no harm to the job."""
    job = make_job(etcd, arguments=RUN)
    first = job.start(alpha)
    job.wait_until(lambda: first.said("this node leads"), "the first one leads")
    others = [job.start(gamma, nnodes="2:3"), job.start(beta, arguments=("--steps", "31"))]
    refused(others[0], "--nnodes", "2:3", "2:2")
    refused(others[1], "script", "--steps 31")
    job.agents = [first]
    job.start(beta)
    job.finished(unbroken(2, RUN), num_steps=STEPS, etcd=etcd)
