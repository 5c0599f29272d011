"""Which local variables a training loop gets back after a fault."""

from __future__ import annotations

import copy
import sys
import weakref
from enum import Enum
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import torch
from torch import nn
from torch.overrides import TorchFunctionMode

from resilient.errors import ConfigError
from resilient.state.encoding import ABSENT, decode, encode, pack, unpack
from resilient.training import loop_variables
from resilient.training.loop_variables import LoopVariables


class Meter:
    def __init__(self) -> None:
        self.total = 0.0


def train(variables: LoopVariables, *, num_steps: int, dies: bool) -> dict[str, Any]:
    """Two epochs of a script, in one function. It ends with the code after the second epoch."""
    frame = sys._getframe()
    best, before, best_step, total = None, None, None, 0.0
    last = torch.zeros(1)
    variables.watch(frame, has_batches=False)
    variables.write(in_batches=False)
    for epoch in range(2):
        meter = Meter()
        variables.watch(frame, has_batches=True)
        variables.write(in_batches=True)
        for step in range(num_steps):
            for part in range(2):  # the second one gets the memory that it had a step before
                x = torch.full((100,), float(step + part))
            total += step
            last += step  # in place
            meter.total += step
            if step == 3:
                best_step = {"weights": x.clone()}
            variables.state_dict()  # at the commit
        variables.is_last_step = True
        variables.end_batches()
        if epoch == 0 and best is None:
            before, best = best, copy.deepcopy(nn.Linear(9, 9).state_dict())
        if dies:
            break
    assert before is None
    return {name: value for name, value in locals().items() if name not in ("frame", "variables")}


def test_what_a_loop_has_set_is_restored() -> None:
    variables = LoopVariables()
    first = train(variables, num_steps=6, dies=True)
    state, large = variables.state_dict(), variables.large.state_dict()
    assert not state["lost"]
    (names,) = [values.keys() for values in large.values()]
    assert names == {"best", "best_step"}  # not x, which each step sets

    again = LoopVariables()
    again.load_state_dict(copy.deepcopy(state))
    again.large.load_state_dict(copy.deepcopy(large))
    second = train(again, num_steps=0, dies=True)
    assert second["total"] == first["total"] == second["last"].item() == 15
    assert second["meter"].total == first["meter"].total == 15
    assert torch.equal(second["best"]["weight"], first["best"]["weight"])
    assert torch.equal(second["best_step"]["weights"], first["best_step"]["weights"])


class Reader:
    """An iterator of the script, with a position."""

    def __init__(self) -> None:
        self.position = 0

    def __next__(self) -> int:
        self.position += 1
        return self.position


is_first = True


def train_with_created_objects(variables: LoopVariables, *, num_epochs: int) -> tuple[Any, ...]:
    global is_first
    frame, reader, best, chosen = sys._getframe(), Reader(), None, frozenset()
    variables.watch(frame, has_batches=False)
    variables.write(in_batches=False)
    for epoch in range(num_epochs):
        variables.watch(frame, has_batches=True)
        variables.state_dict()
        variables.end_batches()
        next(reader)
        chosen |= {epoch}
        best = Meter()
        best.total = epoch + 1.0
        is_first = False
    state = variables.state_dict()
    return reader.position, chosen, best, copy.deepcopy(state)


def test_an_object_that_the_loop_has_created_is_named() -> None:
    variables = LoopVariables()
    position, chosen, _, state = train_with_created_objects(variables, num_epochs=3)
    assert (position, chosen) == (3, {0, 1, 2})
    again = LoopVariables()
    again.load_state_dict(state)
    position, chosen, best, _ = train_with_created_objects(again, num_epochs=0)
    assert (position, chosen, best) == (3, {0, 1, 2}, None) and type(chosen) is frozenset
    assert again.reset_by_fault() == ([], ["best", "is_first"])


class Phase(Enum):
    WARM_UP = 1


class Point(NamedTuple):
    x: float
    is_best: bool


def test_enums_and_named_tuples_keep_their_class() -> None:
    value = {"phase": Phase.WARM_UP, "points": [Point(0.5, True)]}
    state = decode(encode(pack(loop_variables._copy(value), "", lambda path, tensor: path)))
    restored = loop_variables._restore(None, unpack(state, lambda key, kind: None))
    assert restored == value and type(restored["points"][0]) is Point


