"""The job knows the timeout with which a framework would have created the process group."""

import pytest

from tests.jobs.recovery.frameworks.runs import NEEDS_FRAMEWORKS

pytestmark = NEEDS_FRAMEWORKS

SCRIPT = """
from datetime import timedelta
import lightning, resilient
from accelerate import Accelerator, InitProcessGroupKwargs, PartialState
from lightning.pytorch.strategies import DDPStrategy
from resilient.core.devices.timeouts import longest_s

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


@pytest.mark.cpu_only
def test_each_framework_passes_its_timeout_on(launch, shared_script):
    run = launch(script=shared_script(SCRIPT), num_ranks=2).wait()
    assert run.stdout.count("[1800.0, 100.0, 5000.0, 6000.0]") == 2, run.text()


TRAINER = """
import resilient, torch, transformers
from resilient.core.devices.timeouts import longest_s

@resilient.train
def main(job):
    use_cpu = job.device.type == "cpu"
    args = transformers.TrainingArguments("{out}", ddp_timeout=5000, use_cpu=use_cpu)
    job.adapt(transformers.Trainer(torch.nn.Linear(1, 1), args))
    print(f"timeout {{longest_s()}}\\n", end="")

main()
"""


@pytest.mark.any_device
def test_the_trainer_passes_its_timeout_on_where_torch_would_get_it(launch, tmp_path, request):
    """On CPUs, the Trainer itself drops `ddp_timeout`, so torch's default applies."""
    (script := tmp_path / "train.py").write_text(TRAINER.format(out=tmp_path))
    run = launch(script=script, num_ranks=2).wait()
    timeout_s = 1800.0 if request.config.getoption("--device") == "cpu" else 5000.0
    assert run.stdout.count(f"timeout {timeout_s}") == 2, run.text()
