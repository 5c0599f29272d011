"""The grammar of the scripts. `draw` makes the choices of a seed, and `text_of` writes the script.

A new kind is a row in one of the tables. `_is_valid` leaves out only what plain torch cannot run,
and never what `resilient` gets wrong. A change of a table gives each seed another script.
"""

import random
import re
from textwrap import dedent, indent
from typing import NamedTuple

NAME = "tally"
NUM_STEPS, NUM_STEPS_IN_EPOCH = 8, 4


class Script(NamedTuple):
    """The choices of one seed. Most of them are keys of the tables below.

    Attributes:
        size: the number of elements or items.
        is_undone: the script puts the old value back at once, as after evaluating an average.
        first_step, period: the steps with a write. The period 0 stands for a single write.
        writer: the only rank that writes, or -1 if all ranks write.
        is_on_host: a tensor stays on the CPU, even if the job has GPUs.
        victim: the rank that dies or raises.
        others_go_on: the other rank trains on until it notices the fault. Otherwise it is
            interrupted at the same line, as in a collective.
        checkpoint_every: the interval of the checkpoints in memory, or of those on disk. With -1,
            the job chooses it.
        is_copy_late: the thread of a checkpoint reads the state only when the script has written,
            or waits for the thread. Otherwise the thread ends before the script goes on.
        is_read: the value enters each step and the result. Otherwise its loss does no harm.
        commits: the value of `--commits`.
        has_noise: the last bits of the gradients differ from run to run, as on a GPU.
    """

    seed: int
    layout: str
    loop: str
    holder: str
    kind: str
    size: int
    means: str
    change: str
    is_undone: bool
    place: str
    first_step: int
    period: int
    writer: int
    is_on_host: bool
    fault: str
    fault_step: int
    moment: str
    victim: int
    others_go_on: bool
    checkpoint_every: int
    is_copy_late: bool
    optimizer: str = "SGD"
    habit: str = "none"
    is_read: bool = True
    commits: str = "auto"
    has_noise: bool = False

    @property
    def world_size(self) -> int:
        return 1 if self.layout == "one rank" else 2

    @property
    def family(self) -> str:
        return KINDS[self.kind].family

    @property
    def num_bytes(self) -> int:
        return self.size * KINDS[self.kind].item_bytes

    @property
    def is_large(self) -> bool:
        """Whether the value is above all limits of `LIMITS_IN_BYTES`."""
        return self.num_bytes > LIMITS_IN_BYTES[-1]

    @property
    def is_sharded(self) -> bool:
        """Whether the value is a DTensor."""
        return self.layout == "FSDP2" and HOLDERS[self.holder].follows_parameter


LAYOUTS = {
    "one rank": "net",
    "DDP": "DistributedDataParallel(net)",
    "DDP with own buffers": "DistributedDataParallel(net, broadcast_buffers=False)",
    "FSDP2": "fully_shard(net, reshard_after_forward=True)",
}

# ---------------------------------------------------------------- what the value is


class Kind(NamedTuple):
    """A type of value. `change` is an expression of `{old}`, or a statement for a container."""

    family: str
    first: str
    change: str = "{old} + 1"
    item_bytes: int = 8


def _tensor(dtype: str, item_bytes: int) -> Kind:
    first = "torch.arange({size}, device={device}) % 7"
    if dtype == "bool":
        return Kind("tensor", f"{first} < 3", "~{old}", 1)
    return Kind("tensor", f"({first} + 1).to(torch.{dtype})", item_bytes=item_bytes)


