"""A recovery restores or suspects each value that has changed, and suspects no usual script."""

import argparse
import collections
import copy
import functools
import itertools
import random
import sys
import weakref
from unittest import mock

import pytest
import torch
from torch import nn
from torch.nn.utils import prune

import resilient
from resilient.core.protocol.model import ResumeKind, ResumePoint, Version
from resilient.core.state.protect import Protected
from resilient.core.state.small_state.rank_state import RankState
from resilient.core.torch_private import ddp
from resilient.ext.script_checks.state import RestoreChecks
from resilient.ext.script_checks.unsaved.unrestored import UnrestoredValues
from tests.components.ranks import run_ranks
from tests.components.state.test_rank_state import commit, committed
from tests.components.state.writing import checkpoint_step


class Call:
    """A call of a train function, whose set-up may return further objects."""

    def __init__(self, set_up=lambda call: None) -> None:
        self.model = type("Net", (nn.Linear,), {"count": 0, "seen": [], "__module__": __name__})(
            2, 2
        )
        self.optimizer = torch.optim.SGD(self.model.parameters())
        objects = {"model": self.model} | (set_up(self) or {})
        vars(self).update(objects)
        self.state = RankState(print)
        self.unrestored = UnrestoredValues(self.state)
        others = [self.optimizer, *self.model.parameters()]
        self.state.attach(objects, others, 0, (1,), 0, objects | {"optimizer": self.optimizer})
        self.state.begin()

    def backward(self) -> None:
        self.model(torch.ones(2)).sum().backward()

    def interrupt(self) -> None:
        commit(self.state, 7)
        self.state.fields.detach(resets=True)

    def take_over(self, old: Call, *, is_survivor: bool = True, is_start: bool = False) -> None:
        """Restore step 5. The old call ends with an interruption in this process, or is killed."""
        snapshot, record = committed(old.state, 5), old.state.records.find(Version(5))
        old.state.fields.detach(resets=is_survivor)
        if is_survivor:
            for name in "_has_looked", "_expected":
                setattr(self.unrestored, name, getattr(old.unrestored, name))
        self.state.restore(snapshot, record)
        self.state.settle(None)
        self.unrestored.restored(is_start=is_start)


def counting():
    count = 0

    def add(*_):
        nonlocal count
        count += 1

    return add


class Counting:
    def __init__(self) -> None:
        self.count = 0

    def __call__(self, *_):
        self.count += 1


def appending(seen, *_):
    seen.append(1)


CODE = {
    "closure": (counting, "count"),
    "decorated": (lambda: torch.no_grad()(counting()), "count"),
    "default": (lambda: lambda *_, seen=[]: seen.append(1), "__kwdefaults__.seen"),
    "partial": (lambda: functools.partial(appending, []), "args"),
    "method": (lambda: Counting().__call__, "__self__.count"),
}
PLACES = {
    "model.helpers.0": lambda call, code: setattr(call.model, "helpers", [code]),
    "model.<hooks>.0": lambda call, code: call.model.register_forward_hook(code),
    "model.bias.<hooks>.0": lambda call, code: call.model.bias.register_hook(code),
    "optimizer.<hooks>.0": lambda call, code: call.optimizer.register_step_pre_hook(code),
}


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("kind", CODE)
def test_a_variable_of_code_is_suspected_if_it_has_changed_or_nobody_has_looked(
    kind, place, suspects
):
    def call():
        return Call(
            lambda call: PLACES[place](call, codes.append(CODE[kind][0]()) or codes[-1]) and None
        )

    codes, expected = [], [f"{place}.{CODE[kind][1]}"]
    call().take_over(call())
    call().take_over(call(), is_survivor=False, is_start=True)
    assert not suspects
    call().take_over(call(), is_survivor=False)
    assert suspects == expected
    suspects.clear()
    changed = call()
    codes[-1]()
    for step in 1, 2, 3, 4:
        commit(changed.state, step)
    assert not suspects, "no step looks"
    changed.interrupt()
    assert suspects == expected


def test_a_checkpoint_on_disk_comes_with_a_look(suspects):
    call = Call(lambda call: setattr(call.model, "helper", counting()))
    call.model.helper()
    RestoreChecks.checkpoint_begins(mock.Mock(unrestored=call.unrestored))
    assert suspects == ["model.helper.count"]


def test_usual_objects_are_not_suspected_after_a_kill(suspects):
    def set_up(call):
        args, limit = argparse.Namespace(warmup=10, sizes=[1]), 3
        call.model.register_forward_hook(functools.partial(lambda *_, name: None, name="first"))
        call.model.act = lambda x: x * limit
        rates = torch.optim.lr_scheduler.LambdaLR(call.optimizer, lambda step: step / args.warmup)
        return {"rates": rates, "average": Average(call.model, args)}

    for is_survivor in False, True:
        old, new = Call(set_up), Call(set_up)
        old.average.update()
        new.take_over(old, is_survivor=is_survivor)
        assert new.average.count == 1 and not suspects


