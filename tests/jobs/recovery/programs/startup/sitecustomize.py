"""Lets a test hold a program before a step, and avoids what the emulator lacks.

The plain runs get this file, too.
"""

import multiprocessing
import os
from pathlib import Path

from resilient.core.imports import when_imported


def add_gate(module):
    from tests.support.step_gate import wait_for_step

    def training_step(trainer, *args, **kwargs):
        gate, step = Path(os.environ["GATE"]), trainer.state.global_step
        (gate / f"{os.environ['RANK']}-at-{step}").touch()
        wait_for_step(gate, step)
        return original(trainer, *args, **kwargs)

    original, module.Trainer.training_step = module.Trainer.training_step, training_step


def drop_device_id(module):
    def init_process_group(*args, device_id=None, **kwargs):
        original(*args, **kwargs)

    if "EMULATOR_DIR" in os.environ:
        original, module.init_process_group = module.init_process_group, init_process_group


def skip_extension(module):
    module.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # it would be compiled first


def multiply_in_fp32(module):
    if "EMULATOR_DIR" in os.environ:  # it has no `addmm` with `out_dtype`
        module._MM_OUT_DTYPE = False


if "EMULATOR_DIR" in os.environ:  # it cannot send the model in a collator to a data worker
    multiprocessing.set_start_method("fork")
when_imported("trl.kernels.chunked_logprob", multiply_in_fp32)
when_imported("transformers.trainer", add_gate)
when_imported("torch.distributed", drop_device_id)
when_imported("deepspeed", skip_extension)
