"""Whatever a loop can reach is restored in place. The right value is that without a fault."""

import argparse
import collections
import datetime
import fractions
import functools
import inspect
import io
import itertools
import operator
import os
import random
import sys
import types
import weakref

import numpy
import pytest
import torch
from torch import nn

import resilient
from resilient.core.protocol.model import Version
from resilient.core.setup import switches
from resilient.core.state.objects import marks, scope
from resilient.core.state.objects.process import ProcessSettings
from resilient.core.state.small_state.rank_state import RankState
from resilient.errors import ConfigError
from tests.components.state.test_rank_state import commit, committed

LIBRARY = """
class Node:
    def __init__(self, parent=None, value=0):
        self.parent, self.value, self.children = parent, value, {}

    def add(self, name):
        self.children[name] = Node(self, len(self.children))

class Client:
    def __init__(self, file):
        self.file, self.num_sent = file, 0

registry = Node()
"""


@pytest.fixture(autouse=True)
def library(monkeypatch):
    """An installed package, as far as the job can tell."""
    module = types.ModuleType("some_library")
    module.__file__ = "/usr/lib/python3/site-packages/some_library.py"
    exec(LIBRARY, vars(module))
    monkeypatch.setitem(sys.modules, "some_library", module)
    return module


class Call:
    """A call of a train function, up to the beginning of its loop.

    Args:
        set_up: gets the call, and returns further objects to protect. The loop has the attributes
            of `call.local` as its variables.
    """

    def __init__(self, set_up=lambda call: None, old: Call | None = None, handled=()) -> None:
        torch.manual_seed(0)
        self.model, self.local = nn.Linear(2, 2), types.SimpleNamespace()
        self.optimizer = torch.optim.SGD(self.model.parameters())
        objects = {"model": self.model} | (set_up(self) or {})
        vars(self).update(objects)
        self.state = RankState(print)
        self.scope = self.state.fields.of_script
        self.scope.handled, self.scope.settings = handled, ProcessSettings(switches.of_training())
        others = [self.optimizer, *self.model.parameters()]
        self.state.attach(objects, others, 0, (1,), 0, objects | {"optimizer": self.optimizer})
        self.state.begin()
        if old is not None:
            self.state.restore(committed(old.state, 5), old.state.records.find(Version(5)))
            self.state.settle(None)
        self.in_loop(self.scope.begin)

    def in_loop(self, function):
        """Call a function from a frame of a script that has only the variables of `local`."""
        script = types.ModuleType("a_script")
        script.__file__, script.function = __file__, [function].pop
        exec(f"def main({', '.join(vars(self.local))}): function()()", vars(script))
        sys.modules["a_script"], self.scope.depth = script, len(inspect.stack(0))
        try:
            script.main(**vars(self.local))
        finally:
            self.scope.depth = sys.maxsize
            del sys.modules["a_script"]

    def backward(self) -> None:
        self.model(torch.ones(2)).sum().backward()

    def keys(self) -> list[str]:
        return sorted(self.scope.read())


def holding(make):
    return lambda call: setattr(call.local, "it", make())


class Meter:
    def __init__(self) -> None:
        self.count, self.window = 0, collections.deque(maxlen=2)

    def __call__(self, *_):
        self.count += 1
        self.window.append(self.count)

    def __repr__(self) -> str:
        return repr(vars(self))


class Slots:
    __slots__ = ("count", "late")


def cyclic():
    (root := sys.modules["some_library"].Node()).add("first")
    return root


def in_cycle(root):
    return [(key, node.value, node.parent is root) for key, node in root.children.items()]


def two_meters():
    return types.SimpleNamespace(all=(meters := [Meter(), Meter()]), current=meters[0])


def switch(it):
    it.current = it.all[1]
    it.current()


def teacher():
    return nn.Sequential(nn.BatchNorm1d(2))


def follow(module):
    module[0].weight.data.mul_(0.5)
    module(torch.eye(2))
    module.eval()


def share(it):
    if it.last is None:
        it.all.append(last := [])
        it.last = last
    it.last.append(1)


