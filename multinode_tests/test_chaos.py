"""Random faults from a seed: four hosts of two ranks each, etcd of three members.

The one idea: safety is asked for at the end, whatever has happened; liveness after each round, once
everything is healed: then the job has to go on. Faults are drawn so that the state cannot be lost
(two hosts at least keep theirs) and a job can decide (two members of etcd are there, or all come
back). `RESILIENT_SEED=N` repeats the choices; the moments depend on the machine.
"""

import os
import random
import signal
import time

import pytest

from multinode_tests.hosts import Host
from multinode_tests.jobs import SHORT_LEASE, start
from multinode_tests.nemesis import Nemesis
from tests.support.forms import nightly, slow
from tests.support.seeds import SEED
from tests.support.step_gate import STRIDE

NAMES = ("alpha", "beta", "gamma", "delta")
STEPS_PER_ROUND = 45
"""Three faults, the time after them and the recovery take at most 15 strides of the gate."""
TOLERANCE = 1e-2
"""Of the final state: what another order of sums makes of it grows with the steps, over a thousand
here. Losses, step by step, are compared as closely as everywhere."""


class Round:
    """One to three faults, one after the other, then everything is healed."""

    def __init__(self, draw: random.Random, job, etcd, hosts: list[Host], nemesis: Nemesis):
        self.draw, self.job, self.etcd = draw, job, etcd
        self.hosts, self.nemesis = hosts, nemesis
        self.killed: list[Host] = []
        self.log: list[str] = []

    def run(self) -> None:
        num_faults = self.draw.choice([1, 1, 1, 2, 2, 3])
        for fault in self.draw.sample(list(FAULTS), num_faults):
            # Some of them in the middle of the recovery from the one before.
            time.sleep(self.draw.choice([0.0, 0.1, 0.5, 1.5]))
            self.log.append(fault)
            self.job.gate.allow(STRIDE)
            FAULTS[fault](self)
            self.job.gate.allow(STRIDE)
        time.sleep(self.draw.choice([0.0, 1.0, 3.0, 7.0]))
        self.heal()

    def heal(self) -> None:
        self.nemesis.heal()
        for host in self.etcd.hosts:
            if host.name in self.etcd.members:
                self.etcd.go_on(host)
        self.etcd.start_all()
        for host in self.hosts:
            if not host.is_up:
                self.nemesis.power_on(host)
            if not self.job.agent_on(host).process.is_running:
                self.job.start(host)

    # ------------------------------------------------------------ faults

    def other_host(self) -> Host:
        """One that may lose what it holds: two of them keep it."""
        host = self.draw.choice(self.hosts)
        if host not in self.killed and len(self.killed) == 2:
            host = self.draw.choice(self.killed)
        if host not in self.killed:
            self.killed.append(host)
        self.log.append(host.name)
        return host

    def kill(self) -> None:
        self.nemesis.kill(self.other_host())

    def power_off(self) -> None:
        self.nemesis.power_off(self.other_host())

    def kill_agent(self) -> None:
        self.job.agent_on(self.other_host()).signal(signal.SIGKILL)

    def kill_rank(self) -> None:
        """Or a spare, or what else runs there beside the agent."""
        host = self.other_host()
        agent = self.job.agent_on(host).process.pid
        others = [pid for pid in host.pids() if pid != agent]
        luck = self.draw.random()  # the later choices must not depend on the number of processes
        if others:
            try:
                os.kill(others[int(luck * len(others))], signal.SIGKILL)
                self.job.agent_on(host).may_lose_zygote = True
            except ProcessLookupError:
                pass

    def freeze(self) -> None:
        host = self.any_host()
        if host.is_up:
            self.nemesis.freeze(host)

    def isolate(self) -> None:
        self.nemesis.isolate(self.any_host())

    def flap(self) -> None:
        self.nemesis.flap(self.any_host(), times=3, down_s=0.2, up_s=0.2)

    def cut_two(self) -> None:
        one, other = self.draw.sample(self.hosts, 2)
        self.log.append(f"{one.name} {other.name}")
        self.nemesis.cut([one], [other])

    def halve(self) -> None:
        """Two here, two there; both halves reach etcd."""
        some = self.draw.sample(self.hosts, 2)
        self.nemesis.cut(some, [host for host in self.hosts if host not in some])

    def one_way(self) -> None:
        one, other = self.draw.sample(self.hosts, 2)
        self.log.append(f"{one.name} {other.name}")
        self.nemesis.lose(one, other)

    def cut_from_etcd(self) -> None:
        self.nemesis.cut([self.any_host()], self.etcd.hosts)

    def throttle(self) -> None:
        self.nemesis.throttle(self.any_host(), 1000)

    def kill_etcd_leader(self) -> None:
        if len(self.etcd.members) == 3:
            self.etcd.kill(self.etcd.leader())

    def stop_etcd_leader(self) -> None:
        if len(self.etcd.members) == 3:
            self.etcd.stop(self.etcd.leader())

    def all_of_etcd(self) -> None:
        self.etcd.kill_all()

    def any_host(self) -> Host:
        host = self.draw.choice(self.hosts)
        self.log.append(host.name)
        return host


FAULTS = {
    name: getattr(Round, name)
    for name in (
        "kill",
        "power_off",
        "kill_agent",
        "kill_rank",
        "freeze",
        "isolate",
        "flap",
        "cut_two",
        "halve",
        "one_way",
        "cut_from_etcd",
        "throttle",
        "kill_etcd_leader",
        "stop_etcd_leader",
        "all_of_etcd",
    )
}


@pytest.mark.parametrize("num_rounds", [slow(3, timeout_s=300), nightly(25)])
def test_random_faults(make_job, net, etcd3, nemesis, unbroken, num_rounds):
    draw = random.Random(SEED)
    hosts = [net.add(name) for name in NAMES]
    num_steps = STEPS_PER_ROUND * (1 + num_rounds)
    arguments = ("--steps", str(num_steps))
    job = make_job(
        etcd3,
        nnodes="2:4",
        num_ranks=2,
        arguments=arguments,
        conf=SHORT_LEASE,
    )
    start(job, *hosts)
    told = [f"seed {SEED}"]
    try:
        for _ in range(num_rounds):
            one = Round(draw, job, etcd3, hosts, nemesis)
            told.append("")
            try:
                one.run()
            finally:
                told[-1] = " ".join(one.log)
            job.wait_progress(5)
        while job.history.num_committed < num_steps - 100:  # the limit holds for 50 steps
            job.wait_progress(50)
        job.finished(
            unbroken(2, arguments),
            exact=False,
            num_steps=num_steps,
            etcd=etcd3,
            tolerance=TOLERANCE,
        )
    except (AssertionError, pytest.fail.Exception) as error:
        raise AssertionError("; ".join(told) + f"\n{error}") from None
