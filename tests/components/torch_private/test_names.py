"""What a job does at its start if torch lacks a private name, or has changed its behaviour."""

import inspect
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import nullcontext
from unittest.mock import Mock

import pytest
import torch
from torch.distributed import distributed_c10d
from torch.nn.parallel import DistributedDataParallel

import resilient
from resilient.core import private_names
from resilient.core.private_names import Feature, missing
from resilient.core.process.watcher import Watcher
from resilient.core.torch_private import ddp, names
from resilient.core.torch_private.process_groups import forget_process_groups
from resilient.errors import ConfigError
from resilient.ext.deferred_init import fills
from resilient.ext.deferred_init.torch_private import FILLS
from resilient.ext.rehearsal.torch_private import REHEARSAL
from resilient_run.commands import run

FEATURES = [FILLS, REHEARSAL, *(v for v in vars(names).values() if isinstance(v, Feature))]


@pytest.fixture(autouse=True)
def new_process(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    for feature in FEATURES:
        monkeypatch.setattr(feature, "_has_failed", False)
    private_names._missing_in.cache_clear()
    yield
    private_names._missing_in.cache_clear()


def only_line(capsys: pytest.CaptureFixture[str]) -> str:
    (line,) = capsys.readouterr().err.strip().splitlines()
    return line


def test_this_release_has_everything() -> None:
    assert not missing(names.NEEDED) and not missing(names.NEEDED_BY_TORCHRUN)
    names.check_torch()
    before = torch.get_rng_state()
    fills.try_out()
    assert torch.equal(before, torch.get_rng_state())
    assert all(its.is_usable() for its in FEATURES)
    parameters = list(inspect.signature(DistributedDataParallel).parameters)
    assert {name: parameters.index(name) for name in ddp.POSITIONS} == ddp.POSITIONS


def test_a_constructor_of_ddp_that_bypasses_ours_is_refused(default_group: None) -> None:
    of_torch = DistributedDataParallel.__init__
    ddp.begin_generation(begin=Mock(), broadcast=Mock(), waiting=nullcontext, add=Mock())
    try:
        with pytest.raises(ConfigError, match="patch before"):
            of_torch(object.__new__(DistributedDataParallel), torch.nn.Linear(1, 1))
    finally:
        ddp.end_generation()


def test_each_kind_of_place_can_lack_a_name() -> None:
    places = ("torch:Tensor", "torch.gone:Tensor", "torch/amp/grad_scaler", "torch/gone/module")
    assert len(missing(dict.fromkeys(places, "_gone"))) == len(places)


def test_a_name_that_safety_needs_is_refused_in_one_line(monkeypatch, capsys) -> None:
    monkeypatch.delattr(distributed_c10d, "_update_default_pg")  # only a recovery would miss it
    assert run.main(["script.py"]) == 2
    assert "lacks _update_default_pg" in only_line(capsys)
    with pytest.raises(SystemExit, match="2"):
        resilient.__getattr__("train")
    assert "install" in only_line(capsys)


def test_an_unknown_table_of_groups_is_refused(monkeypatch) -> None:
    monkeypatch.setattr(distributed_c10d._World, "pg_new", property(lambda _: {}), raising=False)
    with pytest.raises(ConfigError, match="unknown table pg_new"):
        names.check_torch()


def test_no_table_keeps_a_group(default_group: None) -> None:
    world = distributed_c10d._world
    world.pg_coalesce_state[Mock()] = []
    forget_process_groups()
    tables = [its for its in dir(world) if its[0] != "_" and its != "pg_config_info"]
    assert not [its for its in tables if getattr(world, its)]


@pytest.mark.parametrize(
    ("owner", "name", "value"),
    [
        (torch._C, "_len_torch_function_stack", None),
        (torch._C, "_push_on_torch_function_stack", lambda: "another signature"),
        (torch.UntypedStorage, "_swap_data_ptr_", lambda one, other: "no effect"),
        (torch._C, "_len_torch_dispatch_stack", lambda: 1),
    ],
)
def test_fills_that_do_not_work_are_turned_off(monkeypatch, capsys, owner, name, value) -> None:
    truncated = torch.nn.init._no_grad_trunc_normal_
    monkeypatch.setattr(owner, name, value) if value else monkeypatch.delattr(owner, name)
    names.check_torch()
    fills.try_out()
    assert not FILLS.is_usable()
    fills.Fills({}, puts_off=True).close()
    assert "weights again" in only_line(capsys)
    assert torch.nn.init._no_grad_trunc_normal_ is truncated
    assert not torch.overrides.has_torch_function((torch.ones(1),))


def test_a_flight_recorder_that_fails_says_so_once(monkeypatch, capsys) -> None:
    monkeypatch.setattr(torch._C._distributed_c10d, "_WorkerServer", lambda: None)
    for _ in range(2):
        Watcher._ask(Mock(_device=torch.device("cpu")), Future())
    assert "flight recorder" in only_line(capsys)