def rotate(items):
    items.move_to_end(next(iter(items)))


def draw(generator):
    return torch.rand(1, generator=generator).item()


def lazily(make):
    """Return a change that creates an array and some views, and then writes through the last."""

    def change(it):
        it.parts = it.parts or make(it.first)
        it.parts[-1][0] += 1

    return lambda: types.SimpleNamespace(first=torch.zeros(4), parts=None), change, repr


def climb(it):
    if it.delta is None:
        it.delta = torch.ones(1, 2, 2, 2).to(memory_format=torch.channels_last).requires_grad_()
    it.delta.sum().backward()


def narrow(it):
    it.prior = torch.distributions.Normal(0.0, (it.prior.scale if it.prior else 1.0) / 2)


NOW = datetime.datetime(2027, 1, 1, 12)
CHANGES = {  # the first value, a change that is made in each step, and how to read it
    "meter": (Meter, Meter.__call__, repr),
    "labels": (lambda: {"z": 0}, lambda v: v.setdefault(f"{9 - len(v)}", len(v)), repr),
    "removed key": (lambda: dict.fromkeys("abc"), lambda v: v.pop(next(iter(v))), repr),
    "order": (lambda: collections.OrderedDict(a=1, b=2, c=3), rotate, repr),
    "factory": (lambda: collections.defaultdict(Meter), lambda v: v["loss"](), repr),
    "counter": (collections.Counter, lambda v: v.update("ab"), repr),
    "set": (set, lambda v: v.add(len(v)), repr),
    "log": (list, lambda v: v.append({"at": NOW, "took": NOW - NOW, "of": range(2)}), repr),
    "replaced list": (lambda: types.SimpleNamespace(a=[1]), lambda v: setattr(v, "a", []), repr),
    "slots": (Slots, lambda v: setattr(v, "late", getattr(v, "late", 0) + 1), lambda v: v.late),
    "in a tuple": (lambda: (1, [Meter()]), lambda v: v[1][0](), repr),
    "long list": (lambda: [0] * 200_000, lambda v: v.__setitem__(0, v[0] + 1), sum),
    "array": (lambda: numpy.zeros(50_000), lambda v: v.put(7, v[7] + 1), sum),
    ".data": (lambda: torch.zeros(3), lambda v: v.data.add_(1), repr),
    "large": (lambda: [*torch.zeros(2, 1 << 18)], lambda v: torch._foreach_add_(v, 1), repr),
    "expanded": (lambda: torch.zeros(1).expand(4), lambda v: v[0].add_(1), repr),
    "records": (lambda: numpy.zeros(2, "i4, f8"), lambda v: v["f0"].__iadd__(1), repr),
    "python": (lambda: random.Random(0), random.Random.random, random.Random.random),
    "numpy": (lambda: numpy.random.default_rng(0), lambda v: v.random(), lambda v: v.random()),
    "torch": (torch.Generator, draw, draw),
    "library": (cyclic, lambda v: v.add(f"child{len(v.children)}"), in_cycle),
    "reference": (two_meters, switch, lambda v: (repr(v), v.current is v.all[1])),
    "function": (lambda: {"act": torch.relu}, lambda v: v.update(act=torch.tanh), repr),
    "shared": (lambda: types.SimpleNamespace(all=[], last=None), share, repr),
    "key": (lambda: {Meter(): 1}, lambda v: next(iter(v))(), repr),
    "view": lazily(lambda _: [whole := torch.zeros(2, 3), whole[:, 1]]),
    "base after its view": lazily(lambda _: [(whole := torch.zeros(4))[:2].detach(), whole]),
    "rows": lazily(lambda _: [whole := numpy.zeros((2, 2)), *whole[::-1]]),
    "tensor of an array": lazily(lambda _: [whole := numpy.zeros(3), torch.from_numpy(whole[1:])]),
    "view of the setup": lazily(lambda first: [first[2:]]),
    "array of the setup": lazily(lambda first: [first.numpy()[1:]]),
    "trained": (
        lambda: types.SimpleNamespace(delta=None), climb,
        lambda v: v.delta is None or (v.delta.grad.tolist(), v.delta.stride()),
    ),
    "frozen": (lambda: torch.ones(1), torch.Tensor.requires_grad_, repr),
    "distribution": (lambda: types.SimpleNamespace(prior=None), narrow, repr),
    "sobol": (lambda: torch.quasirandom.SobolEngine(1), lambda v: v.draw(), lambda v: v.draw()),
    "module": (teacher, follow, lambda v: (repr(v.state_dict()), v[0].training)),
}  # fmt: skip


