"""Leaving NCCL's communicators, with stand-ins: what a GPU alone can show is in tests/gpu."""

import os
import textwrap
import threading
from collections.abc import Iterator
from types import SimpleNamespace

import pytest
import torch

from resilient.core.devices import groups, libnccl, nccl, nccl_hooks
from resilient.core.protocol import events as ev
from resilient.core.protocol.model import DEVICE_LOST_EXIT_CODE
from resilient.errors import ConfigError, DeviceFault, Interrupted
from tests.components.harness import Agent
from tests.support.waiting import wait_until
from tests.support.warm import WarmServer

CPU = torch.device("cpu")


class Communicator:
    """An abort of it ends when it may."""

    comm_ptr = 1

    def __init__(self, *, may_end: bool = True) -> None:
        self.num_aborts = 0
        self.may_end = threading.Event()
        if may_end:
            self.may_end.set()

    def abort(self) -> None:
        self.num_aborts += 1
        self.may_end.wait()


def wait_aborted() -> None:
    wait_until(lambda: nccl.aborts.wait(0), "all aborts end", timeout_s=10)


@pytest.fixture
def there(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Communicator]]:
    found: list[Communicator] = []
    monkeypatch.setattr(nccl, "communicators", lambda: list(found))
    yield found
    for one in found:
        one.may_end.set()
    wait_aborted()


def test_each_is_aborted_once_and_none_waits_for_another(there: list[Communicator]) -> None:
    there += [Communicator(may_end=False), Communicator()]
    for _ in range(3):  # rounds of the control thread
        nccl.aborts.begin()
    wait_until(lambda: there[1].num_aborts, "the second one is aborted")
    assert not nccl.aborts.wait(0)
    there[0].may_end.set()
    wait_aborted()
    assert [one.num_aborts for one in there] == [1, 1]
    nccl.aborts.begin()  # those of the next generation, which are others
    wait_aborted()
    assert [one.num_aborts for one in there] == [2, 2]


def test_an_abandoned_creation_is_aborted_once_and_only_after_its_end(
    there: list[Communicator],
) -> None:
    there.append(backend := Communicator())
    has_begun, may_end = threading.Event(), threading.Event()
    try:
        with pytest.raises(Interrupted):
            nccl_hooks._create(has_begun.is_set, backend, lambda: (has_begun.set(), may_end.wait()))
        nccl.aborts.begin()
        wait_aborted()
        assert backend.num_aborts == 0
        has_begun.clear()  # the next generation has begun
    finally:
        may_end.set()
    wait_until(lambda: backend.num_aborts, "the late abort")
    nccl.aborts.begin()
    wait_aborted()
    assert backend.num_aborts == 1


@pytest.mark.parametrize("leaves", [True, False])
def test_the_new_back_end_is_revoked_at_once_and_freed_later(
    there: list[Communicator], monkeypatch: pytest.MonkeyPatch, leaves: bool
) -> None:
    there.append(backend := Communicator())
    revoked: list[int] = []
    monkeypatch.setattr(nccl, "NEW_BACKENDS", (Communicator,))
    monkeypatch.setattr(nccl, "_IN_USE_S", 0.001)
    looks: list[None] = []
    monkeypatch.setattr(nccl.aborts, "_is_idle", lambda: looks.append(None) or leaves)
    monkeypatch.setattr(libnccl, "can_revoke", lambda _: True)
    monkeypatch.setattr(libnccl, "revoke", lambda its: revoked.append(its.num_aborts))
    wait_aborted()
    nccl.aborts.begin(is_in_use=True)
    assert wait_until(lambda: revoked, "the revocation") == [0]
    if leaves:
        wait_until(lambda: len(looks) > 2, "looks at the idle device")
        assert backend.num_aborts == 0
        nccl.aborts.begin()
    wait_until(lambda: backend.num_aborts, "the abort")