class Average:
    def __init__(self, model, args) -> None:
        self.model, self.args, self.decay, self.count, self.best = model, args, 0.9, 0, None
        self.shadow = {name: its.detach().clone() for name, its in model.named_parameters()}

    def update(self, score=None) -> None:
        self.count, self.best = self.count + 1, score
        self.shadow = {name: its * self.decay for name, its in self.shadow.items()}

    def state_dict(self):
        return {"n": self.count, "best": self.best, "of": [*map(torch.clone, self.shadow.values())]}

    def load_state_dict(self, state):
        self.count, self.best = state["n"], state["best"]
        list(map(torch.Tensor.copy_, self.shadow.values(), state["of"]))


def test_the_attributes_of_classes_and_parameters_are_restored(suspects):
    old, new = Call(), Call()
    kind = type(old.model)
    kind.count, kind.late, old.model.bias.average = 1, 2, torch.ones(2)
    kind.seen.append(3)
    new.take_over(old)
    assert (kind.count, kind.seen, hasattr(kind, "late")) == (0, [], False), "as in a new process"
    assert [vars(type(new.model))[name] for name in ("count", "late", "seen")] == [1, 2, [3]]
    assert new.model.bias.average.tolist() == [1, 1] and not suspects


CHANGES = {
    "model.<hooks>": lambda call: call.model.register_full_backward_hook(appending),
    "model.bias.<hooks>": lambda call: call.model.bias.register_hook(appending),
    "optimizer.<hooks>": lambda call: call.optimizer.register_step_post_hook(appending),
    "model.act": lambda call: setattr(call.model, "act", torch.tanh),
    "model.(Net).forward": lambda call: setattr(type(call.model), "forward", appending),
    "model.bias.history": lambda call: setattr(call.model.bias, "history", torch.ones(1 << 19)),
}


@pytest.mark.parametrize("is_in_first_step", [False, True])
@pytest.mark.parametrize("path", CHANGES)
def test_a_change_that_cannot_be_restored_is_suspected_without_a_survivor(
    path, is_in_first_step, suspects
):
    old, new = Call(), Call()
    if not is_in_first_step:
        commit(old.state, 3)
    CHANGES[path](old)
    new.take_over(old, is_survivor=False)
    commit(new.state, 6)
    assert suspects == [path]


@pytest.mark.parametrize("is_repeated", [False, True])
def test_a_hook_after_protect_is_suspected_before_the_optimizer_unless_it_returns(
    is_repeated, suspects
):
    def call(point):
        model = nn.Linear(1, 1)
        objects = {"model": model, "sgd": (optimizer := torch.optim.SGD(model.parameters()))}
        protected.protect(objects, resume_point=point, rank=0, world_size=1)
        if is_repeated or not point.step:
            model.register_forward_hook(lambda *_: None)
        optimizer.step()
        assert suspects == ["model.<hooks>"] * (point.step and not is_repeated)
        checkpoint_step(protected, point.step + 1)
        protected.state_copies()
        protected.fields.detach(resets=True)

    protected = Protected()
    call(ResumePoint(ResumeKind.INITIAL, 0))
    call(ResumePoint.in_memory(1, (0,)))
    assert len(suspects) == (not is_repeated)


def test_the_state_of_a_hook_after_protect_is_suspected(suspects):
    call = Call()
    call.model.register_forward_hook(counting())
    commit(call.state, 1)
    assert suspects == ["model.<hooks>.0.count"]


def test_a_native_object_is_suspected_only_if_it_has_changed(suspects):
    def set_up(call):
        call.model.ids, call.model.unused = itertools.count(), itertools.count()

    old = Call(set_up)
    next(old.model.ids)
    Call(set_up).take_over(old)
    assert suspects == ["model.ids"]


def test_an_equal_copy_is_no_change(suspects):
    def set_up(call):
        table = collections.OrderedDict(sizes=[1, 2], scale=torch.ones(2))

        def renew(*_):
            nonlocal table
            table = copy.deepcopy(table)

        call.model.renew = renew

    call = Call(set_up)
    call.model.renew()
    call.interrupt()
    assert not suspects


class Teacher(nn.Linear):
    def parameters(self):
        return [self.weight]


def test_a_removed_hook_is_suspected_and_freed(suspects):
    def set_up(call):
        call.teacher = weakref.ref(teacher := Teacher(2, 2))
        call.handle = call.model.register_forward_hook(lambda _, __, output: teacher(output))

    call = Call(set_up)
    commit(call.state, 5)
    call.handle.remove()
    commit(call.state, 6)
    assert suspects == ["model.<hooks>"] and call.teacher() is None


