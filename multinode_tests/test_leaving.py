"""Agents that are asked to leave, and a script that fails: how each `resilient-run` ends."""

import re
import signal

import pytest

from multinode_tests.jobs import RUN, STEPS, WITH_STATE, on_standby, sizes, start
from resilient.ext.machines.messages import CountFault
from resilient_run.ext.machines.health import machine_file


@pytest.mark.parametrize("who", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_one_is_asked_to_leave_and_the_others_are_enough(
    make_job, etcd, alpha, beta, unbroken, who
):
    """At a step boundary: no step is made again. It may have led."""
    job = make_job(etcd, nnodes="1:2", arguments=RUN)
    agents = start(job, alpha, beta)
    agents[who].signal(signal.SIGTERM)
    job.wait(agents[who], code=75)
    job.agents = [agents[1 - who]]
    history = job.finished(unbroken(2, RUN), exact=False, num_steps=STEPS, etcd=etcd, planned={1})
    assert sizes(history) == [2, 1]


@pytest.mark.parametrize("how", ["signal", pytest.param("command", marks=pytest.mark.slow)])
def test_one_is_asked_to_leave_and_a_standby_takes_over(
    make_job, etcd, alpha, beta, gamma, unbroken, how
):
    """`resilient drain` runs on another node than the leader, which it takes out."""
    job = make_job(etcd, arguments=(*WITH_STATE, "--early"))
    leader, other = start(job, alpha, beta)
    standby = on_standby(job, gamma)
    leaving, staying = (other, leader) if how == "signal" else (leader, other)
    if how == "signal":
        leaving.signal(signal.SIGTERM)
    else:
        job.wait_until(lambda: "gamma" in str(leader.events("WorkerReady")), "gamma is ready")
        code, line = job.drain("alpha", beta)
        assert code == 0 and line.startswith("alpha leaves") and "continues" in line, line
    job.wait(leaving, code=75)
    job.agents = [staying, standby]
    history = job.finished(unbroken(2, WITH_STATE), num_steps=STEPS, etcd=etcd, planned={1})
    assert sizes(history) == [2, 2]


@pytest.mark.parametrize("signum", [signal.SIGINT, pytest.param(15, marks=pytest.mark.slow)])
def test_without_those_who_leave_there_are_too_few(make_job, etcd, alpha, beta, signum):
    """Ctrl-C or a signal to all nodes stops the job, and each agent says so by its exit code.
    `resilient drain` does not.
    The record of a machine comes with its node."""
    job = make_job(etcd, arguments=RUN)
    job.options = ("--machine-file", str(job.out / "machines.txt"))
    machine_file.update(job.options[1], [CountFault("beta", ("gamma",))])
    agents = start(job, alpha, beta)
    assert agents[0].events("NodeJoined")[-1]["machine"]["num_faults"] == 1
    code, line = job.drain("beta", alpha)
    assert code == 1 and re.search("beta stays.*without it", line), line
    job.wait_progress()
    for agent in agents[:1] if signum == signal.SIGINT else agents:
        agent.signal(signum)
    job.wait(*agents, code=75)
    job.nothing_left(etcd)


def test_asked_to_leave_before_the_others_are_there(make_job, etcd, alpha):
    job = make_job(etcd)
    agent = job.start(alpha)
    job.wait_until(lambda: agent.said("this node leads"), "it leads, and waits")
    agent.signal(signal.SIGTERM)
    job.wait_until(lambda: not agent.process.is_running, "it ends")
    assert agent.process.status in (75, 143), job.seen()
    job.nothing_left(etcd)


def test_the_script_fails_on_every_host(make_job, etcd, alpha, beta):
    """A bug of the user's: 1 everywhere, and one traceback, where the job was led."""
    job = make_job(etcd, arguments=("--steps", "30", "--raise-at", "10"))
    agents = [job.start(host) for host in (alpha, beta)]
    job.gate.open()
    job.wait(*agents, code=1)
    assert any(agent.said("a bug in the user's code") for agent in agents), job.seen()
    job.nothing_left(etcd)


def test_the_same_id_again(make_job, etcd, alpha, beta, unbroken):
    """A job that has ended leaves its name free."""
    for number in range(2):
        job = make_job(etcd, arguments=("--steps", "10"), run_id="again")
        for host in (alpha, beta):
            job.start(host)
        job.finished(unbroken(2, ("--steps", "10")), num_steps=10, etcd=etcd)
        job.out.rename(job.out.with_name(f"out-{number}"))


def test_a_node_that_starts_after_the_end_learns_that_the_job_is_done(make_job, etcd, alpha, beta):
    """Only a success is remembered, so a job that was stopped continues under its id."""
    job = make_job(etcd, nnodes="1:2", conf="last_call_timeout=0,remember=600", arguments=RUN)
    (stopped,) = start(job, alpha)
    stopped.signal(signal.SIGTERM)
    job.wait(stopped, code=75)
    job.wait(job.start(alpha))
    assert (job.out / "final-0.pt").exists()
    diaries = set(job.out.glob("diary-*"))
    late = job.start(beta)
    job.wait(late)
    assert late.said("is done already") and not late.leads, job.seen()
    assert not [path for path in set(job.out.glob("diary-*")) - diaries if path.read_text()]
