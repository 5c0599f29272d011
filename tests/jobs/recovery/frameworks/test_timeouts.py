"""The job knows the timeout with which a framework would have created the process group."""

from __future__ import annotations

import pytest

from tests.jobs.recovery.frameworks.runs import NEEDS_FRAMEWORKS

pytestmark = [*NEEDS_FRAMEWORKS, pytest.mark.cpu_only]

SCRIPT = """
from datetime import timedelta
import lightning, resilient
from accelerate import Accelerator, InitProcessGroupKwargs, PartialState
from lightning.pytorch.strategies import DDPStrategy
from resilient.devices.timeouts import longest_s

@resilient.train
def main(job):
    found = [longest_s()]
    Accelerator(kwargs_handlers=[InitProcessGroupKwargs(timeout=timedelta(seconds=100))])
    found.append(longest_s())
    PartialState(timeout=timedelta(seconds=5000))  # the Trainer passes it so, but only on GPUs
    found.append(longest_s())
    strategy = DDPStrategy(timeout=timedelta(seconds=6000))
    job.adapt(lightning.Trainer(strategy=strategy, devices=job.world_size, logger=False))
    print([*found, longest_s()])

main()
"""


def test_each_framework_passes_its_timeout_on(launch, shared_script):
    run = launch(script=shared_script(SCRIPT), num_ranks=2).wait()
    assert run.stdout.count("[1800.0, 100.0, 5000.0, 6000.0]") == 2, run.text()