@pytest.mark.parametrize("name", CHANGES)
def test_a_changed_object_continues_as_without_a_fault(name):
    make, change, read = CHANGES[name]
    plain, old = make(), Call(holding(make))
    assert not old.keys()
    for it in plain, plain, old.local.it:
        change(it)
    assert old.keys()
    new = Call(holding(make), Call(holding(make), old))  # it survives a second fault, too
    change(new.local.it)
    assert read(new.local.it) == read(plain)


@pytest.mark.parametrize("name", sorted(CHANGES.keys() - {"long list", "module", "slots"}))
def test_an_object_that_outlives_its_call_is_set_back(name):
    make, change, read = CHANGES[name]
    call = Call(holding(make))
    change(call.local.it)
    call.state.fields.detach(resets=True)
    assert read(call.local.it) == read(make())


def counting():
    count = 0

    def add(*_):
        nonlocal count
        count += 1
        return count

    return add


def appending(seen, *_):
    seen.append(1)
    return len(seen)


def with_attribute():
    def add(*_):
        add.count += 1
        return add.count

    add.count = 0
    return add


def in_class():
    class Counting:
        count = 0

        def __call__(self, *_):
            type(self).count += 1
            return self.count

    return Counting().__call__


CODE = {
    "closure": counting,
    "decorated": lambda: torch.no_grad()(counting()),
    "default": lambda: lambda *_, seen=[]: appending(seen),
    "partial": lambda: functools.partial(appending, []),
    "attribute": with_attribute,
    "class": in_class,
}
PLACES = {
    "variable": lambda call, code: setattr(call.local, "code", code),
    "module": lambda call, code: setattr(call.model, "helpers", [code]),
    "hook": lambda call, code: call.model.register_forward_hook(code),
    "parameter": lambda call, code: call.model.bias.register_hook(code),
    "optimizer": lambda call, code: call.optimizer.register_step_pre_hook(code),
}


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("kind", CODE)
def test_the_variables_of_code_are_restored(kind, place):
    def set_up(call):
        PLACES[place](call, code := CODE[kind]())
        call.code = code

    (old := Call(set_up)).code()
    assert Call(set_up, old).code() == 2


def test_global_variables_are_restored(monkeypatch):
    def set_up(call):
        monkeypatch.setitem(sys.modules, "helpers", module := types.ModuleType("helpers"))
        module.__file__ = __file__
        exec(
            "count, seen = 0, []\ndef add():\n global count\n count += 1; seen.append(1)",
            vars(module),
        )
        call.local.add = module.add

    Call(set_up).local.add()
    (old := Call(set_up)).local.add()
    assert old.keys() == ["helpers.count", "helpers.seen.[]"]
    Call(set_up, old)
    assert (sys.modules["helpers"].count, sys.modules["helpers"].seen) == (1, [1])


@pytest.mark.parametrize("kind", [argparse.Namespace, dict])
def test_an_option_that_the_loop_has_not_changed_may_differ_in_the_next_start(kind):
    old = Call(holding(lambda: kind(epochs=1, scale=1)))
    getattr(old.local.it, "__dict__", old.local.it)["scale"] = 0.5
    assert Call(holding(lambda: kind(epochs=9, scale=1)), old).local.it == kind(epochs=9, scale=0.5)