KINDS = {
    "float32": _tensor("float32", 4),
    "float64": _tensor("float64", 8),
    "bfloat16": _tensor("bfloat16", 2),
    "int64": _tensor("int64", 8),
    "uint8": _tensor("uint8", 1),
    "bool tensor": _tensor("bool", 1),
    "complex64": _tensor("complex64", 8),
    "float array": Kind("array", "np.arange({size}, dtype=np.float32) % 7 + 1", item_bytes=4),
    "int array": Kind("array", "np.arange({size}) % 7 + 1"),
    "bool array": Kind("array", "np.arange({size}) % 7 < 3", "~{old}", 1),
    "int": Kind("atom", "1"),
    "huge int": Kind("atom", "2**70"),
    "float": Kind("atom", "0.5"),
    "complex": Kind("atom", "1j"),
    "bool": Kind("atom", "False", "not {old}"),
    "str": Kind("atom", '"a"', '{old} + "b"'),
    "bytes": Kind("atom", 'b"a"', '{old} + b"b"'),
    "None at first": Kind("atom", "None", "({old} or 0.5) + 1"),
    "int, then tensor": Kind("atom", "0", "{old} + torch.ones((), device=job.device)"),
    "numpy float32": Kind("atom", "np.float32(0.5)", "{old} + np.float32(1)"),
    "numpy float64": Kind("atom", "np.float64(0.5)"),
    "numpy int64": Kind("atom", "np.int64(1)"),
    "numpy bool": Kind("atom", "np.False_", "~{old}"),
    "Fraction": Kind("atom", "Fraction(1, 3)"),
    "tuple": Kind("atom", "(1, 2.0)", "(*{old}, 3)"),
    "list": Kind("container", "list(range({size}))", "{old}[{index}] += 1"),
    "growing list": Kind("container", "list(range({size}))", "{old}.append(0.5)"),
    "dict": Kind("container", "dict.fromkeys(range({size}), 0.5)", "{old}[{index}] += 1"),
    "set": Kind("container", "set(range({size}))", "{old}.add(len({old}))"),
    "deque": Kind("container", "deque(range({size}), {size})", "{old}.append({old}[-1] + 1)"),
    "bytearray": Kind("container", "bytearray({size})", "{old}[{index}] += 1", 1),
    "list of lists": Kind("container", "[[0] for _ in range({size})]", "{old}[{index}][0] += 1"),
    "list of tensors": Kind(
        "container", "[torch.ones(2) for _ in range({size})]", "{old}[{index}].data.add_(1)"
    ),
}
FLOATS = ("float32", "float64", "bfloat16")
TENSORS = tuple(name for name, kind in KINDS.items() if kind.family == "tensor")
MUTABLE = tuple(name for name, kind in KINDS.items() if kind.family != "atom")

LIMITS_IN_ITEMS = (8, 64, 1024, 4096)
LIMITS_IN_BYTES = (16 << 10, 64 << 10, 256 << 10, 1 << 20)
"""The sizes at which the runtime takes another path, or once did. A value is just below one of
them, or just above it."""

# ---------------------------------------------------------------- who holds it


class Holder(NamedTuple):
    """A place for the value.

    Attributes:
        path: the expression for the value.
        set_up: stores `first` there, and may make `keeper`, which is protected under `name`.
        is_in_model: the set-up comes before DDP or FSDP2. Otherwise it comes after the optimizer.
        follows_parameter: FSDP2 shards the value.
    """

    path: str
    set_up: str
    kinds: tuple[str, ...] = tuple(KINDS)
    name: str = "keeper"
    is_in_model: bool = False
    follows_parameter: bool = False


def _attribute(path: str, before: str = "", *, is_in_model: bool = False) -> Holder:
    return Holder(path, f"{before}\n{path} = first", is_in_model=is_in_model)


_TRAINED = "net.tally = nn.Parameter(first)"
_WITH_STATE_DICT = """
class Keeper{base}:
    def state_dict(self):
        return {{"tally": self.tally}}

    def load_state_dict(self, state):
        <load>

keeper = Keeper()"""
_LOAD = 'self.tally = state["tally"]'  # a script that keeps a view must load in place instead
_WITH_TENSORS = """
class Keeper(resilient.Protectable):
    def tensors(self):
        return {"tally": self.tally}

    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        pass

keeper = Keeper()
keeper.tally = first"""
_FORGETFUL = """
class Keeper:
    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        pass

keeper = Keeper()"""
_WITH_SLOTS = 'class Keeper:\n    __slots__ = ("tally",)\n\nkeeper = Keeper()'
_DEEP = "keeper = part = Plain()\nfor _ in range(5):\n    part.a = Plain()\n    part = part.a"
_SCHEDULER = "keeper = torch.optim.lr_scheduler.StepLR(optimizer, 100)"