def test_an_unknown_back_end_is_named(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(groups.gloo, "can_find_connections", lambda: True)
    groups.join_alone(CPU)
    groups.warn_if_not_abortable(CPU)
    assert "does not know" not in capsys.readouterr().err
    assert groups.describe(CPU) == f"cpu: torch {torch.__version__}, backend ProcessGroupGloo"
    monkeypatch.setattr(groups, "backend_of", lambda *_: Communicator())
    groups.warn_if_not_abortable(CPU)
    groups.leave()
    assert "backend Communicator" in capsys.readouterr().err
    monkeypatch.setattr(nccl_hooks, "backend_of", lambda *_: SimpleNamespace(name=lambda: "nccl3"))
    with pytest.raises(ConfigError, match="backend SimpleNamespace"):
        nccl_hooks._connect(CPU, None, is_bound=False)


def test_communicators_are_those_of_the_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    """Found in torch's own tables; gloo's class stands in for NCCL's."""
    groups.join_alone(CPU)
    assert nccl.communicators() == []  # gloo's are none
    second = torch.distributed.new_group([0])
    monkeypatch.setattr(nccl, "BACKENDS", (torch.distributed.ProcessGroupGloo,))
    found = nccl.communicators()
    assert len(found) == 2 and found[0] is second._get_backend(torch.device("cuda"))
    groups.leave()
    assert nccl.communicators() == []


def test_leaving_waits_for_an_abort_only_so_long(
    there: list[Communicator], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(groups, "_abort_timeout_s", lambda: 0.2)
    groups.join_alone(CPU)
    there.append(Communicator(may_end=False))
    with pytest.raises(DeviceFault, match="not be aborted"):
        groups.leave()
    there[0].may_end.set()
    wait_aborted()
    groups.leave()
    assert not torch.distributed.is_initialized()


def test_an_orderly_end_aborts_nothing(there: list[Communicator]) -> None:
    groups.join_alone(CPU)
    there.append(Communicator())
    groups.leave(orderly=True)
    assert there[0].num_aborts == 0 and not torch.distributed.is_initialized()


def test_settings_are_made_before_the_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in nccl.SETTINGS:
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("TORCH_NCCL_ASYNC_ERROR_HANDLING", "1")  # as every launcher sets it
    monkeypatch.setenv("TORCH_NCCL_DUMP_ON_TIMEOUT", "1")  # as a user may
    monkeypatch.setenv("TORCH_NCCL_BLOCKING_WAIT", "1")
    nccl.set_up()
    assert os.environ["TORCH_NCCL_BLOCKING_WAIT"] == "0"
    assert os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] == "0"
    assert os.environ["TORCH_NCCL_DUMP_ON_TIMEOUT"] == "1"
    assert os.environ["TORCH_NCCL_ENABLE_MONITORING"] == "0"
    assert os.environ["TORCH_NCCL_RETHROW_CUDA_ERRORS"] == "0"
    assert os.environ["TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC"] == "0"
    assert os.environ["NCCL_NVLS_ENABLE"] == "0"


@pytest.mark.parametrize(
    ("setting", "undoes"),
    [
        ("TORCH_DISTRIBUTED_DEBUG=DETAIL", True),
        ("TORCH_DISTRIBUTED_DEBUG=INFO", False),
        ("TORCH_NCCL_DESYNC_DEBUG=1", True),
        ("TORCH_NCCL_DESYNC_DEBUG=0", False),
    ],
)
def test_what_brings_torchs_watchdog_back_is_known(
    monkeypatch: pytest.MonkeyPatch, setting: str, undoes: bool
) -> None:
    for name in ("TORCH_DISTRIBUTED_DEBUG", "TORCH_NCCL_DESYNC_DEBUG"):
        monkeypatch.delenv(name, raising=False)
    assert nccl.undone_by() == ""
    monkeypatch.setenv(*setting.split("="))
    assert bool(nccl.undone_by()) is undoes


@pytest.mark.parametrize(
    ("setting", "is_unsafe"),
    [
        ("NCCL_NVLS_ENABLE=2", True),
        ("NCCL_NVLS_ENABLE=0", False),
        ("NCCL_RUNTIME_CONNECT=1", True),
        ("NCCL_LOCAL_REGISTER=1", True),
        ("NCCL_CUMEM_ENABLE=0", True),
        ("NCCL_CUMEM_ENABLE=1", False),
    ],
)
def test_a_setting_that_makes_aborts_unsafe_is_named(monkeypatch, setting, is_unsafe) -> None:
    monkeypatch.setattr(os, "environ", dict([setting.split("=")]))
    nccl.set_up()
    assert [setting in line for line in nccl.unsafe_settings()] == [True] * is_unsafe


@pytest.mark.parametrize(
    ("ranks", "devices", "own", "expected"),
    [("2", 1, False, True), ("2", 2, False, False), ("2", 1, True, False), ("1", 1, False, False)],
)
def test_ranks_that_share_a_device(
    monkeypatch: pytest.MonkeyPatch, ranks: str, devices: int, own: bool, expected: bool
) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: devices)
    monkeypatch.setenv("LOCAL_WORLD_SIZE", ranks)
    if own:
        monkeypatch.setenv(groups.OWN_DEVICE_VARIABLE, "1")
    assert groups.shares_device() is expected


