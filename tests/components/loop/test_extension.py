"""An extension sees one call of the train function through the hooks of `CallExtension`."""

import pytest
import torch

from resilient.core.loop.extension import CallExtension
from resilient.errors import ConfigError
from tests.components.loop.test_steps import DATA, Process

SET_UP = [
    "end_set_up",
    "check_objects",
    "before_restore",
    "restored",
    "begin_training",
    "before_loop",
]
STEP = ["before_optimizer", "before_step_end"]
AFTER_STEP = ["after_step", "after_read", "between_steps", "after_batches"]
OTHERS = ["begin_epoch", "finish", "close"]


class Witness(CallExtension):
    """Notes the names of its hooks. A hook that is called twice in a row counts once."""

    def __init__(self) -> None:
        self.seen: list[str] = []
        for name in SET_UP + STEP + AFTER_STEP + OTHERS:
            setattr(self, name, lambda *_, name=name, **__: self._note(name))

    def _note(self, name: str) -> None:
        if self.seen[-1:] != [name]:
            self.seen.append(name)


def train(job) -> None:
    """Make one epoch of two steps."""
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = job.loader(DATA, len(DATA) // 2)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(1):
        for batch in loader:
            model(batch).sum().backward()
            optimizer.step()
            optimizer.zero_grad()


def test_the_hooks_come_in_their_documented_order():
    with Process().enter() as job:
        witness = job._call.extensions.add(Witness())
        train(job)
        job._call.finish()
    first_step = [*STEP, "after_step", "after_read", "between_steps"]
    held_step = [*STEP, "after_batches"]
    loop = ["begin_epoch", "between_steps", *first_step, *held_step]
    end = ["after_step", "after_read", "finish", "close"]
    assert witness.seen == SET_UP + loop + end


def test_a_finding_before_the_end_of_a_step_keeps_it_out_of_the_state():
    process = Process()
    with process.enter() as job:

        class Objector(CallExtension):
            def before_step_end(self) -> None:
                job._call.steps.leave_with(ConfigError("no step is good enough"))

        job._call.extensions.add(Objector())
        with pytest.raises(ConfigError, match="no step is good enough"):
            train(job)
    assert process.context.step == 0


def test_the_hooks_of_steps_wait_for_the_restore():
    with Process().enter() as job:
        witness = job._call.extensions.add(Witness())
        job.commit()
        assert witness.seen == []
