"""`resilient doctor --node-test` between hosts."""

import json

import pytest

from multinode_tests import hosts
from multinode_tests.processes import WarmProcess


class Doctor(WarmProcess):
    function = "multinode_tests.enter:run_doctor"


@pytest.mark.parametrize("is_slow", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_the_doctor_names_the_host_with_a_slow_cable(
    net, warm, tmp_path, alpha, beta, gamma, is_slow
):
    if is_slow:
        net.throttle(beta, 1000)
    argv = ["--json", "--nnodes=3", f"--rdzv-endpoint={alpha.address}:29400"]
    doctors = [Doctor(warm, host, host.name, argv, tmp_path) for host in (alpha, beta, gamma)]
    codes = [doctor.wait(90) for doctor in doctors]
    assert codes == [int(is_slow)] * 3, "".join(doctor.seen() for doctor in doctors)
    verdicts = {row["name"]: row["verdict"] for row in json.loads(doctors[0].stdout)}
    assert verdicts == {"alpha": "ok", "beta": "exclude" if is_slow else "ok", "gamma": "ok"}
    assert not doctors[1].stdout and not any(host.pids() for host in (alpha, beta, gamma))


def test_the_doctor_lets_no_stranger_in(warm, tmp_path, alpha, beta):
    """It listens only at the address of its node, and says which node lacks the secret."""
    argv = ["--nnodes=2", f"--rdzv-endpoint={alpha.address}:29400"]
    first = Doctor(warm, alpha, "first", argv, tmp_path)
    stranger = Doctor(warm, beta, "stranger", [*argv, "--rdzv-conf=secret=none"], tmp_path)
    assert stranger.wait() == 2 and "copy ~/.resilient-secret" in stranger.stderr, stranger.seen()
    listening = hosts.run(*alpha.enter_command(), "ss", "--no-header", "-ltn").stdout.splitlines()
    assert {line.split()[3].rpartition(":")[0] for line in listening} == {alpha.address}
    second = Doctor(warm, beta, "second", argv, tmp_path)
    assert (first.wait(90), second.wait(90)) == (0, 0), first.seen() + second.seen()
