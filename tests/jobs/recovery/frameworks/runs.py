"""Runs the script of any framework, and compares it with the framework alone in one process."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
import torch

from tests.jobs.recovery.harness import Launch, Run, final_state

PACKAGES = {"trainer": "transformers", "accelerate": "accelerate", "lightning": "lightning"}
PLACES = {
    "trainer": ("1@evaluation", "0@saving", "1@end", "0@finished"),
    "accelerate": ("1@1", "0@3"),
    "lightning": ("1@validation", "0@end", "0@finished"),
}
"""The places outside of the steps at which a rank of each script can die."""


def options(**values: object) -> str:
    return f"--options={json.dumps(values)}"


def dies(*places: str) -> list[str]:
    return [f"--die={place}" for place in places]


def arguments_for(name: str, batch_size: int, accumulate: int, **values: Any) -> list[str]:
    """Return arguments with which the result does not depend on the number of ranks."""
    if name == "accelerate":
        return ["--no-dropout", f"--batch-size={batch_size}", f"--accumulate={accumulate}"]
    if name == "lightning":
        values = {"accumulate_grad_batches": accumulate, **values}
        more = ["--no-stop", f"--batch-size={batch_size}"]
    else:
        values = {
            "per_device_train_batch_size": batch_size,
            "gradient_accumulation_steps": accumulate,
            "load_best_model_at_end": False,
            "optim": "sgd",
            "learning_rate": 0.5,
            **values,
        }
        more = []
    return ["--no-dropout", options(**values), *more]


def finish(
    launch: Callable[..., Launch],
    name: str,
    *arguments: str,
    faults: Sequence[str] = (),
    num_ranks: int = 2,
    code: int = 0,
) -> Run:
    """Run the script of a framework, and check the exit code."""
    pytest.importorskip(PACKAGES[name])
    script = Path(__file__).with_name(f"{name}_script.py")
    run = launch(*faults, script=script, arguments=arguments, num_ranks=num_ranks).wait()
    assert run.code == code, run.text()
    return run


def assert_close(run: Run, other: Run) -> None:
    """Compare the parameters, and the moments of Adam, which show the scale of the gradients."""
    got, expected = (
        {"model": state["model"], "moments": state["optimizer"]["state"]}
        for state in (final_state(run.out), final_state(other.out))
    )
    torch.testing.assert_close(got, expected, rtol=1e-3, atol=2e-5)
