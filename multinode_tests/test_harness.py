"""The hosts and the nemesis do what they say: else every other test here would prove nothing."""

import os
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

from multinode_tests import hosts
from multinode_tests.nemesis import Nemesis
from multinode_tests.processes import Command
from tests.support.calls import wait_result
from tests.support.waiting import wait_until
from tests.support.warm import ROOT

ECHO = """
import socket, sys
family = socket.AF_INET6 if ":" in sys.argv[1] else socket.AF_INET
echo = socket.socket(family, socket.SOCK_DGRAM)
echo.bind((sys.argv[1], 7))
print("ready", flush=True)
while True:
    data, sender = echo.recvfrom(1000)
    print(data.decode(), flush=True)
    echo.sendto(data, sender)
"""
ASK = """
import socket, sys
family = socket.AF_INET6 if ":" in sys.argv[1] else socket.AF_INET
ask = socket.socket(family, socket.SOCK_DGRAM)
ask.settimeout(0.5)
while True:
    number = sys.stdin.readline().strip()
    try:
        ask.sendto(number.encode(), (sys.argv[1], 7))
        while ask.recv(1000).decode() != number:
            pass
    except OSError:
        print("lost", flush=True)
    else:
        print("answered", flush=True)
"""


class Line:
    """Questions from one host to another: whether they arrive, and are answered."""

    def __init__(self, source, target, directory):
        self.echo = Command(target, "echo", [sys.executable, "-c", ECHO, target.address], directory)
        wait_until(lambda: "ready" in self.echo.stdout, "the echo is ready", self.echo.seen)
        self.ask = subprocess.Popen(
            [*source.enter_command(), sys.executable, "-c", ASK, target.address],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.number = 0

    def __call__(self):
        """(arrives, is answered)"""
        self.number += 1
        self.ask.stdin.write(f"{self.number}\n")
        self.ask.stdin.flush()
        answered = self.ask.stdout.readline() == "answered\n"
        return str(self.number) in self.echo.stdout.split(), answered

    def close(self):
        self.ask.kill()
        self.ask.wait()
        self.ask.stdin.close()
        self.ask.stdout.close()


WHOLE, DEAF, MUTE = (True, True), (True, False), (False, False)


@pytest.fixture(params=["IPv4", "IPv6"])
def two(request, machine, tmp_path):
    """(network, alpha, beta, questions from alpha to beta)"""
    with hosts.network(tmp_path / "hosts", ipv6=request.param == "IPv6") as net:
        alpha, beta = net.add("alpha"), net.add("beta")
        line = Line(alpha, beta, tmp_path)
        yield net, alpha, beta, line
        line.close()


def test_cuts_are_what_they_say(two):
    net, alpha, beta, line = two
    nemesis = Nemesis(net)

    def wait_for(expected):
        """A busy machine may answer too late; what was cut is never answered."""
        wait_until(lambda: line() == expected, f"{expected} (arrives, is answered)")

    wait_for(WHOLE)
    nemesis.lose(alpha, beta)
    assert line() == MUTE
    nemesis.heal()
    wait_for(WHOLE)
    nemesis.lose(beta, alpha)
    assert not line()[1]
    wait_for(DEAF)
    nemesis.heal()
    wait_for(WHOLE)
    for host in (alpha, beta):
        nemesis.isolate(host)
        assert line() == MUTE
        nemesis.heal()
        wait_for(WHOLE)
        nemesis.unplug(host)
        assert not line()[1]
        nemesis.heal()
        wait_for(WHOLE)
    nemesis.freeze(beta)
    assert not line()[1]
    nemesis.thaw(beta)
    wait_for(WHOLE)


def test_a_throttled_host_is_slow_and_loses_nothing(two):
    net, _, beta, _ = two
    code = """
import socket, sys
target = sys.argv[1]
family = socket.AF_INET6 if ":" in target else socket.AF_INET
with socket.create_server((target, 9), family=family) as s:
    while True:
        c, _ = s.accept()
        c.sendall(bytes(100_000))
        c.close()
"""
    source = Command(beta, "source", [sys.executable, "-c", code, beta.address], net.directory)

    def took_s():
        def fetch():
            began_s, num_bytes = time.monotonic(), 0
            with socket.create_connection((beta.address, 9)) as connection:
                while data := connection.recv(100_000):
                    num_bytes += len(data)
            assert num_bytes == 100_000
            return time.monotonic() - began_s

        return wait_result(net.within, fetch, timeout_s=20)

    def reaches():
        try:
            return took_s()
        except OSError:
            return None

    wait_until(reaches, "it listens", source.seen)
    fast_s = took_s()
    net.throttle(beta, 1000)
    slow_s = took_s()
    net.throttle(beta, None)
    assert slow_s > 0.5, (fast_s, slow_s)
    wait_until(lambda: took_s() < slow_s / 2, "it is fast again")


def test_nobody_knows_a_name(two, tmp_path):
    """Not even its own: whoever asks gets no answer, and is counted."""
    _, alpha, _, _ = two
    assert alpha.num_datagrams() == 0
    code = "import socket; n = socket.gethostname(); print(n, flush=True); socket.gethostbyname(n)"
    asks = Command(alpha, "asks", [sys.executable, "-c", code], tmp_path)
    wait_until(alpha.num_datagrams, "the question is sent", asks.seen)
    assert asks.is_running
    assert asks.stdout == "alpha\n"
    asks.kill()


def test_a_killed_host_is_empty_and_boots_again(net, tmp_path):
    host = net.add("alpha")
    sleep = Command(host, "sleep", ["sh", "-c", "sleep infinity & sleep infinity"], tmp_path)
    wait_until(lambda: len(host.pids()) == 3, "they run", host.processes)
    host.kill()
    assert sleep.wait() == -9
    assert not host.is_up
    host.boot()
    assert host.pids() == []
    again = Command(host, "again", ["sleep", "0"], tmp_path)
    assert again.wait() == 0


@pytest.mark.skipif(bool(hosts.why_no_clocks()), reason=hosts.why_no_clocks() or "-")
def test_a_clock_of_its_own(net):
    host = net.add("ahead", monotonic_shift_s=3600)
    code = "import time; print(time.monotonic())"
    before_s = time.monotonic()
    there = subprocess.run(
        [*host.enter_command(), sys.executable, "-c", code], capture_output=True, check=True
    )
    assert before_s <= float(there.stdout) - 3600 <= time.monotonic()


def test_what_a_killed_process_leaves_is_swept(machine, tmp_path):
    """Its hosts' processes die with it, by the kernel; names and mounts of namespaces are left."""
    code = """
import subprocess, sys, time
from pathlib import Path
from multinode_tests import hosts
with hosts.network(Path(sys.argv[1])) as net:
    host = net.add("alpha")
    subprocess.Popen([*host.enter_command(), "sleep", "1000"])
    while not host.pids():
        time.sleep(0.01)
    print(host.init_pid, host.namespace, *host.pids(), flush=True)
    time.sleep(1000)
"""
    run = subprocess.Popen(
        [sys.executable, "-c", code, str(tmp_path)],
        stdout=subprocess.PIPE,
        text=True,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
    )
    init, namespace, *pids = run.stdout.readline().split()
    run.kill()
    run.wait()
    run.stdout.close()
    wait_until(lambda: not Path(f"/proc/{init}").exists(), "its hosts are gone")
    wait_until(lambda: not any(Path(f"/proc/{pid}").exists() for pid in pids), "and all on them")
    hosts.sweep()
    assert not Path(f"/run/netns/{namespace}").exists()


def test_etcd_is_asked_for_what_it_holds(etcd3):
    assert etcd3.stored(b"/x/") == []
    leader = etcd3.leader()
    etcd3.kill(leader)
    assert etcd3.leader() is not leader
    etcd3.ask("kv/put", {"key": "L3gvMQ==", "value": "MQ=="})
    etcd3.start_all()
    assert etcd3.stored(b"/x/") == ["/x/1"]
    for key, ttl_s in {"L3gvMg==": 15, "L3gvMw==": 3600}.items():
        lease = etcd3.ask("lease/grant", {"TTL": ttl_s})["ID"]
        etcd3.ask("kv/put", {"key": key, "value": "MQ==", "lease": lease})
    assert etcd3.stored_for_longer(20, b"/x/") == ["/x/1", "/x/3"]
    etcd3.kill_all()
    etcd3.start_all(empty=True)
    assert etcd3.stored(b"/x/") == []