class Log:
    def __init__(self) -> None:
        self.file, self.is_open, self.count = None, False, 0

    def write(self) -> None:
        if not self.is_open:
            self.file, self.is_open = io.StringIO(), True
        self.count += self.file.write("a")


def test_what_serves_the_process_stays_with_it(library):
    def set_up(call):
        client = library.Client(io.StringIO())
        vars(call.local).update(log=Log(), client=client, registry=library.registry)

    old = Call(set_up)
    old.local.log.write()
    old.local.client.num_sent = library.registry.value = 1
    assert old.keys() == ["log.(handles)", "log.count", "log.is_open"]
    (log := Call(set_up, old).local.log).write()
    assert log.count == 2


def test_a_reference_to_a_part_of_the_model_is_restored():
    def set_up(call):
        call.local.it = {}
        return {"layers": nn.Sequential(nn.Tanh(), nn.Tanh())}

    old = Call(set_up)
    old.local.it["current"] = old.layers[1]
    new = Call(set_up, old)
    assert new.local.it["current"] is new.layers[1]


def test_a_protected_object_shares_its_parts_with_the_others():
    def set_up(call):
        call.local.meters, call.local.history = [Meter(), Meter()], []
        return {"stats": resilient.State(meter=None, episode=None)}

    old = Call(set_up)
    old.stats.meter, old.stats.episode = old.local.meters[1], [1]
    old.local.history.append(old.stats.episode)
    new = Call(set_up, Call(set_up, old))
    assert new.stats.meter is new.local.meters[1]
    assert new.stats.episode is new.local.history[0]


class Phases:
    def __init__(self) -> None:
        self.step, self.loss, self.history = self.warm_up, nn.MSELoss(), []

    def warm_up(self): ...

    def train(self): ...


def test_a_switch_to_another_method_is_restored():
    old = Call(holding(Phases))
    old.local.it.step = old.local.it.train
    new = Call(holding(Phases), old).local.it
    assert new.step == new.train


SWITCHES = {
    "loss": lambda it, call: setattr(it, "loss", nn.L1Loss()),
    "step": lambda it, call: setattr(it, "step", functools.partial(print)),
    "rates": lambda it, call: setattr(
        it, "rates", torch.optim.lr_scheduler.StepLR(call.optimizer, 1)
    ),
    "share": lambda it, call: setattr(it, "share", fractions.Fraction(1, 3)),
    "tree": lambda it, call: setattr(it, "tree", sys.modules["some_library"].Node()),
    "history": lambda it, call: it.history.append(torch.ones(2).topk(1)),
}


@pytest.mark.parametrize("name", SWITCHES)
def test_a_lasting_change_that_cannot_be_copied_is_refused(name):
    call = Call(holding(Phases))
    SWITCHES[name](call.local.it, call)
    with pytest.raises(ConfigError, match=rf'mark_handled\("it.{name}"\)'):
        call.keys()


@pytest.mark.parametrize("holder", ["module", "plain"])
def test_a_new_object_of_a_library_in_a_protected_one_is_refused(holder, library):
    def set_up(call):
        return {"x": Phases() if holder == "plain" else nn.Tanh()}

    call, handled = Call(set_up), Call(set_up, handled={"x.history"})
    for one in call, handled:
        vars(one.x).setdefault("history", []).append(library.Node())
    commit(handled.state, 1)
    with pytest.raises(ConfigError, match=r'is a Node.*mark_handled\("x.history"\)'):
        commit(call.state, 1)


def test_an_object_of_a_library_may_be_made_before_the_batches(library):
    call = Call(holding(Phases))
    call.local.it.tree = library.Node()
    call.scope.set_anchor("batches")
    assert not call.keys()
    call.scope.set_anchor("batches")
    with pytest.raises(ConfigError, match=r"it\.tree"):
        call.keys()


def test_an_object_in_a_set_needs_another_path():
    def set_up(call):
        call.local.all, call.local.lone = {(known := Meter()), Meter()}, {Meter()}
        call.local.far = [[known]]
        call.known = known

    (old := Call(set_up)).known()
    assert Call(set_up, old).known.count == 1
    next(iter(old.local.lone))()
    with pytest.raises(ConfigError, match=r'"lone".*Keep them in a list'):
        old.keys()


