"""Equal repeated steps do not clear a value that only the code after the batches reads."""

import sys
import time
from types import FunctionType, SimpleNamespace

from resilient.core import imports
from resilient.ext.script_checks.carried.late_reads import read_after_batches

HOOKED, DURATIONS, SHOWN, PREDICTIONS, RECENT = [], [], [], [], []
trainer = SimpleNamespace(summed=0.0)


def forward_hook(loss):
    HOOKED.append(loss)
    SHOWN.append(loss)
    DURATIONS.append(time.monotonic())


def end_of_epoch():
    PREDICTIONS.append(1.0)
    print(SHOWN)
    return sum(HOOKED) + sum(PREDICTIONS) + sum(DURATIONS) + sum(RECENT)


def one_epoch(names):
    for loss in 1.0, 2.0:
        trainer.summed += loss
        RECENT.append(loss / max(RECENT, default=1.0))
        found = read_after_batches(names, sys._getframe())
    return found, trainer.summed


def epochs(names):
    for _ in range(2):
        found, _ = one_epoch(names)
        end_of_epoch()
    return found


def _call(function, names):
    return function(names)


def test_only_what_the_steps_collect_for_later_code_is_found(monkeypatch):
    # The other test files would count as parts of the script.
    monkeypatch.setattr(imports, "is_script_module", lambda name: name == __name__)
    call = FunctionType(_call.__code__, {"__name__": "resilient.api.train"})
    names = ["DURATIONS", "HOOKED", "PREDICTIONS", "RECENT", "SHOWN", "trainer.summed", "other"]
    assert call(epochs, names) == ["HOOKED", "trainer.summed"]
