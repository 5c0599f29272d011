"""A fill that is put off changes no bit, and one of a restored parameter never runs."""

import copy
import io
import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.jit._trace import trace  # public only before torch 2.16
from torch.utils.dlpack import to_dlpack

from resilient.core.state.tensor_memory import pending_writes, take_over
from resilient.ext.deferred_init import fills
from resilient.ext.deferred_init.fills import Fills, Record

WIDTH = 32


@pytest.fixture(autouse=True)
def small_fills_count(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fills, "MIN_BYTES", 4 * WIDTH * WIDTH)


def layer() -> nn.Linear:
    return nn.Linear(WIDTH, WIDTH)


@contextmanager
def call(record: Record, seed: int = 0, *, puts_off: bool = True) -> Iterator[Fills]:
    """Stand for a call of the train function, up to the end of `job.protect`."""
    torch.manual_seed(seed)
    mode = Fills(record, puts_off=puts_off)
    mode.begin()
    try:
        yield mode
    finally:
        mode.close(is_restored=True)


def record_of(set_up: Callable[[], object]) -> Record:
    record: Record = {}
    with call(record):
        set_up()
    return record


@contextmanager
def counting_fills() -> Iterator[list[str]]:
    """Yield a list that afterwards has the fills whose kernels have run, also those of biases."""
    found: list[str] = []
    with torch.profiler.profile() as profile:
        yield found
    found += [
        its.name for its in profile.events() if its.name in ("aten::uniform_", "aten::normal_")
    ]


def initialised_twice() -> nn.Module:
    net = nn.Sequential(nn.Embedding(64, WIDTH, padding_idx=3), layer(), layer(), layer())
    nn.init.trunc_normal_(net[1].weight, std=1.0)  # it draws again for values that are too large
    net[2].weight.data.normal_(generator=torch.Generator().manual_seed(1)).mul_(0.02)
    nn.init.xavier_uniform_(net[3].weight)
    return net.to(torch.float64).to("cpu")


def saved(net: nn.Linear) -> Tensor:
    torch.save(net.state_dict(), file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()))["weight"]


def converted_and_then_changed(net: nn.Linear) -> Tensor:
    converted = net.weight.detach().double()
    nn.init.normal_(net.weight)
    return converted


def changed_through_an_early_pointer(net: nn.Linear) -> Tensor:
    tensor = torch.empty(WIDTH, WIDTH)
    array = tensor.numpy()
    tensor.normal_()
    return torch.tensor(array)


def partly_filled(net: nn.Linear) -> Tensor:
    tensor = torch.empty(2, WIDTH, WIDTH)
    with ThreadPoolExecutor() as pool:
        pool.submit(tensor.fill_, 1.0).result()
    tensor[0].normal_()
    return tensor


def attention(net: nn.Linear) -> Tensor:
    block = nn.TransformerEncoderLayer(WIDTH, 2, WIDTH, batch_first=True).eval()
    with torch.no_grad():  # torch has a fused kernel for this, but not under a mode
        return block(torch.randn(2, 5, WIDTH))


def traced(net: nn.Linear) -> Tensor:
    weight, x = net.weight.detach(), torch.ones(WIDTH)
    with warnings.catch_warnings(action="ignore"):
        function = trace(lambda x: weight.mul_(2) @ x, x, check_trace=False)
    return function(x)


USES: dict[str, Callable[[nn.Linear], Any]] = {
    "nothing": lambda net: torch.zeros(1),
    "deepcopy": lambda net: copy.deepcopy(net).weight,
    "numpy": lambda net: torch.tensor(net.weight.detach().numpy()),
    "list": lambda net: torch.tensor(net.weight[1].tolist()),
    "index": lambda net: net.weight[[1, 2]],
    "nested": lambda net: torch.cat(tensors=[torch.ones(1, WIDTH), net.weight]),
    "forward": lambda net: net(torch.ones(WIDTH)),
    "gradient": lambda net: torch.autograd.grad(net.weight.double().square().sum(), net.weight)[0],
    "teacher": lambda net: torch.cat([its.flatten() for its in initialised_twice().parameters()]),
    "weight norm": lambda net: nn.utils.parametrizations.weight_norm(net).weight,
    "loaded": lambda net: net.weight.detach().copy_(torch.ones(WIDTH, WIDTH)),
    "partly loaded": lambda net: net.weight.detach()[0].copy_(torch.ones(WIDTH)),
    "vmap": lambda net: torch.vmap(torch.sum)(net.weight),
    **{
        use.__name__: use
        for use in (
            saved,
            converted_and_then_changed,
            changed_through_an_early_pointer,
            partly_filled,
            attention,
            traced,
        )
    },
}


@pytest.mark.parametrize("use", USES)
def test_every_use_of_initial_weights_gives_the_bits_of_plain_torch(use: str):
    def set_up(is_pending: bool = False) -> list[Tensor]:
        net = layer()
        assert bool(pending_writes(net.weight)) == is_pending
        return [USES[use](net), net.weight, torch.randn(3)]

    torch.manual_seed(0)
    expected, record = set_up(), {}
    for is_pending in (False, True):
        with call(record):
            found = set_up(is_pending)
        assert all(map(torch.equal, found, expected))


def test_only_the_fills_of_tensors_that_are_not_restored_run():
    def set_up() -> tuple[nn.Module, nn.Module]:
        layer()  # the script drops this one
        layer().load_state_dict({"weight": torch.ones(WIDTH, WIDTH), "bias": torch.ones(WIDTH)})
        return initialised_twice(), layer()

    record = record_of(set_up)
    for _ in range(2):  # a call that puts fills off passes the record on
        with counting_fills() as ran, call(record) as mode:
            net, _teacher = set_up()
            mode.end(net.parameters())
        assert ran == ["aten::uniform_"] * (6 + 1)  # the six biases, and the weight of the teacher