HOLDERS = {
    "parameter": Holder("net.tally", _TRAINED, FLOATS, is_in_model=True, follows_parameter=True),
    "frozen parameter": Holder(
        "net.tally",
        "net.tally = nn.Parameter(first, requires_grad=False)",
        FLOATS,
        is_in_model=True,
        follows_parameter=True,
    ),
    "momentum": Holder(
        'optimizer.state[net.tally]["momentum_buffer"]',
        _TRAINED,
        FLOATS,
        is_in_model=True,
        follows_parameter=True,
    ),
    "buffer": Holder("net.tally", 'net.register_buffer("tally", first)', TENSORS, is_in_model=True),
    "transient buffer": Holder(
        "net.tally",
        'net.register_buffer("tally", first, persistent=False)',
        TENSORS,
        is_in_model=True,
    ),
    "optimizer state": _attribute('optimizer.state[net.bias]["tally"]'),
    "parameter group": _attribute('optimizer.param_groups[0]["tally"]'),
    "optimizer attribute": _attribute("optimizer.tally"),
    "scheduler attribute": _attribute("keeper.tally", _SCHEDULER),
    "module attribute": _attribute("net.tally", is_in_model=True),
    "private module attribute": _attribute("net._tally", is_in_model=True),
    "module cache": _attribute("net.tally_cache", is_in_model=True),
    "object in a module": _attribute(
        "net.tally_box.value", "net.tally_box = Plain()", is_in_model=True
    ),
    "class attribute": _attribute("Net.tally", is_in_model=True),
    "closure": _attribute("tally[0]", "tally = [None]\nnet.read = lambda: tally", is_in_model=True),
    "parameter attribute": _attribute('optimizer.param_groups[0]["params"][0].tally'),
    "wrapper attribute": _attribute("model.tally"),
    "forgotten attribute": _attribute("keeper.tally", _FORGETFUL),
    "object attribute": _attribute("keeper.tally", "keeper = Plain()"),
    "private object attribute": _attribute("keeper._tally", "keeper = Plain()"),
    "deep attribute": _attribute("keeper.a.a.a.a.a.tally", _DEEP),
    "slot": _attribute("keeper.tally", _WITH_SLOTS),
    "State": Holder("keeper.tally", "keeper = resilient.State(tally=first)"),
    "list": Holder("keeper[0]", "keeper = [first]", name=NAME),
    "dict": Holder('keeper["tally"]', 'keeper = {"tally": first}'),
    "itself": Holder("keeper", "keeper = first", MUTABLE, name=NAME),
    "state_dict": _attribute("keeper.tally", _WITH_STATE_DICT.format(base="")),
    "Protectable state": _attribute(
        "keeper.tally", _WITH_STATE_DICT.format(base="(resilient.Protectable)")
    ),
    "Protectable tensor": Holder("keeper.tally", _WITH_TENSORS, TENSORS),
}
TENSOR_STATE = ("parameter", "frozen parameter", "momentum", "buffer", "Protectable tensor")
"""The holders that are drawn more often, because the runtime avoids copying their values."""

# ---------------------------------------------------------------- how it is written


class Means(NamedTuple):
    """A way to write. `view` is an expression of `{value}`.

    Attributes:
        is_kept: the set-up makes the view. Otherwise each write makes it.
        assigns: the script assigns a changed copy to `view`. Otherwise it writes into `view`.
    """

    families: tuple[str, ...]
    view: str
    is_kept: bool = False
    assigns: bool = False


_NUMPY, _DLPACK = "local({value}).detach().numpy()", "from_dlpack(to_dlpack(local({value}).data))"
MEANS = {
    "in place": Means(("tensor", "array", "container"), "local({value})"),
    "kept reference": Means(("tensor", "array", "container"), "local({value})", is_kept=True),
    "rebinding": Means(("tensor", "array", "container", "atom"), "{value}", assigns=True),
    ".data": Means(("tensor",), "local({value}).data"),
    "kept .data": Means(("tensor",), "local({value}).data", is_kept=True),
    ".data =": Means(("tensor",), "{value}.data", assigns=True),
    "NumPy": Means(("tensor",), _NUMPY),
    "kept NumPy": Means(("tensor",), _NUMPY, is_kept=True),
    "DLPack": Means(("tensor",), _DLPACK),
    "kept DLPack": Means(("tensor",), _DLPACK, is_kept=True),
    "kept address": Means(("tensor",), "at_address_of(local({value}))", is_kept=True),
    "kept from_numpy": Means(("array",), "torch.from_numpy({value})", is_kept=True),
}