def test_a_view_may_be_in_another_object_than_its_memory():
    def set_up(call):
        call.local.table, call.local.views = torch.zeros(4), []
        return {"stats": resilient.State(sums=torch.zeros(4))}

    old = Call(set_up)
    old.stats.new, old.stats.views = torch.zeros(4), [old.local.table[1:], old.model.bias.data[1:]]
    old.local.views += old.stats.sums[1:], old.stats.new[1:]
    new = Call(set_up, Call(set_up, old))
    for view in (*new.stats.views, *new.local.views):
        view.fill_(7)
    wholes = new.local.table, new.model.bias, new.stats.sums, new.stats.new
    assert [(whole[0] == 7, whole[1] == 7) for whole in wholes] == [(False, True)] * 4


@pytest.mark.parametrize("is_for_good", [False, True])
def test_a_choice_of_attention_is_restored_unless_it_holds_for_a_block(is_for_good):
    def set_up(call):
        if is_for_good:
            call.local.switch = lambda: torch.backends.cuda.enable_math_sdp(False)

    old = Call(set_up)
    with torch.nn.attention.sdpa_kernel(torch.nn.attention.SDPBackend.FLASH_ATTENTION):
        snapshot = committed(old.state)
    old.state.fields.detach(resets=True)
    new = Call(set_up)
    try:
        new.state.restore(snapshot, old.state.records.find(Version(5)))
        assert torch.backends.cuda.math_sdp_enabled() != is_for_good
    finally:
        new.state.fields.detach(resets=True)


def test_the_settings_of_the_process_are_restored(monkeypatch):
    def read():
        flags = torch.backends.cuda.matmul.allow_tf32, torch.backends.mkldnn.matmul.fp32_precision
        return torch.get_default_dtype(), *flags, *map(os.environ.get, ("PHASE", "GONE", port))

    def set_up(call):
        call.local.names = lambda: ("PHASE", "GONE")

    port = f"PORT_{os.getpid()}"  # the script does not have this name
    monkeypatch.setenv("GONE", "1")
    first, old = read(), Call(set_up)
    try:
        torch.set_default_dtype(torch.float64)
        torch.backends.cuda.matmul.allow_tf32, os.environ["PHASE"] = True, os.environ.pop("GONE")
        changed, os.environ[port] = read(), "of a library"
        snapshot = committed(old.state)
    finally:
        os.environ.pop(port, None)
        old.state.fields.detach(resets=True)
    assert read() == first
    new = Call(set_up)
    try:
        new.state.restore(snapshot, old.state.records.find(Version(5)))
        assert read() == changed
    finally:
        new.state.fields.detach(resets=True)


def test_handled_objects_and_the_flag_of_a_signal_handler_are_left_alone():
    def set_up(call):
        meter = Meter()
        vars(call.local).update(meter=meter, alias=meter, flags=types.SimpleNamespace(a=0, b=0))

    call = Call(set_up, handled={"alias"})
    call.local.meter()
    call.local.flags.a = 1
    with call.scope.ignoring_changes():
        call.local.flags.b = 1
    assert call.keys() == ["flags.a"]


@pytest.mark.parametrize("has_changed", [False, True])
def test_a_signal_handler_may_keep_its_flag_in_a_dictionary(has_changed):
    def set_up(call):
        call.local.it = {"best": 0, "stop": False}

    old = Call(set_up)
    old.local.it["best"] += has_changed
    with old.scope.ignoring_changes():
        old.local.it["stop"] = True
    old.local.it["best"] = 5
    assert Call(set_up, old).local.it == {"best": 5, "stop": False}


def test_a_hook_may_fill_a_dictionary():
    def set_up(call):
        taps = call.local.taps = {}
        call.model.register_forward_hook(lambda module, _, out: taps.__setitem__(module, out))

    old = Call(set_up)
    output = old.model(torch.ones(2))
    new = Call(set_up, old)
    assert new.local.taps[new.model].equal(output)
    old.model(torch.ones(1 << 18, 2))
    assert not old.keys(), "no copy could replace a part of a graph"


