"""The recipes of docs/guide/script.md are taken from the page, and run in jobs with faults."""

import re
import struct
import textwrap
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.jobs.recovery.harness import Launch, Run
from tests.support.warm import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.frameworks]
NUM_STEPS = 30
WANDB = {
    "WANDB_MODE": "offline",
    "WANDB_ERROR_REPORTING": "false",
    # These limits are on the wall clock. The test has a limit of its own.
    "WANDB__SERVICE_WAIT": "86400",
    "WANDB_INIT_TIMEOUT": "86400",
}

PROGRAM = """
import types
import torch
from torch.nn import functional as F
from torch.nn.parallel import DistributedDataParallel as DDP
import resilient
{imports}

args, num_steps = types.SimpleNamespace(name="first"), {num_steps}

@resilient.train
def main(job):
    torch.manual_seed(0)
    model = {wrap}(torch.nn.Linear(4, 2))
    optimizer = torch.optim.AdamW(model.parameters())
{body}

main()
"""

LOGGING_LOOP = """
{rate}
loader = job.loader(torch.rand(2 * job.first_world_size * num_steps, 4), 2)
if job.rank == 0:
{before}
job.protect(model=model, optimizer=optimizer, loader=loader)
for _ in job.epochs(1):
    for x in {batches}:
        loss = model(x).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if job.rank == 0:
            print(f"{{job.world_size}} ranks, rate {{peak_lr:g}}", flush=True)
{each}
"""

PRINT_RESULT = """
print(f"rank {job.rank}: {model.module.weight.tolist()}\\n", end="", flush=True)
"""


def recipe(title: str) -> str:
    """Return the first block of Python after a heading or a bold phrase of the page."""
    page = (ROOT / "docs/guide/script.md").read_text()
    pattern = rf"^(?:### |\*\*){title}\b.*?^```python\n(.*?)^```$"
    (block,) = re.findall(pattern, page, re.M | re.S)
    return textwrap.dedent(block)


def write_program(directory: Path, imports: str, body: str, wrap: str = "DDP") -> Path:
    script = directory / "train.py"
    body = textwrap.indent(body, "    ")
    script.write_text(PROGRAM.format(imports=imports, num_steps=NUM_STEPS, wrap=wrap, body=body))
    return script


def run_loggers(
    launch: Callable[..., Launch], directory: Path, imports: str, *titles: str, batches: str
) -> Run:
    """Run these recipes in a job of three ranks that loses rank 0, and later another rank.

    The job uses FSDP2, so that each fault repeats steps.
    """
    lines = [line for title in titles for line in recipe(title).splitlines()]
    before = [" " * 4 + line for line in lines if line.endswith("# before the loop")]
    each = [" " * 12 + line for line in lines if line.endswith("# in each step")]
    assert before and each and len(before) + len(each) == len(lines)
    body = LOGGING_LOOP.format(
        rate=recipe("Rates"), before="\n".join(before), each="\n".join(each), batches=batches
    )
    imports += "\nfrom torch.distributed.fsdp import fully_shard"
    run = launch(
        "--replace=no",
        "--memory-checkpoint-every=10",
        "--inject=kill:rank=0,step=15,generation=0",
        "--inject=kill:rank=1,step=25",
        script=write_program(directory, imports, body, "fully_shard"),
        num_ranks=3,
        env={**WANDB, "HOME": str(directory)},
    ).wait()
    assert run.code == 0 and run.generations == 3, run.text()
    assert "without protection" not in run.stderr, run.text()
    return run


