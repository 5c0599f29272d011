"""Runs `-m resilient.torchtitan`, or `-m torchtitan.train` with --plain, and notes the results.

All further arguments go to torchtitan.
"""

import argparse
import os
import runpy
import signal
import sys
import threading
from pathlib import Path

import torch
from msgspec.structs import replace
from torchtitan.hf_datasets.text_datasets import DATASETS
from torchtitan.models.deepseek_v3.config_registry import deepseek_v3_debugmodel
from torchtitan.models.llama3.config_registry import llama3_debugmodel
from torchtitan.trainer import Trainer

from examples import titan_config
from resilient.protocol import startup
from tests.gpu import IS_EMULATED
from tests.jobs.recovery.large import probe
from tests.support.step_gate import wait_for_step

parser = argparse.ArgumentParser(allow_abbrev=False)
parser.add_argument("--out", type=Path)
parser.add_argument("--stop-after", type=int, help="rank 0 gets SIGTERM after this step")
for flag in "plain", "experts", "graphs", "recompute", "no-copies", "shuffle", "as-shipped":
    parser.add_argument(f"--{flag}", action="store_true")
args, further = parser.parse_known_args()


def tested():
    config = (
        titan_config.made_small(deepseek_v3_debugmodel())
        if args.experts
        else titan_config.small_llama()
    )
    config.dump_folder, config.training.steps, config.validator.steps = str(args.out), 9, 1
    config.training.disable_cuda_graphs = not args.graphs
    config.parallelism.pipeline_parallel_schedule = "1F1B"
    config.comm.train_timeout_seconds = config.comm.init_timeout_seconds
    config.metrics.enable_tensorboard = True
    if args.shuffle:
        data = DATASETS[config.dataloader.dataset]
        data.loader = lambda path: titan_config.paragraphs(path).shuffle(seed=1, buffer_size=50)
        data.sample_processor = lambda sample: sample["text"][:20]
    if not args.recompute:
        config.activation_checkpoint, config.loss = None, config.loss.loss_fn
    return config


def as_shipped():
    """Return the debug model of torchtitan. The emulator has no kernels for it, so it shrinks."""
    prepare = titan_config.made_small if IS_EMULATED else titan_config.with_help_texts
    config = prepare(llama3_debugmodel())
    config.dump_folder, config.training.steps = str(args.out), 9
    config.metrics.enable_tensorboard = True
    return config


def train_step(trainer, batches, below=Trainer.train_step) -> None:
    def end_step() -> None:  # the ranks have confirmed their collectives by now
        if not sum(losses).isnan():  # the job takes such a step back
            probe.note(args.out, step, f"{float(sum(losses)).hex()} {trainer.ntokens_seen}")
        step_schedulers()

    wait_for_step(args.out, step := trainer.step - 1)
    losses.clear()
    step_schedulers, trainer.lr_schedulers.step = trainer.lr_schedulers.step, end_step
    below(trainer, batches)
    trainer.lr_schedulers.step = step_schedulers
    if step == args.stop_after and torch.distributed.get_rank() == 0:
        os.kill(os.getpid(), signal.SIGTERM)


def forward_backward_step(trainer, below=Trainer.forward_backward_step, **inputs):
    losses.append((loss := below(trainer, **inputs)).detach().clone())
    return loss


def train(trainer, below=Trainer.train) -> None:
    below(trainer)
    parts = trainer.model_parts
    probe.note_tensors(args.out, (t for its in parts for t in (*its.parameters(), *its.buffers())))


def run_thread(thread, below=threading.Thread.run) -> None:
    """Keep torch's thread for checkpoints from opening GPU 0, which it also does under torchrun."""
    if thread.name.startswith("AsyncCheckpoint"):
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    below(thread)


threading.Thread.run = run_thread
losses: list[torch.Tensor] = []
Trainer.train_step, Trainer.forward_backward_step, Trainer.train = (
    train_step,
    forward_backward_step,
    train,
)
titan_config.tested = as_shipped if args.as_shipped else tested
if args.no_copies:  # as if the node with the copies had been lost, too
    os.environ.update(startup.as_variable(replace(startup.read_settings(), memory_path="")))
if not args.plain:
    from resilient.frameworks import torchtitan_data

    torchtitan_data.MARK_EVERY = 4
sys.argv[1:] = "--module=examples.titan_config", "--config=tested", *further
runpy.run_module("torchtitan.train" if args.plain else "resilient.torchtitan", run_name="__main__")
