"""Runs examples/megatron/pretrain.py with `-m resilient.megatron`, and notes the results.

--plain leaves the module out. All further arguments go to Megatron-LM.
"""

import argparse
import copy
import os
import runpy
import signal
import sys
from pathlib import Path

import torch
from megatron.core import parallel_state
from megatron.training import checkpointing, get_train_state, losses, training
from msgspec.structs import replace

from resilient.core.protocol import startup
from tests.jobs.recovery.large import probe
from tests.jobs.recovery.large.megatron_whole import save_whole_model
from tests.support.step_gate import wait_for_step

parser = argparse.ArgumentParser(allow_abbrev=False)
parser.add_argument("--out", type=Path)
parser.add_argument("--stop-after", type=int, help="rank 0 gets SIGINT in this iteration")
for fault in "die", "raise":
    parser.add_argument(f"--{fault}-in", nargs="*", default=[], help="such as save-3 or test-10")
for flag in "plain", "no-copies", "copying-adam", "whole":
    parser.add_argument(f"--{flag}", action="store_true")
args, further = parser.parse_known_args()
of_microbatches: list[float] = []
trained: list[torch.nn.Module] = []


class CopyingAdam(torch.optim.AdamW):
    """Stands in for the Adam of Transformer Engine, whose `state_dict` returns copies."""

    def state_dict(self):
        return copy.deepcopy(super().state_dict())


def fail_once(place: str) -> None:
    is_due = place in args.die_in + args.raise_in and torch.distributed.get_rank() == 0
    if is_due and not (args.out / place).exists():
        (args.out / place).open("a").close()  # a recovery hides other new files
        if place in args.raise_in:
            raise RuntimeError(f"a fault in {place}")
        os.kill(os.getpid(), signal.SIGKILL)


def language_model_loss(*inputs, below=losses.language_model_loss, **options):
    with training.stimer(bdata=True):
        result = below(*inputs, **options)
    of_microbatches.append(result[0].item())
    return result


def train_step(*inputs, below=training.train_step, **options):
    """Note only what was computed before the vote. A later collective may have been aborted."""
    state, optimizer = get_train_state(), inputs[3]
    wait_for_step(args.out, state.iteration)
    of_microbatches.clear()
    before = state.state_dict() | {"rate": optimizer.param_groups[0]["lr"]}
    before["scale"] = optimizer.get_loss_scale()
    before = {name: float(value) for name, value in before.items()}
    result = below(*inputs, **options)
    probe.note(args.out, state.iteration, f"{of_microbatches} {before}")
    if state.iteration + 1 == args.stop_after and torch.distributed.get_rank() == 0:
        os.kill(os.getpid(), signal.SIGINT)
    return result


def evaluate(*inputs, below=training.evaluate, **options):
    name = "test" if options["is_test"] else "evaluation"
    samples = get_train_state().consumed_valid_samples
    fail_once(place := f"{name}-{get_train_state().iteration}")
    of_microbatches.clear()
    result = below(*inputs, **options)
    probe.note(args.out, f"{place} after {samples} samples", str(of_microbatches))
    return result


def save_loader(batches, step, *inputs, below=checkpointing.maybe_save_dataloader_state, **options):
    """Run between the tensors of a checkpoint and the file that declares it complete."""
    fail_once(f"save-{step}")
    below(batches, step, *inputs, **options)
    with (args.out / f"saves-{torch.distributed.get_rank()}").open("a") as file:
        file.write(f"{step}\n")


def is_of_nccl(name: str) -> bool:
    return name in ("NCCL_NVLS_ENABLE", "NCCL_RUNTIME_CONNECT", "NCCL_LOCAL_REGISTER")


def set_up(*inputs, below=training.setup_model_and_optimizer, **options):
    """Give global names to objects of Megatron, as pretrain_gpt.py does."""
    (args.out / "nccl").write_text(" ".join(sorted(filter(is_of_nccl, os.environ))))
    globals().update(mpu=parallel_state, stimer=training.stimer)
    globals().update(of_megatron=training.get_args(), config=training.get_run_config())
    return below(*inputs, **options)


def train(forward, chunks, *inputs, below=training.train, **options):
    def note_tensors(_) -> None:
        tensors = [t for chunk in chunks for t in (*chunk.parameters(), *chunk.module.buffers())]
        probe.note_tensors(args.out, tensors)
        if args.plain and args.whole:
            trained.extend(chunks)

    options["callback_manager"].register("on_train_end", note_tensors)
    return below(forward, chunks, *inputs, **options)


train.__wrapped__, training.train = training.train, train
losses.language_model_loss, checkpointing.maybe_save_dataloader_state = (
    language_model_loss,
    save_loader,
)
training.setup_model_and_optimizer = set_up
training.train_step, training.evaluate = train_step, evaluate
if args.copying_adam:
    torch.optim.AdamW = CopyingAdam
if args.no_copies:  # as if the node with the copies had been lost, too
    os.environ.update(startup.as_variable(replace(startup.read_settings(), memory_path="")))
example = str(Path(__file__).parents[4] / "examples/megatron/pretrain.py")
further = [word.replace("OUT", str(args.out)) for word in further]
sys.argv[1:] = "--train-iters=10", "--eval-interval=4", *further
if args.plain:
    runpy.run_path(example, run_name="__main__")
    if args.whole:
        save_whole_model(trained, args.out)
else:
    sys.argv.insert(1, example)
    runpy.run_module("resilient.megatron", run_name="__main__")