def test_rates_logs_and_progress_bars(launch: Callable[..., Launch], tmp_path: Path) -> None:
    pytest.importorskip("tqdm")
    events = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    imports = "from torch.utils.tensorboard import SummaryWriter\nfrom tqdm import tqdm"
    (tmp_path / "log.txt").write_text("999 from an earlier training\n")
    bar = recipe("tqdm").strip()
    run = run_loggers(launch, tmp_path, imports, "Log files", "TensorBoard", batches=bar)

    assert set(run.stdout.splitlines()) == {f"{num} ranks, rate 0.0003" for num in (3, 2, 1)}
    lines = [line.split() for line in (tmp_path / "log.txt").read_text().splitlines()]
    newest = {int(step): float(loss) for step, loss in lines}
    assert list(newest) == list(range(NUM_STEPS)) and len(lines) > NUM_STEPS
    (directory,) = (tmp_path / "runs").iterdir()
    shown = events.EventAccumulator(str(directory)).Reload().Scalars("loss")
    assert [(event.step, event.value) for event in shown] == list(newest.items())
    assert re.findall(rf"(\d+)/{NUM_STEPS} \[", run.stderr)[-1] == str(NUM_STEPS), run.text()


def test_wandb(launch: Callable[..., Launch], tmp_path: Path) -> None:
    """A new rank 0 continues under the same id, and a surviving one logs each step once."""
    pytest.importorskip("wandb")
    imports = "import wandb"
    run = run_loggers(launch, tmp_path, imports, "wandb", batches="loader")
    of_killed, of_survivor = sorted(tmp_path.glob("wandb/offline-run-*/*.wandb"))
    assert of_killed.name == of_survivor.name == "run-first.wandb"
    first_step = run.plans()[1].resume_point.step
    assert steps_in(of_survivor) == list(range(first_step, NUM_STEPS))


def steps_in(path: Path) -> list[int]:
    """Return the logged steps of an offline run, whose file has the log format of LevelDB."""
    from wandb.proto.wandb_internal_pb2 import Record

    data, position, content, steps = path.read_bytes(), 7, b"", []
    while position < len(data):
        if (left_in_block := -position % 32768) < 7:
            position += left_in_block
        _, length, kind = struct.unpack_from("<IHB", data, position)
        content += data[position + 7 : position + 7 + length]
        position += 7 + length
        if kind in (1, 4):  # a whole record, or its last part
            record, content = Record.FromString(content), b""
            if record.HasField("history"):
                steps.append(record.history.step.num)
    return steps


def assert_fault_changes_nothing(launch: Callable[..., Launch], script: Path, fault: str) -> None:
    unbroken = launch(script=script, num_ranks=2).wait()
    run = launch(f"--inject={fault}", script=script, num_ranks=2).wait()
    assert run.code == 0 and run.generations == 2, run.text()
    assert "without protection" not in run.stderr, run.text()
    results = sorted(run.stdout.splitlines())
    assert len(results) == 2 and results == sorted(unbroken.stdout.splitlines()), run.text()


BATCHES = """
class Batches:
    def __init__(self, rank):
        self.data, self.position = torch.rand(500, 4), 250 * rank

    def next_batch(self):
        self.position += 8
        x = self.data[self.position - 8 : self.position]
        return x, x[:, :2].argmax(1)

batches = Batches(job.rank)
"""


def test_own_loader(launch: Callable[..., Launch], tmp_path: Path) -> None:
    script = write_program(tmp_path, "", BATCHES + recipe("No loader") + PRINT_RESULT)
    assert_fault_changes_nothing(launch, script, "kill:rank=1,step=15")


ROLLOUTS = """
for step in range(job.step, num_steps):
    seen = []
    for _ in range(4):
        seen.append(torch.tensor(stats.observation))
        actions = torch.distributions.Categorical(logits=model.module(seen[-1])).sample()
        stats.observation, *_ = envs.step(actions.numpy())
    for minibatch in torch.cat(seen).chunk(2):
        model(minibatch).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    job.commit()
"""


def test_simulator(launch: Callable[..., Launch], tmp_path: Path) -> None:
    """The fault comes between the two optimizer steps of a rollout."""
    pytest.importorskip("gymnasium")
    body = recipe("Simulators") + ROLLOUTS + PRINT_RESULT
    script = write_program(tmp_path, "import gymnasium", body)
    assert_fault_changes_nothing(launch, script, "kill:rank=1,step=15,at=after-step")