@pytest.mark.security
@pytest.mark.parametrize("path", ["os:system", "subprocess:Popen", "builtins:exec", "gone:Phase"])
@pytest.mark.parametrize("what", ["fields", "member", "attributes"])
def test_a_checkpoint_cannot_call_anything(tmp_path: Path, path: str, what: str) -> None:
    touched = tmp_path / "touched"
    argument = f"touch {touched}"
    hostile = {loop_variables._CLASS: path, what: [argument] if what == "fields" else argument}
    with pytest.raises(ConfigError, match="does not define any more"):
        loop_variables._restore(None, hostile)
    assert not touched.exists()


class Trap(dict):
    def __missing__(self, key: object) -> object:
        raise AssertionError("a checkpoint has called this")


PLAIN = {"meters": {"a.b": Meter()}, "trap": Trap(), "number": 1}


@pytest.mark.security
@pytest.mark.parametrize(
    "path",
    [
        "sys.path", "PLAIN.'sys", "PLAIN.'trap.'x", "PLAIN.'meters.'a\0b.__class__.total",
        "PLAIN.'meters.#1e9", "PLAIN.'meters.#", "PLAIN.'number.real", "torch.sys.'path",
        "Meter.total",
    ],
)  # fmt: skip
def test_a_checkpoint_changes_only_what_was_read(path: str) -> None:
    before = list(sys.path)
    scope = loop_variables._Module(globals(), frozenset({"PLAIN"}))
    loop_variables._write(scope, {path: 7})
    PLAIN.pop("sys", None)  # the script's own dict may get another element
    assert sys.path == before and not hasattr(Meter, "total") and PLAIN["trap"] == {}
    assert list(PLAIN) == ["meters", "trap", "number"]
    loop_variables._write(scope, {"PLAIN.'meters.'a\0b.total": 7.0})
    assert PLAIN["meters"]["a.b"].total == 7.0


def test_a_restored_tensor_does_not_overwrite_another_variable() -> None:
    zero = torch.zeros(())
    variables = {"zero": zero, "total": zero}
    copied = loop_variables._copy(torch.ones(()))
    variables["total"] = loop_variables._restore(variables["total"], copied)
    assert variables == {"zero": 0, "total": 1}


def test_a_rank_says_what_only_its_lost_process_had() -> None:
    variables = LoopVariables()
    train(variables, num_steps=6, dies=True)
    of_other_rank = LoopVariables()
    train(of_other_rank, num_steps=1, dies=True)  # it has no best_step
    state = copy.deepcopy(of_other_rank.state_dict())
    again = LoopVariables()
    again.load_state_dict(state)
    again.large.load_state_dict(copy.deepcopy(of_other_rank.large.state_dict()))
    again.adopt(variables.state_dict())
    again.write(in_batches=False)
    assert again.of_lost_process == {"best_step"}


@pytest.mark.parametrize("num_steps", [5, 6])
def test_a_lost_list_is_named_also_in_the_step_that_has_changed_it(num_steps: int) -> None:
    def draw(variables: LoopVariables, rank: float) -> dict[str, Any]:
        pictures = []
        variables.watch(sys._getframe(), has_batches=True)
        for step in range(num_steps):
            if step in (0, 4):
                pictures.append(torch.full((99,), rank))
            state = commit(variables)
        return state

    own, other, new = LoopVariables(), LoopVariables(), LoopVariables()
    new.load_state_dict(draw(other, 1.0))
    new.large.load_state_dict(other.large.state_dict())
    new.adopt(draw(own, 0.0))
    assert new.of_lost_process == {"pictures"}


def test_a_new_process_takes_only_the_tensors_from_another_rank() -> None:
    """The progress page has no tensors of the last batch, also if they are in a container."""
    own = {"losses": [torch.ones(1), 2.0], "best": None, "total": torch.ones(1)}
    on_page = unpack(pack(own, "", lambda path, tensor: path), lambda key, kind: ABSENT)
    other = {"losses": [torch.zeros(1), 5.0], "best": 3.0, "total": 4.0}
    found = loop_variables.with_tensors(on_page, other)
    assert found == {"losses": [0.0, 2.0], "best": None, "total": 4.0}


def test_what_the_script_has_of_its_variables_stays() -> None:
    def main() -> dict[str, Any]:
        total = 1
        seen = locals()
        variables = LoopVariables()
        variables.watch(sys._getframe(), has_batches=True)
        variables.state_dict()
        total += 1
        return seen

    assert main()["total"] == 1


@pytest.mark.filterwarnings("ignore:.*torch.jit")
def test_only_settings_that_the_script_has_changed_are_named() -> None:
    frozen = torch.jit.freeze(torch.jit.script(nn.Linear(2, 2).eval()))
    model = nn.Sequential(nn.utils.spectral_norm(nn.Linear(2, 2)), nn.Dropout(0.1))
    variables = LoopVariables()
    variables.watch(sys._getframe(), has_batches=False)
    with torch.no_grad():
        model.eval()(frozen(torch.ones(2)))
    model[1].p = 0.2
    variables.end_epoch()
    variables.check_settings(is_within_epoch=False)
    assert variables.reset_by_fault() == ([], ["model.1.p"])


