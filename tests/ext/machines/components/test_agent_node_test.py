"""The agent answers an order for a node test in time, and leaves no process of the test behind."""

import asyncio
import os
import signal
import socket
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from resilient.core.protocol.model import Slot
from resilient.ext.machines.messages import NodeTested, RunNodeTest
from resilient_run.commands import run
from resilient_run.core.network.addresses import interface_of_nccl
from resilient_run.core.workers.process import ZygoteChannel
from resilient_run.core.zygote import zygote
from resilient_run.ext.machines.node_testing.runner import NodeTestRunner
from resilient_run.ext.machines.node_testing.variables import of_tester
from resilient_run.options import Options
from tests.ext.machines.components.nodes import open_store
from tests.support.waiting import ENDLESS_S, wait_until, wait_until_async
from tests.support.warm import WarmServer


@pytest.mark.parametrize("method", ["fork", pytest.param("spawn", marks=pytest.mark.slow)])
def test_the_life_of_a_test_in_its_agent(warm: WarmServer, tmp_path: Path, method: str) -> None:
    log = tmp_path / "agent.log"
    with open(log, "w") as file:
        pid = warm.fork(f"{__name__}:run_agent", [method], [file.fileno()] * 2, tmp_path)
    try:
        wait_until(lambda: warm.status_of(pid) is not None, "the end", log.read_text, 120, warm)
    finally:
        if warm.status_of(pid) is None:
            os.kill(pid, signal.SIGKILL)
    assert warm.status_of(pid) == -signal.SIGKILL, log.read_text()
    wait_until(lambda: not warm.descendants_of(pid), "the end of the test with its agent")


def run_agent(method: str) -> None:
    options = run.parse(["--nproc-per-node=3", f"--start-method={method}", "--log-dir=.", __file__])
    started = zygote.start(options.launch)
    assert isinstance(started, tuple)
    asyncio.run(_order_tests(options, ZygoteChannel(*started)))


async def _order_tests(options: Options, channel: ZygoteChannel) -> None:
    """Order tests with a partner that never comes, and die during the last one."""
    answers: list[NodeTested] = []
    tests = NodeTestRunner(options, channel, ".", see=answers.append, say=print)
    store = open_store()
    descendants = psutil.Process(channel.pid).children

    async def begin(number: int) -> list[psutil.Process]:
        """Return the processes of a new test when it waits for its partner."""
        rounds = (((options.node, "~"),),)
        order = RunNodeTest(number, rounds, (store.host, store.port), ENDLESS_S)
        tests.begin(order, {Slot(options.node, 1)}, {})
        offer = f"node-test/{number}/0/{options.node}/offer/{options.node}"
        await wait_until_async(lambda: store.check([offer]), "the offer")
        return descendants(recursive=True)

    async def wait_answers(*numbers: int) -> None:
        def are_there() -> bool:
            return tuple(its.number for its in answers) == numbers and not descendants()

        await wait_until_async(are_there, f"the answers {numbers} instead of {answers}")

    first = await begin(1)
    assert len(first) == 3  # the unfit slot has no tester
    await begin(2)
    await wait_until_async(lambda: not any(its.is_running() for its in first), "the replacement")
    tests.note_nodes([options.node])
    await wait_answers(2)
    await begin(3)
    tests.free_devices()
    await wait_answers(2, 3)
    with socket.create_server(("127.0.0.1", 0)) as silent:  # the test hangs in its call of torch
        tests.begin(RunNodeTest(4, (((options.node, "~"),),), silent.getsockname(), 0.3), (), {})
        await wait_answers(2, 3, 4)
    assert not any(its.result.links or its.result.problem for its in answers)
    for process in await begin(5):
        process.suspend()
    os.kill(os.getpid(), signal.SIGKILL)


@pytest.fixture
def interfaces(monkeypatch: pytest.MonkeyPatch) -> None:
    addresses = {"lo": "127.0.0.1", "eth10": "10.0.0.1", "eth1": "10.0.1.1", "ib0": "10.0.2.1"}
    found = {k: [SimpleNamespace(family=socket.AF_INET, address=v)] for k, v in addresses.items()}
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: found)


@pytest.mark.parametrize(
    ("setting", "interface"),
    [("ib", "ib0"), ("x,eth1", "eth10"), ("=eth1", "eth1"), ("^eth", "ib0"), ("^=eth10", "eth1"),
     ("=eth", ""), ("", "")],
)  # fmt: skip
def test_the_interface_of_nccl(interfaces: None, setting: str, interface: str) -> None:
    assert interface_of_nccl(setting) == interface


@pytest.mark.parametrize(
    ("given", "of_rank", "without_device"),
    [
        ({}, "lo", "lo"),
        ({"NCCL_SOCKET_IFNAME": "ib"}, "lo", "ib0"),
        ({"NCCL_SOCKET_IFNAME": "ib", "GLOO_SOCKET_IFNAME": "eth1"}, "eth1", "eth1"),
    ],
)
def test_a_tester_uses_the_interface_of_the_training(
    interfaces: None,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    given: dict[str, str],
    of_rank: str,
    without_device: str,
) -> None:
    monkeypatch.delenv("GLOO_SOCKET_IFNAME", raising=False)
    options = run.parse([f"--log-dir={tmp_path}", __file__])
    with_slot = of_tester(options, Slot(options.node, 0), given)
    alone = of_tester(options, None, given)
    assert with_slot["GLOO_SOCKET_IFNAME"] == of_rank
    assert (alone["GLOO_SOCKET_IFNAME"], alone["CUDA_VISIBLE_DEVICES"]) == (without_device, "")
