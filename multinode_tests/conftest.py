"""Hosts, etcd and the warm server for these tests; all of it is gone after each of them.

Several processes of pytest-xdist may run these tests at once. Each has hosts of its own; they share
the runs that nothing has happened to.
"""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import torch

from multinode_tests import etcd as etcd_module
from multinode_tests import hosts, scheduled
from multinode_tests.hosts import Host, Network
from multinode_tests.jobs import SCRIPT, Job
from multinode_tests.nemesis import Nemesis
from multinode_tests.processes import WarmProcess
from tests.support.references import References
from tests.support.warm import WarmServer


def pytest_unconfigure() -> None:
    """Removes what is left of processes of pytest-xdist that were killed after Ctrl-C."""
    hosts.sweep()


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    here = Path(__file__).parent
    mine = [
        item
        for item in items
        if here in item.path.parents and "machine" in getattr(item, "fixturenames", ())
    ]
    if not mine:
        return
    reason = hosts.why_not() or etcd_module.why_not()
    if reason:
        for item in mine:
            item.add_marker(pytest.mark.skip(reason=reason))


@pytest.fixture(scope="session")
def machine() -> Iterator[None]:
    """Clean before and after."""
    hosts.sweep()
    yield
    assert hosts.namespaces() == []


@pytest.fixture
def net(machine: None, tmp_path: Path) -> Iterator[Network]:
    with hosts.network(tmp_path / "hosts") as net:
        yield net


@pytest.fixture
def net6(machine: None, tmp_path: Path) -> Iterator[Network]:
    with hosts.network(tmp_path / "hosts", ipv6=True) as net:
        yield net


@pytest.fixture
def nemesis(net: Network) -> Nemesis:
    return Nemesis(net)


@pytest.fixture(scope="session")
def unbroken(
    machine: None, warm: WarmServer, references: References
) -> Callable[[int, tuple[str, ...]], Path]:
    """The directory of a run that nothing has happened to: (ranks, arguments of the script)."""

    def get(num_ranks: int, arguments: tuple[str, ...]) -> Path:
        def make(out: Path) -> None:
            with hosts.network(out / "hosts") as net:
                host = net.add("alone", knows=["127.0.1.1 alone"])
                argv = ["--standalone", f"--nproc-per-node={num_ranks}", SCRIPT, "--out", out]
                process = WarmProcess(warm, host, "unbroken", [*argv, *arguments], out)
                assert process.wait(180) == 0, process.seen()

        return references((SCRIPT, num_ranks, arguments), make)

    return get


@pytest.fixture(scope="session")
def expected(references: References) -> list[torch.Tensor]:
    """The final parameters of scheduled_script.py under plain `python`."""
    out = references(scheduled.SCRIPT, scheduled.train_alone)
    return torch.load(out / "final.pt", weights_only=True)


@pytest.fixture
def etcd(net: Network, tmp_path: Path) -> etcd_module.Etcd:
    """One member, on a host of its own."""
    return etcd_module.Etcd(net, [net.add("etcd")], tmp_path / "etcd")


@pytest.fixture
def etcd3(net: Network, tmp_path: Path) -> etcd_module.Etcd:
    """Three members, on hosts of their own."""
    members = [net.add(f"etcd{number}") for number in range(3)]
    return etcd_module.Etcd(net, members, tmp_path / "etcd")


@pytest.fixture
def alpha(net: Network) -> Host:
    return net.add("alpha")


@pytest.fixture
def beta(net: Network) -> Host:
    return net.add("beta")


@pytest.fixture
def gamma(net: Network) -> Host:
    return net.add("gamma")


@pytest.fixture
def make_job(net: Network, warm: WarmServer, tmp_path: Path) -> Callable[..., Job]:
    """(etcd or endpoint, keywords of Job) -> a job, not started."""

    def make(endpoint: etcd_module.Etcd | str, **details: object) -> Job:
        at = endpoint if isinstance(endpoint, str) else endpoint.endpoints
        return Job(net, warm, tmp_path, at, **details)  # type: ignore[arg-type]

    return make
