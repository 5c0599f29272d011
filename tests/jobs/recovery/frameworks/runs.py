"""Runs the script of any framework, and compares it with the framework alone in one process."""

import importlib.util
import json
import signal
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
import torch

from tests.jobs.recovery.harness import Launch, Run, final_state
from tests.support.torchrun import torchrun

PACKAGES = {"trainer": "transformers", "accelerate": "accelerate", "lightning": "lightning"}
HAS_FRAMEWORKS = any(map(importlib.util.find_spec, PACKAGES.values()))
NEEDS_FRAMEWORKS = [
    pytest.mark.frameworks,
    pytest.mark.skipif(not HAS_FRAMEWORKS, reason="needs the packages of `make test-frameworks`"),
]
"""The markers of a test with a framework. Only an environment without any framework skips it. So
the test fails if the environment of the frameworks lacks one of its packages."""
PLACES = {
    "trainer": ("1@evaluation", "0@saving", "1@end", "0@finished"),
    "accelerate": ("1@1", "0@3"),
    "lightning": ("1@validation", "0@end", "0@finished"),
}
"""The places outside of the steps at which a rank of each script can die."""


def script_of(name: str) -> Path:
    return Path(__file__).parent / "scripts" / f"{name}_script.py"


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
    run = launch(*faults, script=script_of(name), arguments=arguments, num_ranks=num_ranks).wait()
    assert run.code == code, run.text()
    return run


def reference(unbroken: Callable[..., Run], name: str, *arguments: str, num_ranks: int = 2) -> Run:
    """Return the run of the script of a framework without a fault, which the tests share."""
    return unbroken(*arguments, script=script_of(name), num_ranks=num_ranks)


def plain_under_torchrun(name: str, out: Path, *arguments: str) -> None:
    """Run the script of a framework without resilient, on two ranks."""
    script = script_of(name)
    (out / "run.py").write_text(
        f"import runpy, sys; sys.path.append({str(script.parent)!r})\n"
        f"runpy.run_path({str(script)!r}, run_name='__main__')"
    )
    torchrun(out / "run.py", "--plain", f"--out={out}", *arguments)


def stopped_and_started_again(
    launch: Callable[..., Launch], name: str, *arguments: str, checkpoints: Path
) -> Run:
    """Stop a job of two ranks after ten steps, and return the run that continues on three."""
    option, gated = f"--checkpoint-dir={checkpoints}", (*arguments, "--gate-every=10")
    first = launch(option, script=script_of(name), arguments=gated, num_ranks=2)
    wait_all_reach(first, 10)
    first.signal(signal.SIGTERM)
    first.wait_until(lambda: first.process.events("DrainRequested"), "the agent is asked to stop")
    (first.out / "go").touch()
    assert first.wait().code == 75, first.output()
    run = finish(launch, name, *arguments, faults=[option], num_ranks=3)
    assert 10 <= run.plans()[0].resume_point.step < num_steps_of(run), run.text()
    return run


def wait_all_reach(job: Launch, step: int) -> None:
    """Wait until both ranks of a job train, and have made this number of steps."""

    def have_reached() -> bool:
        seen = job.process.ask_status()
        steps = seen["steps"].values()
        return seen["phase"] == "running" and len(steps) == 2 and min(steps) >= step

    job.wait_until(lambda: any(job.out.glob("logs/*/status.sock")) and job.journal(), "a journal")
    job.wait_until(have_reached, f"step {step} on both ranks")


def num_steps_of(run: Run) -> int:
    """Return the steps of the job, without those in a checkpoint of the framework."""
    return max(event["step"] for event in run.events("WorkerFinished"))


def assert_resumed(run: Run, step: int) -> None:
    """Check that the job began at this step. One that began at step 0 has the same final state."""
    assert num_steps_of(run) == final_state(run.out)["steps"] - step, run.text()


def assert_close(run: Run, other: Run) -> None:
    """Compare the parameters, and the moments of Adam, which show the scale of the gradients."""
    got, expected = (
        {"model": state["model"], "moments": state["optimizer"]["state"]}
        for state in (final_state(run.out), final_state(other.out))
    )
    assert expected["model"]
    torch.testing.assert_close(got, expected, rtol=1e-3, atol=2e-5)
