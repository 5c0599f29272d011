"""Each attribute of a module, a callback or a plain object that changes is restored."""

import enum
import http
import sys
import threading
import types

import numpy
import pytest
import torch
from torch import nn
from torch.jit._script import script  # public only before torch 2.16
from torch.nn.utils import prune

from resilient.core.protocol.model import Version
from resilient.core.state.objects import marks
from resilient.core.state.objects.attributes import Attributes
from resilient.core.state.objects.marks import Mark
from resilient.core.state.objects.nested import with_nested
from resilient.core.state.objects.walk import Classifier, is_value
from resilient.errors import ConfigError
from tests.components.state.test_rank_state import Meter, attached, commit, committed, restored

HOLDERS = ["module", "callback", "plain"]


class Phase(enum.Enum):
    WARM, COLD = 1, 2


class OfLibrary(nn.Linear):
    __module__ = "lightning_bolts.layers"


class Rank:
    """A holder with these attributes, and the state of its rank."""

    def __init__(self, kind: str, **attributes) -> None:
        self.holder = OfLibrary(1, 1) if kind == "module" else Meter()
        vars(self.holder).update(attributes)
        given = {
            "module": lambda: nn.Sequential(self.holder),
            "callback": lambda: Attributes({"0": self.holder}),
            "plain": lambda: self.holder,
        }[kind]()
        self.path = "x" if kind == "plain" else "x.0"
        self.state = attached({"x": given})

    def take_over(self, old: Rank, step: int = 5) -> None:
        """Restore a step of a rank that was killed."""
        self.state.restore(committed(old.state, step), old.state.records.find(Version(step)))
        self.state.settle(None)


def deep(value):
    for _ in range(8):
        value = {"in": [value]}
    return value


def bottom(value):
    return bottom(value["in"][0]) if isinstance(value, dict) else value