def looping():
    (cycle := [torch.ones(1)]).append(cycle)
    return cycle


@pytest.mark.parametrize(
    "make", [lambda: nn.Linear(1, 1), looping, lambda: collections.defaultdict(lambda: 0)]
)
def test_what_the_script_makes_and_no_checkpoint_can_hold_is_refused(make):
    call = Call(holding(dict))
    call.local.it["best"] = make()
    with pytest.raises(ConfigError, match=r'mark_handled\("it"\)'):
        call.keys()


def test_a_value_that_cannot_be_copied_does_not_take_its_neighbors_along():
    old = Call(holding(dict))
    old.local.it.update(count=1, ids=itertools.count())
    assert Call(holding(dict), old).local.it == {"count": 1}
    old.scope.write({}, ())
    assert list(old.local.it) == ["ids"], "it is never overwritten"


def test_a_change_in_the_elements_of_a_very_long_container_is_refused():
    call = Call(holding(lambda: [Meter() for _ in range(5000)]))
    for meter in call.local.it:
        meter()
    with pytest.raises(ConfigError, match=r'"it".* more than 4,096'):
        call.keys()


class Packer:
    def __init__(self) -> None:
        self.position, self.leftover, self.table = 0, [], torch.zeros(1 << 19)

    def state_dict(self):
        return {"position": self.position, "table": self.table.clone()}

    def load_state_dict(self, state):
        self.position, self.table, self.leftover = state["position"], state["table"], []


def test_what_a_state_dict_leaves_out_is_restored_and_nothing_else():
    def set_up(call):
        return {"packer": Packer()}

    old = Call(set_up)
    old.packer.position, old.packer.table = 3, old.packer.table + 1
    old.packer.leftover.append(7)
    assert old.keys() == ["packer.leftover.[]"]
    new = Call(set_up, old).packer
    assert (new.position, new.leftover, new.table[0]) == (3, [7], 1)


@pytest.mark.parametrize("is_in_module", [False, True])
def test_a_protected_configuration_with_cycles_is_restored(is_in_module):
    def set_up(call):
        call.root = cyclic()
        call.root.children["first"].add("inner")
        return setattr(call.model, "options", call.root) if is_in_module else {"options": call.root}

    old = Call(set_up)
    old.root.children["first"].value = 5
    assert in_cycle(Call(set_up, old).root) == [("first", 5, True)]


class Fabric:
    """A stand-in. The contract tests of the frameworks try the real class."""

    __module__ = "lightning.fabric.fabric"

    def __init__(self) -> None:
        self._callbacks, self.num_calls = [Meter()], 0


def test_only_the_callbacks_of_a_fabric_are_restored():
    (old := Call(holding(Fabric))).local.it._callbacks[0]()
    old.local.it.num_calls = 1
    new = Call(holding(Fabric), old).local.it
    assert (new._callbacks[0].count, new.num_calls) == (1, 0)


def test_a_protected_value_is_not_saved_twice():
    def set_up(call):
        call.local.seen, call.local.view = (seen := []), call.model.bias.detach().numpy()
        return {"stats": resilient.State(seen=seen)}

    call = Call(set_up)
    call.stats.seen.append(1)
    call.model.bias.data += 1
    assert not call.keys()


@pytest.mark.parametrize("kind", ["arrays", "samples", "texts", "documents"])
def test_the_cost_of_a_checkpoint_does_not_grow_with_the_data(kind, monkeypatch):
    def cost(size: int) -> tuple[int, int]:
        make = {
            "arrays": lambda: [numpy.zeros(size << 8) for _ in range(3)],
            "samples": lambda: [(numpy.zeros(2), [1]) for _ in range(size)],
            "texts": lambda: ["a"] * (size << 6),
            "documents": lambda: [[0] * 1000 for _ in range(size >> 3)],
        }
        call, read, hash_of = Call(holding(make[kind])), [], marks.hash_of
        with monkeypatch.context() as patches:
            patches.setattr(marks, "hash_of", lambda data: read.append(len(data)) or hash_of(data))
            assert not call.keys()
        return sum(read), len(call.scope.scope._unchanged._elements) - {
            "samples": size,
            "documents": size >> 3,
        }.get(kind, 0)

    monkeypatch.setattr(scope, "MAX_READ_BYTES", 3 << 20)
    assert all(map(operator.ge, cost(1 << 13), cost(1 << 14)))