def commit(variables: LoopVariables) -> dict[str, Any]:
    """Return the state of a commit as a new process finds it on the progress page."""
    variables.count_step()
    node = pack(variables.state_dict(), "", lambda path, tensor: path)
    return unpack(decode(encode(node)), lambda key, kind: ABSENT)


class AsIfOnGpu(TorchFunctionMode):
    """Lets all tensors claim to be on a GPU, and counts how often their values are read."""

    num_reads = 0

    def __torch_function__(self, function, types, args=(), kwargs=None):
        AsIfOnGpu.num_reads += function is torch.Tensor.tolist and args[0] is not ABSENT
        if function == torch.Tensor.device.__get__:
            return torch.device("cuda")
        return function != torch.Tensor.is_cpu.__get__ and function(*args, **kwargs or {})


@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
def test_a_new_process_gets_its_own_sum_on_a_gpu_back(device: str) -> None:
    def add_up(variables: LoopVariables, value: float, num_steps: int) -> torch.Tensor:
        total = torch.zeros(2, device=device)
        variables.watch(sys._getframe(), has_batches=True)
        variables.write(in_batches=True)
        for _ in range(num_steps):
            loss = torch.tensor(value, device=device)
            total += loss
            AsIfOnGpu.num_reads = 0
            commit(variables)
        return total

    own, other, new = LoopVariables(), LoopVariables(), LoopVariables()
    with AsIfOnGpu():
        add_up(other, 1.0, 6)
        add_up(own, 2.0, 6)
        assert AsIfOnGpu.num_reads == 1  # a usual step does not wait for `loss`
        new.load_state_dict(other.state_dict())
        new.adopt(commit(own))
    total = add_up(new, 2.0, 1)
    assert total.tolist() == [14.0, 14.0]
    assert total.is_cuda == torch.cuda.is_available()


@pytest.mark.parametrize(
    "change",
    [
        "box.total = 2.0", "box.total = False", "box.new = 1", "box.count = True",
        "box.flag = True", "box.history.append(1)", "box.small.data.add_(1)", "box.large.add_(1)",
        "box.large = torch.ones(99)", "box.meters['a'].total += 1", "box.meters['b'] = Meter()",
        "box.meters['a'] = Meter(); box.meters['a'].total = 1", "box.losses += [0.0] * 2000",
        "box.other = 3", "del box.total", "box.empty.total = 1",
    ],
)  # fmt: skip
def test_the_shortcut_notices_a_rare_change(monkeypatch, change: str) -> None:
    """Each commit has the same state as if all variables had been read."""
    states: list[Any] = []
    monkeypatch.setattr(Meter, "note", staticmethod(states.append), raising=False)
    monkeypatch.setattr(Meter, "batch", None, raising=False)

    def main(variables: LoopVariables) -> None:
        box: Any = Meter()
        vars(box).update(count=0, flag=False, history=[], losses=[], meters={"a": Meter()})
        vars(box).update(small=torch.zeros(2), large=torch.zeros(99), other=object(), empty=Meter())
        del box.empty.total
        variables.watch(sys._getframe(), has_batches=True)
        for step in range(15):
            batch = torch.zeros(99)
            Meter.batch = weakref.ref(batch)
            box.count += 1
            box.losses.append(0.5)
            if step in (6, 12):
                exec(change if step == 6 else "box.large.add_(1)", globals(), {"box": box})
            Meter.note((commit(variables), repr(variables.large.state_dict())))
            del batch
            assert Meter.batch() is None
            if step == 5:
                Meter.note(variables._shortcut and variables._shortcut.num_steps)

    main(LoopVariables())
    monkeypatch.setattr(loop_variables._Shortcut, "take", lambda self: None)
    main(LoopVariables())
    fast, slow = states[:16], states[16:]
    assert fast.pop(6) > 2 and not slow.pop(6)
    assert fast == slow


def test_a_change_of_a_tensor_that_was_kept_by_reference_is_named() -> None:
    variables, again = LoopVariables(), LoopVariables()
    best = None
    variables.watch(sys._getframe(), has_batches=True)
    best = torch.zeros(99)
    commit(variables)
    again.load_state_dict(commit(variables))
    best.data.add_(1)  # a fault interrupts this step
    again.large.load_state_dict(variables.large.state_dict())
    again.write(in_batches=True)
    assert again.reset_by_fault() == ([], ["best"])