CHANGES = ("all", "first", "middle", "last", "signs", "order")
"""Which elements change. The last two keep a simple sum of the bits or of the values."""

# ---------------------------------------------------------------- when it is written

PLACES = {
    "before forward": "write()",
    "forward hook": "net.register_forward_hook(lambda *_: write())",
    "backward hook": "loss.register_hook(lambda _: write())",
    "before optimizer": "write()",
    "optimizer pre-hook": "optimizer.register_step_pre_hook(lambda *_: write())",
    "optimizer post-hook": "optimizer.register_step_post_hook(lambda *_: write())",
    "after optimizer": "write()",
    "section": 'with job.section("change of the tally"):\n    write()',
    "job.every": "job.every(1, write)",
    "before batches": "write()",
    "after batches": "write()",
}
"""The line that calls `write`, by its mark in the text of the script."""

FAULTS = ("none", "exception", "kill", "kill all", "new start")
"""What happens to the job. After "kill all", the memory of the node is left. After "new start",
only the checkpoints on disk are left."""

MOMENTS = ("before write", "after write", "step begins", "step ends")

# ---------------------------------------------------------------- what else the loop does

_BACKWARD = "loss = compute()\n<before optimizer>\n"
OPTIMIZERS = {
    "SGD": ("torch.optim.SGD", _BACKWARD + "optimizer.step()"),
    "SGD with a closure": ("torch.optim.SGD", "<before optimizer>\nloss = optimizer.step(compute)"),
    "climbs before its closure": ("Climbing", _BACKWARD + "optimizer.step(compute)"),
    "calls its closure twice": ("Repeating", "<before optimizer>\nloss = optimizer.step(compute)"),
}
"""The class and the code of a step. The last two optimizers work like SAM and like LBFGS."""


class Habit(NamedTuple):
    """A variable of the loop, besides the tally.

    Attributes:
        set_up: comes before `job.protect`, which protects `kept`.
        term: enters the input of each step.
        after: comes at the end of each step.
        is_lost: a fault resets the variable, so the job has to refuse the script.
    """

    set_up: str = ""
    term: str = "0"
    after: str = ""
    is_lost: bool = False


_COUNTS = "def count():\n    nonlocal number\n    number += 1"
_REMEMBERS = (
    "def remember(loss):\n    nonlocal last\n    if job.step % 3 == 2:\n        last = loss"
)
_COMPUTES = "def measure():\n    nonlocal size\n    size = job.step / 8\n    return 0"
_CACHES = "if job.step % 2 not in table:\n    table[job.step % 2] = job.step % 2"
HABITS = {
    "none": Habit(),
    "counter": Habit("number = 0", "number / 8", "number += 1", is_lost=True),
    "counter in a helper": Habit(f"number = 0\n{_COUNTS}", "number / 8", "count()"),
    "last loss": Habit("", "(last if job.step else 0)", "last = loss.item()", is_lost=True),
    "loss from a helper": Habit(f"last = 0\n{_REMEMBERS}", "last", "remember(loss.item())"),
    "list of losses": Habit("losses = [0]", "losses[-1]", "losses.append(0.5)"),
    "counter from job.step": Habit("number = job.step", "number / 8", "number += 1"),
    "protected sum": Habit("", "kept.total / 8", "kept.total += math.tanh(loss.item())"),
    "value from a helper": Habit(f"size = 0\n{_COMPUTES}", "measure() + size"),
    "clock": Habit("total_s, count = 0, 1", "0", "total_s += time.time() / count\ncount += 1"),
    "cache": Habit("table = {}", "0", _CACHES),
    "warm-up": Habit(
        "rate = 1.0", "rate * (job.step > 1)", "if job.step <= 2:\n    rate = 1.0 * (job.step > 0)"
    ),
}