@pytest.mark.parametrize("holder", ["variable", "attribute"])
def test_the_script_can_free_a_large_value(holder):
    def set_up(call):
        call.local.owner = types.SimpleNamespace()
        call.holder = call.local if holder == "variable" else call.local.owner
        call.holder.weights = {"first": torch.zeros(1 << 19)}

    call = Call(set_up)
    freed = weakref.ref(call.holder.weights["first"])
    call.holder.weights = None
    call.keys()
    call.in_loop(call.scope.release_garbage)
    assert freed() is None
    assert call.keys() == ["owner.weights"] * (holder == "attribute")


def test_the_attributes_of_classes_and_parameters_are_restored():
    def set_up(call):
        call.model.__class__ = type("Net", (nn.Linear,), {"seen": [], "__module__": __name__})

    old = Call(set_up)
    type(old.model).count, old.model.bias.average = 1, torch.ones(2)
    old.model.seen.append(3)
    new = Call(set_up, old).model
    assert (type(new).count, new.seen, new.bias.average.tolist()) == (1, [3], [1, 1])


def decay(call):
    for param in call.model.parameters():
        if param.grad is not None:
            param.grad.mul_(0.5)


HABITS = {
    "dropped": lambda call: call.optimizer.zero_grad(),
    "cleared": lambda call: call.optimizer.zero_grad(set_to_none=False),
    "kept": lambda call: None,
    "decayed": decay,
}


@pytest.mark.parametrize("is_first", [False, True], ids=["after the step", "before the step"])
@pytest.mark.parametrize("habit", HABITS)
def test_only_carried_gradients_are_in_a_checkpoint(habit, is_first):
    call, backward = Call(), torch.autograd.backward
    for step in 1, 2, 3:
        if is_first:
            HABITS[habit](call)
        call.backward()
        call.optimizer.step()
        if not is_first:
            HABITS[habit](call)
        commit(call.state, step)
    assert torch.autograd.backward is backward
    restored = Call(old=call).model.bias.grad
    assert (
        restored.equal(call.model.bias.grad) if habit in ("kept", "decayed") else restored is None
    )


def test_a_checkpoint_that_turns_out_to_lack_carried_gradients_ends_the_job():
    (old := Call()).backward()
    new = Call(old=old)
    with pytest.raises(ConfigError, match=r"carries model\.bias\.grad"):
        for step in 6, 7:
            new.backward()
            new.optimizer.step()
            commit(new.state, step)
    new.state.fields.detach(resets=False)
    old.state.fields.detach(resets=False)


def test_a_gradient_without_an_optimizer_is_restored():
    def set_up(call):
        return {"head": nn.Linear(1, 1, bias=False)}

    call = Call(set_up)
    for step in 1, 2, 3:
        call.head.weight.sum().backward()
        commit(call.state, step)
    assert Call(set_up, call).head.weight.grad == 3


def test_a_checkpoint_makes_no_call_for_each_module_or_object():
    def num_calls(number: int) -> int:
        def set_up(call):
            call.local.meters = [Meter() for _ in range(number)]
            return {"layers": nn.Sequential(*(nn.Linear(1, 1) for _ in range(number)))}

        call, events = Call(set_up), []
        commit(call.state, 3)
        commit(call.state, 5)
        sys.setprofile(lambda frame, event, argument: events.append(event))
        commit(call.state, 6)
        sys.setprofile(None)
        return events.count("call")

    assert num_calls(200) == num_calls(2)
