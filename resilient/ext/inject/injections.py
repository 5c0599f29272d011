"""The faults that the option `--inject` can cause, and the parser of its value.

One text describes one fault, such as ``kill:rank=2,step=40``. The launcher parses it first, to
refuse a wrong text before anything starts. Then the worker parses the same text and causes the
fault itself (`resilient.ext.inject.injector`), because only the worker knows when it is at step 40
or inside `optimizer.step()`.
"""

import sys
from typing import Annotated

import msgspec
from msgspec import Meta

from resilient.errors import ConfigError

OF_GRADIENTS = ("nan-gradient", "wrong-gradient", "nan-device", "wrong-device", "biased-device")
"""These faults change the first gradient of a step, before its average."""

OF_DEVICES = ("bad-device", "nan-device", "wrong-device", "biased-device")
OF_MACHINES = ("bad-mount", "bad-link", *OF_DEVICES)
"""These faults stay with the node on which they begin, and OF_DEVICES with their slot. The agent
remembers them (`resilient_run.ext.inject.injected_faults`)."""

KINDS = (
    "kill",
    "stop",
    "raise",
    "lose-device",
    "out-of-memory",
    "exit",
    "segv",
    "slow",
    "flip-bit",
    "nan-gradient",
    "wrong-gradient",
    "hang-in-python",
    "hang-holding-the-GIL",
    *OF_MACHINES,
)

POINTS = (
    "batch",  # the batch of this step was requested, and nothing is done with it yet
    "optimizer",  # in optimizer.step(), when the state is half old and half new
    "after-step",  # after optimizer.step(), before the step is committed
    "joining",  # before the process groups of the generation are created
    "building",  # in the train function, before job.protect()
    "restoring",  # in job.protect()
    "stopping",  # interrupted, before the rank reports that it has left
    "waiting",  # after this report, while the rank waits for the next plan
)

RAISING = ("raise", "lose-device", "out-of-memory")
# No train function runs at these points, so none can raise.
_OUTSIDE = ("joining", "stopping", "waiting")
_KINDS_WITH_KEY = {
    "code": ("exit",),
    "seconds": ("slow", "hang-in-python", "hang-holding-the-GIL", *OF_MACHINES),
}
MAX_INJECTIONS = 62
"""The shared-memory page of a worker has one 64-bit word for the faults that have happened."""

_ALLOWED = {
    "code": "a whole number from 0 to 255",
    "seconds": "a time",
    "times": "a number from 1, or inf",
    "training": "a whole number from 1",
}
_Count = Annotated[int, Meta(ge=0)]


class Injection(msgspec.Struct, frozen=True):
    """One fault to inject.

    Attributes:
        kind: one of KINDS.
        rank, step, generation: where the fault happens; None: anywhere. The step counts committed
            steps. From this step on, `slow` makes every step of the process slow. A fault of a
            machine begins in the slot that has the rank in this generation (None: in the first).
        at: one of POINTS, or "backward" for the kinds OF_GRADIENTS.
        code: exit code for the kind `exit`.
        seconds: how long a hang or a fault of a machine lasts (None: for ever), or by how much each
            step takes longer.
        times: how often the fault happens; inf: at every occasion.
        training: in which training of the script it happens, from 1; None: in any.
        service: the fault hits an instance of this service on each node, and no rank. The agent
            causes it, as soon as the ranks have reached the step.
    """

    kind: str
    rank: _Count | None = None
    step: _Count | None = None
    generation: _Count | None = None
    at: str = "batch"
    code: Annotated[int, Meta(ge=0, le=255)] = 1
    seconds: Annotated[float, Meta(ge=0, le=sys.float_info.max)] | None = None
    times: Annotated[float, Meta(ge=1)] = 1
    training: Annotated[int, Meta(ge=1)] | None = None
    service: str = ""

    def matches(self, point: str, *, rank: int, step: int, generation: int) -> bool:
        """Return whether the fault belongs to this occasion, without regard to how often it has
        happened."""
        if self.kind in ("slow", *OF_MACHINES) and self.step is not None:
            is_step = step >= self.step
        else:
            is_step = self.step in (None, step)
        return (
            point == self.at
            and self.rank in (None, rank)
            and is_step
            and self.generation in (None, generation)
        )


def _check_service(spec: str, kind: str, values: dict[str, str]) -> None:
    is_simple = kind in ("kill", "stop") and values.keys() <= {"service", "step", "times"}
    if "service" in values and not (is_simple and values["service"]):
        raise ConfigError(
            f"--inject {spec!r}: a service takes kill or stop with step= and times=, as in "
            "kill:service=gen,step=40"
        )


def _check_value(spec: str, kind: str, key: str, value: str) -> None:
    if kind not in (kinds := _KINDS_WITH_KEY.get(key, KINDS)):
        raise ConfigError(f"--inject {spec!r}: {key}= has a meaning only for {', '.join(kinds)}")
    try:
        msgspec.convert({"kind": kind, key: value}, Injection, strict=False)
    except msgspec.ValidationError:
        allowed = _ALLOWED.get(key, "a whole number from 0")
        raise ConfigError(f"--inject {spec!r}: {key}= must be {allowed}") from None


def parse(spec: str) -> Injection:
    """Return the fault that a text like ``stop:rank=0,step=7,at=after-step`` describes.

    Raises:
        ConfigError: the text describes no fault. The message says what is wrong and what is
            possible.
    """
    kind, _, rest = spec.partition(":")
    if kind not in KINDS:
        raise ConfigError(f"--inject {spec!r}: unknown kind {kind!r}; kinds: {', '.join(KINDS)}")
    values: dict[str, str] = {}
    keys = Injection.__struct_fields__[1:]
    for pair in rest.split(",") if rest else ():
        key, equals, value = pair.partition("=")
        if key not in keys or not equals:
            known = ", ".join(keys)
            raise ConfigError(f"--inject {spec!r}: {pair!r} is not KEY=VALUE; keys: {known}")
        if key in values:
            raise ConfigError(f"--inject {spec!r}: {key} is given twice")
        values[key] = value
    _check_service(spec, kind, values)
    at = values.get("at", "batch")
    if at not in POINTS:
        raise ConfigError(f"--inject {spec!r}: unknown point at={at}; points: {', '.join(POINTS)}")
    if kind in RAISING and at in _OUTSIDE:
        raise ConfigError(f"--inject {spec!r}: at={at}, no train function runs that could raise")
    if kind in OF_MACHINES and values.keys() & {"at", "times"}:
        raise ConfigError(f"--inject {spec!r}: {kind} lasts, so it takes seconds=, not at or times")
    if kind == "flip-bit" and at not in ("batch", "optimizer", "after-step"):
        raise ConfigError(f"--inject {spec!r}: flip-bit needs at=batch, optimizer or after-step")
    if kind in OF_GRADIENTS and values.setdefault("at", "backward") != "backward":
        raise ConfigError(f"--inject {spec!r}: {kind} happens in the backward pass: remove at=")
    for key, value in values.items():
        _check_value(spec, kind, key, value)
    return msgspec.convert({"kind": kind, **values}, Injection, strict=False)