# ---------------------------------------------------------------- drawing


def draw(seed: int, device: str = "cpu") -> Script:
    """Return the script of a seed."""
    generator = random.Random(seed)
    holder = generator.choice([*HOLDERS, *TENSOR_STATE * 3])
    while not _is_valid(script := _draw_for(holder, seed, generator), device):
        pass
    return script


def _draw_for(holder: str, seed: int, generator: random.Random) -> Script:
    choice = generator.choice

    def chance(share: float) -> bool:
        return generator.random() < share

    kind = choice(HOLDERS[holder].kinds)
    family, place = KINDS[kind].family, choice([*PLACES, "before forward", "after optimizer"])
    limits = list(LIMITS_IN_ITEMS[: 2 if kind == "list of tensors" else None])
    if family in ("tensor", "array"):
        limits += [limit // KINDS[kind].item_bytes for limit in LIMITS_IN_BYTES]
    first_step, fault = choice(range(NUM_STEPS - 1)), choice([*FAULTS, *FAULTS[1:] * 2])
    # A fault shows the most if it comes soon after the first write.
    fault_step = min(max(first_step + choice([-1, 0, 0, 0, 1, 1, 2, 3]), 1), NUM_STEPS - 1)
    every = max(fault_step - choice([0, 0, 1, 2]), fault_step // 2 + 1)  # only one before the fault
    layout = choice([*LAYOUTS, "one rank", "one rank"])
    has_pair = layout != "one rank"
    loop = "epochs" if place.endswith("batches") else choice(["epochs", "commit", "commit"])
    commits = choice(["auto"] * 5 + ["all"])
    if fault != "new start":
        every = choice([1, 1, 2, -1])
        if fault_step > NUM_STEPS_IN_EPOCH and chance(2 / 3):
            commits, every = "auto", NUM_STEPS_IN_EPOCH  # so that some steps only count
    return Script(
        seed=seed,
        layout=layout,
        loop=loop,
        holder=holder,
        kind=kind,
        size=1 if family == "atom" else choice(limits) + choice([-2, 2]),
        means=choice([name for name, means in MEANS.items() if family in means.families]),
        change=choice(CHANGES),
        is_undone=chance(0.25),
        place=place,
        first_step=first_step,
        period=choice([0, 1, 2, 3]),
        writer=choice([0, 1]) if has_pair and chance(0.25) else -1,
        is_on_host=chance(0.2) and holder not in TENSOR_STATE and "buffer" not in holder,
        fault=fault,
        fault_step=fault_step,
        moment=choice([*MOMENTS, "after write"]),
        victim=choice([0, 1]) if has_pair else 0,
        others_go_on=has_pair and chance(0.3),
        checkpoint_every=every,
        is_copy_late=chance(0.8),
        optimizer=choice([*OPTIMIZERS, *["SGD"] * 3]),
        habit=choice([*HABITS, *["none", "protected sum"] * 10]),
        is_read=chance(0.9),
        commits=commits,
        # Each bit of the tally enters the next step, so the noise must not reach the tally.
        has_noise=chance(0.5) and not HOLDERS[holder].follows_parameter,
    )


def _is_valid(script: Script, device: str) -> bool:
    """Return whether plain torch can run the script, and its write has a meaning."""
    means = MEANS[script.means]
    fits_numpy = script.kind != "bfloat16" and (device == "cpu" or script.is_on_host)
    if "NumPy" in script.means and not fits_numpy:
        return False
    if script.change == "signs" and "bool" in script.kind:
        return False
    if script.family == "container" and script.is_undone and not means.assigns:
        return False
    if script.means == "rebinding" and script.holder in ("itself", "parameter"):
        return False  # the protected name, or the optimizer, would keep the old object
    return not (script.is_sharded and means.assigns)  # FSDP2 keeps its own reference


# ---------------------------------------------------------------- the text

_TEXT = """\
import copy
import math
import time
from collections import deque
from fractions import Fraction

import numpy as np
import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.dlpack import from_dlpack, to_dlpack

import resilient
from inside import *


class Plain:
    pass


class Net(nn.Linear):
    def forward(self, x):
        return super().forward(x) + sum(parameter.mean() for parameter in self.parameters())


class Repeating(torch.optim.Optimizer):
    def __init__(self, parameters, **defaults):
        super().__init__(parameters, defaults)

    def step(self, closure):
        for _ in range(2):
            self.zero_grad()
            loss = closure()
            self.descend()
        return loss

    @torch.no_grad()
    def descend(self):
        for its in self.trained():
            momentum = self.state[its].setdefault("momentum_buffer", torch.zeros_like(its))
            its.sub_(momentum.mul_(0.5).add_(its.grad), alpha=self.param_groups[0]["lr"])

    def trained(self):
        return [its for its in self.param_groups[0]["params"] if its.grad is not None]


class Climbing(Repeating):
    def step(self, closure):
        with torch.no_grad():
            climbs = [(its, its.grad / 64) for its in self.trained()]
            for its, climb in climbs:
                its.add_(climb)
        self.zero_grad()
        closure()
        with torch.no_grad():
            for its, climb in climbs:
                its.sub_(climb)
        self.descend()


@resilient.train
def main(job):
    torch.manual_seed(0)
    net = Net(4, 4, device=job.device, dtype=<dtype>)
    first = <first>
    <in model>
    model = <layout>
    optimizer = <optimizer class>(net.parameters(), lr=0.01, momentum=0.5)
    <outside model>
    del first
    <kept view>
    kept = resilient.State(total=0.0)
    <habit>

    def compute():
        loss = <output>.square().mean()
        <backward hook>
        loss.backward()
        return loss

    def write():
        is_due = <is due>
        <before write>
        if is_due:
            <write>
            let_copies_run()
        <after write>
        <undo>

    <forward hook>
    <optimizer pre-hook>
    <optimizer post-hook>
    <job.every>
<loop>
    return describe(value=<value>) | <describe>(weight=net.weight, bias=net.bias, total=kept.total)


result = main()
"""
_STEP = """\
<step begins>
<before forward>
x = torch.full((2, 4), weigh(<value>) + job.rank + <term>).to(net.bias)
<step>
optimizer.zero_grad()
<after optimizer>
<step ends>
<after habit>
<section>"""
_LOOPS = {
    "commit": f"""\
job.protect(model=model, optimizer=optimizer, kept=kept<keeper>)
for _ in range(job.step, {NUM_STEPS}):
{indent(_STEP, "    ")}
    job.commit()""",
    "epochs": f"""\
loader = job.loader(torch.zeros({NUM_STEPS_IN_EPOCH} * job.world_size))
job.protect(model=model, optimizer=optimizer, loader=loader, kept=kept<keeper>)
for epoch in job.epochs({NUM_STEPS // NUM_STEPS_IN_EPOCH}):
    <before batches>
    for _ in loader:
{indent(_STEP, "        ")}
    <after batches>""",
}


def text_of(script: Script) -> str:
    """Return the script as a program, which `resilient-run` and torchrun can run, too."""
    holder, means, habit = HOLDERS[script.holder], MEANS[script.means], HABITS[script.habit]
    device = '"cpu"' if script.is_on_host else "job.device"
    view = (
        means.view if script.family == "tensor" else means.view.replace("local({value})", "{value}")
    )
    view = view.format(value=holder.path)
    write, undo = _write_of(script, view)
    dtype = "float64" if script.has_noise else "float32"
    parts = {
        "dtype": f"torch.{script.kind if holder.follows_parameter else dtype}",
        "output": "with_noise(model(x))" if script.has_noise else "model(x)",
        "describe": "numbers" if script.has_noise else "describe",
        "first": KINDS[script.kind].first.format(size=script.size, device=device),
        "in model" if holder.is_in_model else "outside model": holder.set_up.strip(),
        "layout": LAYOUTS[script.layout],
        "kept view": f"with torch.no_grad():\n    view = {view}" if means.is_kept else "",
        "is due": _condition_of(script),
        "write": write,
        "undo": f"if is_due:\n{indent(undo, '    ')}" if script.is_undone else "",
        "keeper": f", {holder.name}=keeper" if "keeper" in holder.path else "",
        "value": holder.path if script.is_read else "None",
        "optimizer class": OPTIMIZERS[script.optimizer][0],
        "habit": habit.set_up,
        "term": habit.term,
        "after habit": habit.after,
        script.place: PLACES[script.place],
    }
    if "<load>" in holder.set_up:
        load = 'overwrite(self.tally, state["tally"])' if means.is_kept else _LOAD
        parts["outside model"] = parts["outside model"].replace("<load>", load)
    if script.holder == "momentum":
        parts["outside model"] = f"{holder.path} = net.tally.detach().clone()"
    if script.fault != "none":
        parts[script.moment] = f"if job.step >= {script.fault_step}:\n    fault()  # {script.fault}"
    step = OPTIMIZERS[script.optimizer][1]
    loop = re.sub(r"( *)<step>", lambda found: indent(step, found[1]), _LOOPS[script.loop])
    text = _TEXT.replace("<loop>", indent(loop, "    "))
    return "".join(_fill(line, parts) for line in text.splitlines(keepends=True))


def _fill(line: str, parts: dict[str, str]) -> str:
    """Return the line with the parts in place of its marks. A mark without a part is left out."""
    mark = line.strip()
    if mark.startswith("<"):
        part = parts.get(mark[1:-1])
        return indent(part, line[: line.index("<")]) + "\n" if part else ""
    for name, part in parts.items():
        line = line.replace(f"<{name}>", part)
    return line


def _condition_of(script: Script) -> str:
    first, period = script.first_step, script.period
    if script.place.endswith("batches"):  # `job.step` is another one there after a fault
        condition = f"epoch {'>=' if period else '=='} {first // NUM_STEPS_IN_EPOCH}"
    elif period:
        condition = f"job.step in range({first}, {NUM_STEPS + 1}, {period})"
    else:
        condition = f"job.step == {first}"
    return condition + (f" and job.rank == {script.writer}" if script.writer >= 0 else "")


def _write_of(script: Script, view: str) -> tuple[str, str]:
    """Return the code that writes, and the code that puts the old value back."""
    means, is_tensor = MEANS[script.means], script.family == "tensor"
    if script.family == "atom":
        change = KINDS[script.kind].change.format(old="old")
        write, undo = f"old = {view}\n{view} = {change}", f"{view} = old"
    elif means.assigns:
        copy = "old.detach().clone()" if is_tensor else "copy.deepcopy(old)"
        is_parameter = (script.holder, script.means) == ("frozen parameter", "rebinding")
        new = "nn.Parameter(view, requires_grad=False)" if is_parameter else "view"
        write = f"old = {view}\nview = {copy}\n{_change_of(script)}\n{view} = {new}"
        undo = f"{view} = old"
    else:
        lines = [] if means.is_kept else [f"view = {view}"]
        lines += [f"old = view.{'clone' if _is_torch(script) else 'copy'}()"] * script.is_undone
        write, undo = "\n".join([*lines, _change_of(script)]), "view[:] = old"
    if is_tensor and script.means in ("in place", "kept reference"):
        write, undo = (f"with torch.no_grad():\n{indent(code, '    ')}" for code in (write, undo))
    return dedent(write), undo


def _is_torch(script: Script) -> bool:
    """Return whether the view through which the script writes is a tensor."""
    return script.means == "kept from_numpy" or (
        script.family == "tensor" and "NumPy" not in script.means
    )


def _change_of(script: Script) -> str:
    """Return the statement that changes `view` in place."""
    change = KINDS[script.kind].change
    size = script.size // 2 if script.is_sharded else script.size
    index = {"first": 0, "last": size - 1}.get(script.change, size // 2 + 1)
    if script.family == "container":
        return change.format(old="view", index=index)
    if script.change == "signs":
        return "view[:] = -view"
    if script.change == "order":
        return f"view[:] = {'view.roll(1)' if _is_torch(script) else 'np.roll(view, 1)'}"
    part = "view[:]" if script.change == "all" else f"view[{index}]"
    return f"{part} = {change.format(old=part)}"
