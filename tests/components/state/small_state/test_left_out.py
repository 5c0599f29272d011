"""One line names each value that changes although no restore reaches it, and no other value."""

from __future__ import annotations

import functools
import random
import re
import sys
import weakref
from unittest import mock

import pytest
import torch
from torch import nn
from torch.nn.utils import prune

import resilient
from resilient.state.small_state.rank_state import RankState
from resilient.torch_private import ddp
from tests.components.ranks import run_ranks
from tests.components.state.test_rank_state import committed


class Call:
    """A call of a train function, whose set-up may return further objects."""

    def __init__(self, set_up=lambda call: None) -> None:
        self.model = type("Net", (nn.Linear,), {"count": 0, "seen": []})(2, 2)
        self.optimizer = torch.optim.SGD(self.model.parameters())
        objects = {"model": self.model} | (set_up(self) or {})
        vars(self).update(objects)
        self.notes: list[str] = []
        self.state = RankState(None, self.notes.append)
        others = [self.optimizer, *self.model.parameters()]
        self.state.attach(objects, others, 0, (1,), 0, objects | {"optimizer": self.optimizer})
        self.state.begin()

    def backward(self) -> None:
        self.model(torch.ones(2)).sum().backward()

    def take_over(self, old: Call, step: int = 5) -> None:
        snapshot = committed(old.state, step)
        old.state.detach(resets=False)
        self.state.restore(snapshot, old.state.by_step[step])
        self.state.settle(None)

    @property
    def named(self) -> list[str]:
        return [re.match("(rank 0: )?(.*?) (has changed|is as)", line)[2] for line in self.notes]


def counting():
    count = 0

    def add(*_):
        nonlocal count
        count += 1

    return add


class Counting:
    count = 0

    def __call__(self, *_):
        self.count += 1


def appending(seen, *_):
    seen.append(1)


CODE = {
    "closure": (counting, "count"),
    "decorated": (lambda: torch.no_grad()(counting()), "count"),
    "default": (lambda: lambda *_, seen=[]: seen.append(1), "__kwdefaults__"),
    "partial": (lambda: functools.partial(appending, []), "args"),
    "method": (lambda: Counting().__call__, "__self__"),
}
PLACES = {
    "model.helpers.0": lambda call, code: setattr(call.model, "helpers", [code]),
    "model.<hooks>.0": lambda call, code: call.model.register_forward_hook(code),
    "model.bias.<hooks>.0": lambda call, code: call.model.bias.register_hook(code),
    "optimizer.<hooks>.0": lambda call, code: call.optimizer.register_step_pre_hook(code),
}


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("kind", CODE)
def test_a_variable_of_code_is_named_when_it_changes(kind, place):
    code = CODE[kind][0]()
    call = Call(lambda call: PLACES[place](call, code) and None)
    call.state.commit(5)
    assert not call.notes
    for step in 6, 7:
        code()
        call.state.commit(step)
        assert call.named == [f"{place}.{CODE[kind][1]}"]


CHANGES = {
    "Net.count": lambda call: setattr(type(call.model), "count", 1),
    "Net.seen": lambda call: call.model.seen.append(1),
    "model.bias.average": lambda call: setattr(call.model.bias, "average", 1),
    "model.<hooks>": lambda call: call.model.register_full_backward_hook(appending),
    "model.bias.<hooks>": lambda call: call.model.bias.register_hook(appending),
    "optimizer.<hooks>": lambda call: call.optimizer.register_step_post_hook(appending),
}


@pytest.mark.parametrize("path", CHANGES)
def test_a_change_beside_the_protected_objects_is_named(path):
    call = Call()
    call.state.commit(5)
    CHANGES[path](call)
    call.state.commit(6)
    assert call.named == [path] and path in dict(call.state.fates())


class Teacher(nn.Linear):
    def parameters(self):
        return [self.weight]


def test_a_removed_hook_is_named_and_freed():
    def set_up(call):
        call.teacher = weakref.ref(teacher := Teacher(2, 2))
        call.handle = call.model.register_forward_hook(lambda _, __, output: teacher(output))

    call = Call(set_up)
    call.state.commit(5)
    call.handle.remove()
    call.state.commit(6)
    assert call.named == ["model.<hooks>"] and call.teacher() is None


def named_in_wrappers(rank: int) -> list[str]:
    models = {name: nn.Linear(2, 2) for name in ("first", "second")}
    wrappers = list(map(nn.parallel.DistributedDataParallel, models.values()))
    with mock.patch.object(ddp, "modules", lambda: wrappers):
        call = Call(lambda call: models)
    for wrapper in wrappers:
        with wrapper.no_sync():
            wrapper(torch.ones(2))
        wrapper.count = 1
    call.state.commit(1)
    return call.named


