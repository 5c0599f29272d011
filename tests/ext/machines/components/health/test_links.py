"""Only a link that the training uses is judged, and only a lasting fault counts."""

import json
from collections.abc import Callable
from math import inf
from pathlib import Path

import pytest

from resilient_run.commands import tools
from resilient_run.core.network.nccl_variables import retry_s
from resilient_run.ext.machines.health import links
from resilient_run.ext.machines.health.link_verdicts import FLAP_S, LinkReading, used_links
from resilient_run.ext.machines.health.links import Links, read_links

ACTIVE, DOWN, INIT = "4: ACTIVE\n", "1: DOWN\n", "2: INIT\n"
PORTS = {"mlx5_0:1": ACTIVE, "mlx5_0:2": DOWN, "mlx5_1:1": ACTIVE, "mlx5_10:1": ACTIVE}
PORTS |= {"mlx5_2:1": INIT}


@pytest.fixture
def set_ports(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[dict[str, str]], None]:
    """Give this machine a GPU and the files of PORTS. Return a function that changes them."""
    monkeypatch.setattr(links, "_INFINIBAND", tmp_path)
    monkeypatch.setattr(links, "_GPU_DRIVERS", (tmp_path,))
    monkeypatch.setattr(links.nccl_files, "SYSTEM_FILE", str(tmp_path / "nccl.conf"))
    monkeypatch.setenv("NCCL_CONF_FILE", str(tmp_path / "own.conf"))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)

    def write(states: dict[str, str]) -> None:
        for label, state in states.items():
            (port := tmp_path / label.replace(":", "/ports/")).mkdir(parents=True, exist_ok=True)
            (port / "state").write_text(state)

    write(PORTS)
    return write


def verdicts(watched: Links, now_s: float = 0.0, **variables: str) -> dict[str, str]:
    checks = watched.checks(read_links(), variables, now_s)
    return {check.name.removeprefix("link."): check.verdict.value for check in checks}


@pytest.mark.parametrize(
    ("setting", "good", "bad"),
    [
        ("", "mlx5_0:1 mlx5_1:1 mlx5_10:1", ""),
        ("mlx5", "mlx5_0:1 mlx5_1:1 mlx5_10:1", ""),
        ("mlx5_1", "mlx5_1:1 mlx5_10:1", ""),
        ("=mlx5_1", "mlx5_1:1", ""),
        ("^mlx5_1,mlx5_2", "mlx5_0:1", ""),
        ("^=mlx5_1", "mlx5_0:1 mlx5_10:1", ""),
        ("mlx5_0,mlx5_2", "mlx5_0:1", "mlx5_2:1"),
        ("=mlx5_0:2,mlx5_1:1:0", "mlx5_1:1", "mlx5_0:2"),
    ],
)
def test_the_ports_that_nccl_uses(set_ports, setting: str, good: str, bad: str) -> None:
    expected = dict.fromkeys(good.split(), "ok") | dict.fromkeys(bad.split(), "exclude")
    assert verdicts(Links(), NCCL_IB_HCA=setting) == expected


def test_no_port_counts_without_nccl_over_infiniband(set_ports, monkeypatch) -> None:
    assert verdicts(Links(), NCCL_IB_DISABLE="1") == verdicts(Links(), NCCL_NET="Socket") == {}
    monkeypatch.setattr(links, "_GPU_DRIVERS", ())
    assert verdicts(Links()) == {}


def test_the_files_of_nccl_count_unless_the_environment_differs(set_ports, tmp_path) -> None:
    (tmp_path / "nccl.conf").write_text("# of the cluster\nNCCL_IB_HCA==mlx5_1\n")
    assert verdicts(Links()) == {"mlx5_1:1": "ok"}
    assert verdicts(Links(), NCCL_IB_HCA="mlx5_0") == {"mlx5_0:1": "ok"}


@pytest.mark.parametrize(
    ("variables", "used"),
    [
        ({}, []),
        ({"GLOO_SOCKET_IFNAME": "eth0,eth1,eth9"}, ["eth0", "eth1"]),
        ({"NCCL_SOCKET_IFNAME": "eth"}, ["eth1"]),
        ({"NCCL_SOCKET_IFNAME": "^docker"}, ["eth1"]),
        ({"NCCL_SOCKET_IFNAME": "=eth0"}, ["eth0"]),
    ],
)
def test_the_interfaces_that_the_training_uses(variables: dict[str, str], used: list[str]) -> None:
    up = [LinkReading(name, True, has_address=True) for name in ("docker0", "eth1", "veth7")]
    first = [LinkReading("lo", True), LinkReading("eth0", False, has_address=True), *up]
    assert used_links(first, variables) == used


def test_the_time_of_the_retries() -> None:
    assert retry_s({}) == pytest.approx(30.06, abs=0.01)
    assert retry_s({"NCCL_IB_TIMEOUT": "22", "NCCL_IB_RETRY_CNT": "1"}) == pytest.approx(
        17.18, 1e-3
    )
    assert retry_s({"NCCL_IB_TIMEOUT": "0"}) == inf


def test_a_port_counts_after_the_retries_and_when_it_flaps(set_ports) -> None:
    watched = Links()

    def verdict(now_s: float, state: str, **variables: str) -> str:
        set_ports({"mlx5_1:1": state})
        return verdicts(watched, now_s, **variables)["mlx5_1:1"]

    assert [verdict(0, ACTIVE), verdict(2, DOWN), verdict(30, INIT)] == ["ok", "warn", "warn"]
    assert [verdict(31, DOWN, NCCL_IB_TIMEOUT="21"), verdict(31, DOWN)] == ["warn", "exclude"]
    assert [verdict(40, ACTIVE), verdict(42, DOWN), verdict(44, ACTIVE)] == ["ok", "warn", "ok"]
    assert [verdict(46, DOWN), verdict(48, ACTIVE)] == ["exclude", "exclude"]
    assert verdict(2 + FLAP_S, ACTIVE) == "ok"


def test_a_port_that_disappears_is_down(set_ports, tmp_path) -> None:
    watched = Links()
    verdicts(watched)
    (tmp_path / "mlx5_1/ports/1/state").unlink()
    assert verdicts(watched, 31.0)["mlx5_1:1"] == "exclude"


def test_the_doctor_names_a_port_that_is_asked_for(set_ports, monkeypatch, capsys) -> None:
    monkeypatch.setenv("NCCL_IB_HCA", "mlx5_2")
    assert tools.main(["doctor", "--json"]) == 1
    (bad,) = [its for its in json.loads(capsys.readouterr().out) if its["verdict"] == "exclude"]
    assert (bad["name"], bad["reading"]) == ("link.mlx5_2:1", "down since the start")