@pytest.mark.parametrize(("seed", "puts_off"), [(1, True), (0, False)])
def test_nothing_is_put_off_with_another_seed_or_at_step_0(seed: int, puts_off: bool):
    with call(record_of(layer), seed, puts_off=puts_off):
        assert not pending_writes(layer().weight)


def test_a_tensor_from_before_the_call_is_filled_at_once():
    net = layer()
    with call(record_of(net.reset_parameters)):
        net.reset_parameters()
        assert not pending_writes(net.weight)


def test_an_unseen_access_fails_and_the_failed_call_loses_the_record():
    torch.manual_seed(0)
    expected, record = layer().weight, record_of(layer)
    torch.manual_seed(0)
    mode = Fills(record, puts_off=True)
    mode.begin()
    try:
        weight = layer().weight.detach()
        with ThreadPoolExecutor() as pool, pytest.raises(RuntimeError):
            pool.submit(weight.numpy).result()
    finally:
        mode.close()
    assert torch.equal(weight, expected) and not record


def test_only_the_part_of_a_storage_that_is_restored_loses_its_writes():
    def set_up() -> Tensor:
        weight = layer().weight.detach()
        padded = weight.new_zeros((WIDTH + 1, WIDTH)).fill_(7)
        padded.narrow(0, 0, WIDTH).copy_(weight)
        return padded

    record = record_of(set_up)
    with counting_fills() as ran, call(record) as mode:
        padded = set_up()
        mode.end([padded.narrow(0, 0, WIDTH)])
    assert ran == ["aten::uniform_"]  # only the bias
    assert padded[WIDTH].eq(7).all()


@pytest.mark.parametrize("kind", ["module", "function"])
def test_compiled_code_gets_the_weights_and_is_compiled_once(kind: str):
    graphs = []

    def backend(graph: Any, inputs: Any) -> Any:
        graphs.append(graph)
        return graph

    torch.compiler.reset()
    torch.manual_seed(0)
    expected = layer()(x := torch.ones(WIDTH))
    with call(record_of(layer)), warnings.catch_warnings(action="error", category=UserWarning):
        net = layer()
        model = net if kind == "module" else lambda x: nn.functional.linear(x, net.weight, net.bias)
        compiled = torch.compile(model, backend=backend, fullgraph=True)
        assert pending_writes(net.weight)
        assert torch.equal(compiled(x), expected)
    assert torch.equal(compiled(x), expected) and len(graphs) == 1


def test_a_mode_of_the_script_outlives_the_set_up():
    with call({}) as mode, torch.device("meta"):
        mode.end()
        assert torch.empty(1).is_meta
    assert not torch.overrides.has_torch_function((torch.empty(1),))


@pytest.mark.parametrize("allocates", [False, True])
def test_an_unread_parameter_and_its_views_take_the_old_memory_once(allocates: bool):
    old = torch.randn(WIDTH, WIDTH)
    address, values = old.data_ptr(), old.clone()
    with call(record_of(lambda: [layer(), layer()])) as mode:
        new, other = layer().weight, layer().weight
        flat = new.detach().view(-1)
        mode.end([new, other], allocates=allocates)
        take_over(new, old)
        take_over(other, old)
    assert new.data_ptr() == flat.data_ptr() == address != other.data_ptr()
    assert torch.equal(new, values) and torch.equal(other, values)
    del new, flat
    assert torch.equal(old, values)  # a second fault may come before the old state is forgotten


def test_an_empty_tensor_keeps_its_memory_if_unseen_code_has_its_address():
    def set_up() -> tuple[Tensor, Tensor]:
        view = torch.from_dlpack(to_dlpack(tensor := torch.empty(WIDTH, WIDTH)))
        return tensor.normal_(), view

    with call(record_of(set_up)):
        tensor, view = set_up()
        assert pending_writes(tensor) is None
    assert tensor.data_ptr() == view.data_ptr()


def test_a_parameter_that_was_received_in_place_keeps_its_memory():
    with call(record_of(layer)) as mode:
        new = layer().weight
        mode.end([new])
        take_over(new, new.detach().fill_(1))
    assert new.untyped_storage().resizable() and new.eq(1).all()


@pytest.mark.parametrize("why", ["read", "mapped", "buffer", "part", "transposed"])
def test_other_memory_is_copied(why: str, tmp_path: Path):
    size = WIDTH * WIDTH
    flat = {
        "mapped": torch.from_file(str(tmp_path / "file"), shared=True, size=size),
        "buffer": torch.frombuffer(bytearray(4 * size), dtype=torch.float32),
        "part": torch.empty(2 * size)[:size],
    }.get(why, torch.empty(size))
    old = flat.normal_().view(WIDTH, WIDTH)
    old = old.t() if why == "transposed" else old
    with call(record_of(layer)) as mode:
        new = layer().weight
        address = new.data_ptr() if why == "read" else None
        mode.end([new], allocates=False)
        take_over(new, old)
    assert torch.equal(new, old) and new.data_ptr() != old.data_ptr()
    assert address in (None, new.data_ptr())


def test_only_one_rank_puts_its_record_into_the_store():
    store = dist.HashStore()
    assert fills.fetch_record(store) == {}
    for record in ({}, {b"first": b"1"}, {b"second": b"2"}):
        fills.offer_record(store, record)
    assert fills.fetch_record(store) == {b"first": b"1"}