CHANGES = {  # the first value, its change, and how to read it
    "numpy scalar": (lambda: 0.0, lambda v: v + numpy.float64(1), repr),
    "numpy boolean": (lambda: False, lambda v: numpy.True_, repr),
    "boolean": (lambda: False, lambda v: True, repr),
    "enum": (lambda: Phase.WARM, lambda v: Phase.COLD, repr),
    "enum of a library": (lambda: None, lambda v: http.HTTPStatus.OK, repr),
    "new tensor": (lambda: None, lambda v: torch.ones(2), repr),
    "deep": (lambda: deep([0]), lambda v: bottom(v).append(1) or v, repr),
    "key": (lambda: {"a": 1}, lambda v: v.update(b=v.pop("a")) or v, repr),
    "long list": (lambda: [0] * 5000, lambda v: v.__setitem__(7, 1) or v, sum),
    "array": (lambda: numpy.zeros(50_000), lambda v: v.put(7, 1) or v, sum),
    ".data": (lambda: torch.zeros(50_000), lambda v: v.data.__setitem__(7, 1) or v, torch.sum),
    "view": (lambda: torch.zeros(50_000), lambda v: v.numpy().put(7, 1) or v, torch.sum),
    "object": (Meter, lambda v: v.values.append(1) or v, vars),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", HOLDERS)
@pytest.mark.parametrize("change", CHANGES)
def test_a_change_is_restored(kind, change):
    make, write, read = CHANGES[change]
    for name in ("value", "_value", "cached"):
        old, new = Rank(kind, **{name: make()}), Rank(kind, **{name: (first := make())})
        commit(old.state, 3)
        before = getattr(old.holder, name)
        setattr(old.holder, name, after := write(before))
        new.take_over(old)
        assert read(getattr(new.holder, name)) == read(after) != read(make())
        assert (getattr(new.holder, name) is first) == (after is before)


@pytest.mark.parametrize("kind", HOLDERS)
def test_deleted_and_shared_attributes(kind):
    def make():
        return Rank(kind, gone=1, first=(shared := [0]), second=shared)

    old, new = make(), make()
    del old.holder.gone
    old.holder.added = 2
    old.holder.first.append(1)
    commit(old.state, 3)
    old.holder.first = None
    old.holder.second.append(2)
    new.take_over(old)
    assert not hasattr(new.holder, "gone")
    assert (new.holder.added, new.holder.first, new.holder.second) == (2, None, [0, 1, 2])


@pytest.mark.parametrize("kind", ["module", "callback"])
def test_only_the_changed_options_return(kind):
    old, new = (Rank(kind, args=types.SimpleNamespace(rate=rate, seen=[])) for rate in (1, 2))
    args = new.holder.args
    old.holder.args.epoch = 3
    old.holder.args.seen.append(1)
    new.take_over(old)
    assert new.holder.args is args and vars(args) == {"rate": 2, "seen": [1], "epoch": 3}


@pytest.mark.parametrize("kind", HOLDERS)
@pytest.mark.parametrize("write", ["one element", "all through .data"])
def test_a_write_to_a_tensor_that_is_not_read_whole_is_restored(kind, write, monkeypatch):
    monkeypatch.setattr(marks.fingerprints, "__defaults__", (1 << 12,))
    old, new = (Rank(kind, data=torch.zeros(1 << 16)) for _ in range(2))
    old.holder.data.__setitem__(700, 1) if write == "one element" else old.holder.data.data.add_(1)
    new.take_over(old)
    assert new.holder.data[700] == 1


class Scripted(nn.Linear):
    def __init__(self) -> None:
        super().__init__(1, 1)
        self.count, self.seen, self.total = 0, [0], torch.zeros(1)

    def forward(self, x):
        self.count += 1
        self.seen.append(self.count)
        self.total.add_(x)


@pytest.mark.filterwarnings("ignore:.*torch.jit")
def test_the_attributes_of_torchscript_and_of_a_wrapper_are_restored():
    from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

    def make():
        model = nn.Sequential(script(Scripted()), checkpoint_wrapper(nn.Tanh()))
        model[1].scale = 1
        return model

    def change(model):
        model[0](torch.ones(1))
        model.eval()[1].scale = 2

    _, (scripted, wrapper) = restored(make, change)
    assert (scripted.count, scripted.seen, scripted.total, wrapper.scale) == (1, [0, 1], 1, 2)
    assert not scripted.training


@pytest.mark.parametrize("kind", ["module", "callback"])
@pytest.mark.parametrize("value", [lambda: 0, nn.Linear(1, 1), iter([1]), [print]], ids=type)
def test_what_cannot_be_copied_is_left_out_with_its_flags(kind, value):
    old, new = (Rank(kind, helper=None, _is_ready=False, _count=0) for _ in range(2))
    commit(old.state, 1)
    vars(old.holder).update(helper=value, _is_ready=True, _count=1)
    commit(old.state, 2)
    new.take_over(old)
    assert (new.holder.helper, new.holder._is_ready, new.holder._count) == (None, False, 1)


def test_a_flag_for_a_hook_is_not_restored():
    old, new = Rank("module", _is_hooked=False), Rank("module", _is_hooked=False)
    commit(old.state, 1)
    old.holder.register_forward_hook(lambda *_: None)
    old.holder._is_hooked = True
    new.take_over(old)
    assert not new.holder._is_hooked


def test_a_module_of_a_library_keeps_no_large_attribute():
    old, new = (Rank("module", table=None, cached_length=0, count=0) for _ in range(2))
    vars(old.holder).update(table=torch.ones(1 << 19), cached_length=9, count=1)
    new.take_over(old)
    assert (new.holder.table, new.holder.cached_length, new.holder.count) == (None, 0, 1)


@pytest.mark.parametrize("make", [Scripted, lambda: nn.Linear(1, 1)], ids=["own", "of torch"])
def test_a_module_of_the_script_keeps_a_large_attribute_without_a_graph(make):
    def change(model):
        model.memory, model.output = torch.ones(1 << 19), model.bias.expand(1 << 19) * 2

    _, new = restored(make, change)
    assert new.memory.sum() == 1 << 19 and not hasattr(new, "output")


def test_the_parameters_have_the_order_that_pruning_has_left():
    old, new = restored(
        lambda: nn.Linear(1, 1), lambda old: prune.remove(prune.identity(old, "weight"), "weight")
    )
    assert list(new.state_dict()) == list(old.state_dict()) == ["bias", "weight"]


def test_a_function_with_a_name_is_restored():
    def make():
        return nn.Sequential(Scripted())

    _, (new,) = restored(make, lambda old: vars(old[0]).update(act=nn.functional.gelu, of=deep))
    assert new.act is nn.functional.gelu and new.of is deep


@pytest.mark.parametrize(
    ("make", "num_kept"),
    [
        (lambda: torch.zeros(()), 200),
        (lambda: 1.5, 15_000),
        (lambda: "a" * 9999, 100),
        (list, 3000),
    ],
    ids=["tensors", "numbers", "strings", "lists"],
)
def test_a_growing_list_in_a_module_is_copied_only_up_to_the_limit(make, num_kept):
    rank = Rank("module", outputs=[], total=None)
    rank.holder.outputs += [make() for _ in range(num_kept)]
    commit(rank.state, 1)
    assert list(rank.state.fields._objects["x"].read()) == ["outputs"]
    rank.holder.total = torch.zeros(1 << 16)  # only both together are too much
    commit(rank.state, 2)
    assert list(rank.state.fields._objects["x"].read()) == ["total", "(left out)"]


def test_the_module_of_a_framework_has_the_limit_except_for_its_public_tensors():
    module = nn.Identity()
    state = attached({"model": module, "x": (fields := Attributes({"0": module}))})
    module._batch = [torch.ones(1 << 19)]
    module.output = types.SimpleNamespace(logits=torch.ones(1 << 19))
    assert not commit(state, 1).tensors
    assert fields.read()["(left out)"] == [("0", "_batch"), ("0", "output")]
    module.queue, module.losses = torch.ones(1 << 19), [torch.ones(()) for _ in range(300)]
    assert list(commit(state, 2).fields) == ["x.0.queue"]
    assert len(state.fields._objects["x"].read()["0.losses"]) == 300


REPEATING = {
    "expand": lambda row: row.expand(1 << 20, -1),
    "unfold": lambda row: row.unfold(0, 2048, 1),
    "broadcast": lambda row: numpy.broadcast_to(row.numpy(), (1 << 20, len(row))),
    "windows": lambda row: numpy.lib.stride_tricks.sliding_window_view(row.numpy(), 2048),
}


@pytest.mark.parametrize("name", REPEATING)
def test_a_view_that_repeats_its_elements_is_not_expanded(name):
    view = REPEATING[name](row := torch.zeros(4096))
    assert marks.without_repeats(view).nbytes == row.nbytes
    mark = Mark(view, Classifier())
    assert mark.cost < 1 << 17 and not mark.has_changed()
    row.data[-1] = 1
    assert mark.has_changed()


def test_a_plain_object_may_have_a_helper_but_gets_no_module():
    rank, new = (
        Rank("plain", writer=types.SimpleNamespace(write=print, num_lines=0)) for _ in "ab"
    )
    rank.holder.writer.num_lines += 1
    new.take_over(rank, 1)
    assert new.holder.writer.write is print
    rank.holder.values.append(nn.Linear(1, 1))
    with pytest.raises(ConfigError, match="Linear inside"):
        commit(rank.state, 2)


def test_a_submodule_of_another_class_is_new_code():
    state = attached({"model": (model := nn.Sequential(nn.Dropout()))})
    commit(state, 1)
    model[0] = nn.Identity()
    state.fields.follow_modules([])
    commit(state, 2)
    assert state.fields.new_code() == {"model.0": model[0]}


@pytest.mark.filterwarnings("ignore:.*weight_norm")
def test_the_modules_of_torch_need_no_field():
    layers = [nn.Linear(4, 4) for _ in range(3)]
    prune.identity(layers[0], "weight")
    model = nn.Sequential(
        layers[0],
        nn.utils.weight_norm(layers[1]),
        nn.utils.spectral_norm(layers[2]),
        nn.TransformerEncoderLayer(4, 2, 4),
        nn.LSTM(4, 4),
    )
    state = attached({"model": model}, others=[*model.parameters(), *model.buffers()])
    for step in (1, 2, 3):
        model(torch.ones(2, 4))[0].sum().backward()
        torch.optim.SGD(model.parameters()).step()
        model.zero_grad()
        model.train(step != 2)
        snapshot = committed(state, step)
    state.restore(snapshot, state.records.find(Version(3)))
    state.settle(None)
    assert state.fields._objects["model"].read() == {}


def test_a_step_makes_no_call_for_each_submodule():
    def num_calls(num_layers: int) -> int:
        model = nn.Sequential(*(nn.Conv1d(1, 1, 1) for _ in range(num_layers)))
        for layer in model:
            layer.options = {"scale": [1.0]}
        state, events = attached({"model": model}), []
        fields = state.fields._objects["model"]
        fields.read()
        sys.setprofile(lambda frame, event, argument: events.append(event))
        fields.read()
        sys.setprofile(None)
        return events.count("call")

    assert num_calls(400) == num_calls(2)


class Base:
    """A stand-in for the class of a framework."""

    __module__ = "framework.trainer"

    def __init__(self) -> None:
        self.setting, self._private, self.state = 1, 0, types.SimpleNamespace()

    def step(self) -> None:
        self.clock, self.state.epoch = 1, 1


def test_the_class_decides_what_belongs_to_a_framework():
    trainer = type("Installed", (Base,), {"__module__": "installed.trainer"})()
    fields = Attributes({"trainer": trainer}, ["framework"])
    attached({"x": fields})
    trainer.step()
    vars(trainer).update(setting=2, _private=1, epoch=3, other=Base())
    assert fields.read() == {"trainer.setting": 2, "trainer.epoch": 3}


def test_an_optimizer_in_a_module_is_found_under_any_name_and_in_any_package():
    model = nn.Linear(1, 1)
    model._cache = torch.optim.SGD(model.parameters())
    assert list(with_nested({"x": model}, lambda value: value)) == ["x", "x/_cache"]


def test_the_table_of_paths():
    model = nn.Linear(1, 1)
    owner = types.SimpleNamespace(count=0, act=print, model=model, weights=[model.weight.detach()])
    owner.thread, owner.data = threading.Thread(), numpy.zeros(1 << 22)
    state = attached({"model": model, "x": owner}, others=model.parameters())
    assert {path: ruling.fate.value for path, ruling in state.fields.fates() if path[0] == "x"} == {
        "x.count": "copied",
        "x.act": "left out",
        "x.model": "by reference",
        "x.weights": "copied",
        "x.weights.0": "alias",
        "x.thread": "of the process",
        "x.data": "copied",
    }


def test_values_and_marks_have_no_limit_of_depth():
    value = inner = [numpy.float32(1), Phase.WARM, torch.zeros(1)]
    for _ in range(2000):
        value = [value]
    inner.append(value)
    first = Mark(value, Classifier())
    assert is_value(value) and not is_value(value, max_bytes=100) and not first.has_changed()
    inner[2].data += 1
    assert first.has_changed()
    inner.append(print)
    assert not is_value(value)