def restored_in_wrappers(rank: int) -> tuple[int, dict]:
    def call():
        wrapper = nn.parallel.DistributedDataParallel(nn.Linear(2, 2))
        with mock.patch.object(ddp, "modules", lambda: [wrapper]):
            return wrapper, Call(lambda call: {"first": wrapper.module})

    (wrapper, old), (again, new) = call(), call()
    with wrapper.no_sync():
        wrapper(torch.ones(2))
    wrapper.count = 1
    new.take_over(old)
    return again.count, new.state.fields._objects["first"].read()


def test_only_the_attributes_that_the_script_gives_to_ddp_are_restored(tmp_path):
    assert run_ranks(tmp_path, 1, restored_in_wrappers) == [(1, {"count": {"(DDP)": 1}})]


def test_protected_values_in_a_closure_and_hooks_of_one_step_are_not_suspected(suspects):
    def set_up(call):
        model, stats = call.model, resilient.State(seen=(seen := []))
        model.register_forward_hook(lambda *_: seen.append(len(stats.seen) + len(model.bias)))
        prune.identity(model, "weight")
        return {"stats": stats}

    call = Call(set_up)
    for step in 1, 2, 3:
        with call.model.register_forward_hook(counting()):
            call.backward()
        call.optimizer.step()
        call.optimizer.zero_grad()
        prune.l1_unstructured(call.model, "weight", 1)
        commit(call.state, step)
    assert call.stats.seen == [2, 3, 4]
    call.interrupt()
    assert not suspects


class Forgetful:
    def __init__(self) -> None:
        self.saved, self.forgotten, self.phase, self.shadow = 0, [], 0, torch.zeros(2)

    def advance(self) -> None:
        self.phase += 1

    def state_dict(self):
        return {"saved": self.saved, "shadow": self.shadow}

    def load_state_dict(self, state):
        self.saved = state["saved"]
        self.shadow.copy_(state["shadow"])


@pytest.mark.parametrize("is_survivor", [False, True])
def test_what_a_state_dict_leaves_out_is_suspected(is_survivor, suspects):
    old, new = (Call(lambda call: {"keeper": Forgetful()}) for _ in range(2))
    first = weakref.ref(old.keeper.shadow)
    vars(old.keeper).update(saved=1, shadow=torch.ones(2))
    old.keeper.forgotten.append(7)
    old.keeper.advance()
    assert first() is None
    new.take_over(old, is_survivor=is_survivor)
    assert set(suspects) == {"keeper.forgotten", "keeper.phase"}


class Partial:
    def __init__(self) -> None:
        self.parts = {"saved": 0, "count": 0, "best": None, "seen": [], "sum": torch.zeros(2)}
        self.parts |= {"random": random.Random(0), "process": id(self), "loss": 0.0}

    def state_dict(self):
        return {"saved": self.parts["saved"], "loss": float(self.parts["loss"])}

    def load_state_dict(self, state):
        self.parts.update(state)


PARTS = {
    "count": lambda parts: parts.update(count=1),
    "best": lambda parts: parts.update(best=0.5),
    "seen": lambda parts: parts["seen"].append(1),
    "sum": lambda parts: parts["sum"].data.add_(1),
    "random": lambda parts: parts["random"].random(),
}


@pytest.mark.parametrize("part", PARTS)
def test_only_the_part_of_an_attribute_that_is_not_loaded_is_suspected(part, suspects):
    old, new = (Call(lambda call: {"keeper": Partial()}) for _ in range(2))
    old.keeper.parts.update(saved=1, loss=2.0)
    PARTS[part](old.keeper.parts)
    new.take_over(old)
    assert set(suspects) == {f"keeper.parts.{part}"}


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
def test_carried_gradients_are_suspected_in_the_first_steps(habit, is_first, suspects):
    def train(call):
        if is_first:
            HABITS[habit](call)
        call.backward()
        call.optimizer.step()
        if not is_first:
            HABITS[habit](call)

    call, backward = Call(), torch.autograd.backward
    for step in 1, 2, 3:
        train(call)
        commit(call.state, step)
    assert torch.autograd.backward is backward
    assert suspects == ["model.bias.grad", "model.weight.grad"] * (habit in ("kept", "decayed"))


def test_a_gradient_without_an_optimizer_is_suspected(suspects):
    call = Call(lambda call: {"head": nn.Linear(1, 1, bias=False)})
    for step in 1, 2, 3:
        call.head.weight.sum().backward()
        commit(call.state, step)
    assert suspects == ["head.weight.grad"]


def test_a_commit_makes_no_call_for_each_module_or_parameter():
    def num_calls(num_layers: int) -> int:
        layers = nn.Sequential(*(nn.Linear(1, 1) for _ in range(num_layers)))
        call, events = Call(lambda call: {"layers": layers}), []
        commit(call.state, 3)
        commit(call.state, 5)
        sys.setprofile(lambda frame, event, argument: events.append(event))
        commit(call.state, 6)
        sys.setprofile(None)
        return events.count("call")

    assert num_calls(200) == num_calls(2)