def test_only_the_attributes_that_the_script_gives_to_ddp_are_named(tmp_path):
    assert run_ranks(tmp_path, 1, named_in_wrappers) == [["DDP(first).count, DDP(second).count"]]


def test_protected_values_in_a_closure_and_hooks_of_one_step_need_no_line():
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
        call.state.commit(step)
    assert call.stats.seen == [2, 3, 4] and not call.notes


@pytest.mark.parametrize("is_repeated", [False, True])
@pytest.mark.parametrize("path", ["model.<hooks>", "model.act"])
def test_what_the_first_step_has_added_is_named_unless_it_is_added_again(path, is_repeated):
    add = CHANGES.get(path, lambda call: setattr(call.model, "act", torch.tanh))
    old, new = Call(), Call()
    add(old)
    new.take_over(old)
    if is_repeated:
        add(new)
    new.state.commit(6)
    assert not old.notes and new.named == [path] * (not is_repeated)


class Forgetful:
    def __init__(self) -> None:
        self.saved, self.forgotten, self.phase, self.shadow = 0, [], 0, torch.zeros(2)

    def state_dict(self):
        return {"saved": self.saved, "shadow": self.shadow}

    def load_state_dict(self, state):
        self.saved = state["saved"]
        self.shadow.copy_(state["shadow"])


def test_a_restore_names_what_a_state_dict_leaves_out():
    old, new = (Call(lambda call: {"keeper": Forgetful()}) for _ in range(2))
    first = weakref.ref(old.keeper.shadow)
    vars(old.keeper).update(saved=1, phase=1, shadow=torch.ones(2))
    old.keeper.forgotten.append(1)
    old.state.commit(3)
    assert first() is None
    old.keeper.phase = 0
    new.take_over(old)
    assert not old.notes and new.named == ["keeper.forgotten"]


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
def test_a_restore_names_only_the_part_of_an_attribute_that_is_not_loaded(part):
    old, new = (Call(lambda call: {"keeper": Partial()}) for _ in range(2))
    old.keeper.parts.update(saved=1, loss=torch.ones(()))
    old.keeper.parts["\udc80"] = new.keeper.parts["\udc80"] = 1  # as from `os.listdir`
    PARTS[part](old.keeper.parts)
    new.take_over(old)
    assert not old.notes and new.named == [f"keeper.parts.{part}"]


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
def test_carried_gradients_are_named_early_and_in_the_step_that_misses_them(habit, is_first):
    def train(call):
        if is_first:
            HABITS[habit](call)
        call.backward()
        call.optimizer.step()
        if not is_first:
            HABITS[habit](call)

    old, new, backward = Call(), Call(), torch.autograd.backward
    for step in 1, 2, 3, 4:
        train(old)
        old.state.commit(step)
    assert torch.autograd.backward is backward
    train(old)
    new.take_over(old)
    train(new)
    new.state.detach(resets=False)
    is_carried = habit in ("kept", "decayed")
    assert old.named == ["model.bias.grad, model.weight.grad"] * is_carried
    assert new.named == old.named
    assert torch.autograd.backward is backward


def test_a_gradient_without_an_optimizer_is_named_only_after_a_restore():
    old, new = (Call(lambda call: {"head": nn.Linear(1, 1, bias=False)}) for _ in range(2))
    for step in 1, 2, 3, 4:
        old.head.weight.sum().backward()
        old.state.commit(step)
    new.take_over(old)
    new.head.weight.sum().backward()
    new.state.commit(6)
    new.state.detach(resets=False)
    assert not old.notes and new.named == ["head.weight.grad"]


@pytest.mark.parametrize("is_carried", [False, True])
def test_a_larger_gradient_is_named_if_only_the_step_after_a_fault_needs_it(is_carried):
    old, new = Call(), Call()
    for step in 1, 2, 3, 4:
        old.optimizer.zero_grad()
        old.backward()
        old.optimizer.step()
        if not is_carried:
            old.model.weight.grad.zero_()
        old.state.commit(step)
    new.take_over(old)
    new.model.bias.grad = None
    new.backward()
    new.optimizer.step()
    new.state.detach(resets=False)
    assert not old.notes and new.named == ["model.weight.grad"] * is_carried


def test_a_commit_makes_no_call_for_each_module_or_parameter():
    def num_calls(num_layers: int) -> int:
        layers = nn.Sequential(*(nn.Linear(1, 1) for _ in range(num_layers)))
        call, events = Call(lambda call: {"layers": layers}), []
        call.state.commit(3)
        call.state.commit(5)
        sys.setprofile(lambda frame, event, argument: events.append(event))
        call.state.commit(6)
        sys.setprofile(None)
        return events.count("call")

    assert num_calls(200) == num_calls(2)