def test_all_ranks_take_the_backend_of_rank_0(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "2")
    for first, other in ((True, True), (True, False), (False, False)):
        store = torch.distributed.HashStore()
        assert groups._agree_on_sharing(store, 0, first) is first
        assert groups._agree_on_sharing(store, 1, other) is first
    with pytest.raises(ConfigError, match="--nproc-per-node"):
        groups._agree_on_sharing(store, 1, True)


SCRIPT = """
import torch
from torch import nn
import resilient
from resilient.core.devices import groups
from resilient.core.devices import nccl

class Stuck:
    def abort(self):
        import time
        time.sleep(1000)

groups._abort_timeout_s = lambda: 0.2

@resilient.train
def main(job):
    model = nn.parallel.DistributedDataParallel(job.build(lambda: nn.Linear(2, 2)))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = job.loader(torch.ones(64, 2), 2)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    stuck = Stuck()
    if job.rank == 1:
        nccl.communicators = lambda: [stuck]
    for epoch in job.epochs():
        for x in loader:
            model(x).sum().backward()
            optimizer.step()
            optimizer.zero_grad()

main()
"""


def test_a_process_whose_abort_hangs_ends(tmp_path, warm: WarmServer) -> None:
    """After its report, so that nobody waits for it longer than for the others."""
    script = tmp_path / "script.py"
    script.write_text(textwrap.dedent(SCRIPT))
    with Agent(tmp_path, warm) as agent:
        ranks = agent.launch(script, 2)
        agent.start(0, ranks)
        agent.wait_all(ev.WorkerStepped, 0, ranks)
        agent.abort(0)
        agent.wait_all(ev.WorkerInterrupted, 0, ranks)
        agent.wait(lambda: ranks[1].status is not None, "its end")
        assert ranks[1].status == DEVICE_LOST_EXIT_CODE
        assert "not be aborted" in ranks[1].log.read_text()
        ranks[1].status = 0
        agent.kill(ranks[0])
        agent.close()


HELD = """
import threading
import torch
from torch import nn
import resilient
from resilient.core.state.protect import Protected
from resilient.core.devices import nccl

class Blocked:
    '''The device waits in it, and whoever waits for the device.'''
    def __init__(self):
        self.aborted = threading.Event()
    def abort(self):
        self.aborted.set()

blocked = Blocked()
state_copies = Protected.state_copies

def held(self):
    blocked.aborted.wait()
    return state_copies(self)

@resilient.train
def main(job):
    model = nn.parallel.DistributedDataParallel(job.build(lambda: nn.Linear(2, 2)))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = job.loader(torch.ones(64, 2), 2)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for epoch in job.epochs():
        for x in loader:
            model(x).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            if job.step == 3:
                nccl.communicators = lambda: [blocked]
                Protected.state_copies = held
                raise ValueError("the script's own")

main()
"""


def test_a_rank_that_raises_reports_though_its_device_waits_for_a_peer(
    tmp_path, warm: WarmServer
) -> None:
    script = tmp_path / "script.py"
    script.write_text(textwrap.dedent(HELD))
    with Agent(tmp_path, warm) as agent:
        (rank,) = agent.launch(script)
        agent.start(0, [rank])
        (failed,) = agent.wait_all(ev.WorkerFailed, 0, [rank])
        assert failed.error.type_name == "builtins.ValueError", failed.error.text
        agent.kill(rank)
        agent.close()
