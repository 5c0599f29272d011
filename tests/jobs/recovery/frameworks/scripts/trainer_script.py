"""A script with Hugging Face's Trainer, which writes its final state.

With `--die RANK@PLACE`, that rank is killed once at this place: `evaluation`, `saving`, `end` (of
the first epoch) or `finished` (an evaluation after the training). `--options` are further arguments
of `TrainingArguments`, as JSON.
"""

import argparse
import json
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import numpy
import script_parts
import torch
from transformers import (
    EarlyStoppingCallback,
    GPT2Config,
    GPT2LMHeadModel,
    Trainer,
    TrainerCallback,
    TrainingArguments,
)

import resilient

parser = argparse.ArgumentParser()
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--options", type=json.loads, default={})
parser.add_argument("--resume", type=Path)
parser.add_argument("--files", type=int, help="train on a stream of `datasets` with these files")
parser.add_argument("--no-stop", action="store_true", help="train all epochs")
parser.add_argument("--no-dropout", action="store_true")
parser.add_argument("--no-flos", action="store_true", help="a killed rank may lose those of a step")
parser.add_argument("--clip", action="store_true", help="a callback changes the arguments")
parser.add_argument("--die", action="append", default=[])
script_parts.add_arguments(parser)
ARGS = parser.parse_args()


class Numbers(torch.utils.data.Dataset):
    """Sequences of different lengths, in which every second number is a repetition."""

    def __init__(self, num_samples: int, seed: int) -> None:
        draw = torch.Generator().manual_seed(seed)
        lengths = torch.randint(4, 17, (num_samples,), generator=draw)
        self.samples = [
            torch.randint(2, 64, (length,), generator=draw).repeat_interleave(2)
            for length in lengths
        ]

    def __len__(self) -> int:
        return len(self.samples)

    def __getitem__(self, index: int) -> dict[str, torch.Tensor]:
        assert index != ARGS.damaged
        return {"input_ids": self.samples[index]}


def training_data() -> object:
    is_even = ARGS.in_order and not ARGS.stream and not ARGS.files  # 192 samples need no padding
    num_samples = 192 if is_even else 203
    if not ARGS.files:
        numbers = Numbers(num_samples, 0)
        return script_parts.Stream(numbers) if ARGS.stream else numbers
    import datasets

    torch.multiprocessing.set_start_method("fork", force=True)  # `read` cannot be pickled

    def read(files: list[int]) -> Iterator[dict[str, torch.Tensor]]:
        """The files take turns in having a batch of four samples."""
        numbers = Numbers(num_samples, 0)  # outside, `datasets` would slowly hash each tensor
        for file in files:
            yield from (numbers[i] for i in range(len(numbers)) if i // 4 % ARGS.files == file)

    files = {"files": list(range(ARGS.files))}
    return datasets.IterableDataset.from_generator(read, gen_kwargs=files).with_format("torch")


def pad(samples: list[dict[str, torch.Tensor]]) -> dict[str, torch.Tensor]:
    sequences = [sample["input_ids"] for sample in samples]
    ids = torch.nn.utils.rnn.pad_sequence(sequences, batch_first=True)
    return {"input_ids": ids, "labels": ids.masked_fill(ids == 0, -100), "attention_mask": ids > 0}


class Dies(TrainerCallback):
    def _die(self, place: str) -> None:
        mark = f"{os.environ['RANK']}@{place}"
        marker = ARGS.out / f"died-{mark}"
        if mark in ARGS.die and not marker.exists():
            marker.open("a").close()  # a recovery hides other new files
            os.kill(os.getpid(), signal.SIGKILL)

    def on_prediction_step(self, args, state, control, **_):
        self._die("finished" if control.should_training_stop else "evaluation")

    def on_save(self, args, state, control, **_):
        self._die("saving")

    def on_epoch_end(self, args, state, control, **_):
        self._die("end")

    def on_epoch_begin(self, args, state, control, **_):
        with open(ARGS.out / f"epochs-{os.environ['RANK']}.txt", "a") as file:
            print(state.epoch, file=file)

    def on_step_begin(self, args, state, control, **_):
        if state.epoch == 1:
            self._die("begin")


class LeavesOut(TrainerCallback):
    def on_pre_optimizer_step(self, args, state, control, model, **_):
        if state.global_step == ARGS.leave_out:
            model.zero_grad()


def with_substitute(trainer, *arguments, read=Trainer.get_batch_samples):
    """Repeat the last batches in the step of --leave-out. Dropout depends on their lengths."""
    batches = read(trainer, *arguments)
    if trainer.state.global_step != ARGS.leave_out:
        trainer.last_batches = batches
    return trainer.last_batches


if ARGS.leave_out:
    Trainer.get_batch_samples = with_substitute


class Clips(TrainerCallback):
    def on_epoch_begin(self, args, state, control, **_):
        if ARGS.clip:
            args.max_grad_norm *= 2
            torch.rand(())

    def on_step_begin(self, args, state, control, **_):
        if ARGS.clip and state.global_step % 4 == 3:
            args.max_grad_norm *= 0.5


class Counts(Trainer):
    """Adds a counter of its own to the log."""

    _num_batches = numpy.int64(0)

    def compute_loss(self, model, inputs, *args, **options):
        if model.training:
            script_parts.pass_gate(ARGS, self.state.global_step)
            self._num_batches += 1
        return super().compute_loss(model, inputs, *args, **options)

    def log(self, logs, *args):
        if "loss" in logs:
            logs["batches"] = int(self._num_batches)
        super().log(logs, *args)


def main(job: resilient.Job) -> None:
    torch.manual_seed(0)
    rate = 0.0 if ARGS.no_dropout else 0.1
    config = GPT2Config(
        vocab_size=64, n_positions=32, n_embd=16, n_layer=1, n_head=2, bos_token_id=0,
        eos_token_id=0, resid_pdrop=rate, embd_pdrop=rate, attn_pdrop=rate,
        loss_type="ForCausalLMLoss",
    )  # fmt: skip
    options = {
        "per_device_train_batch_size": 4,
        "num_train_epochs": 2,
        "learning_rate": 3e-3,
        "logging_steps": 5,
        "eval_strategy": "steps",
        "eval_steps": 10,
        "save_steps": 10,
        "save_total_limit": 3,
        "load_best_model_at_end": True,
        "metric_for_best_model": "eval_loss",
        "report_to": [],
        "disable_tqdm": True,
        "use_cpu": job.device.type == "cpu",
    }
    if ARGS.fsdp:
        options["fsdp"] = True
    if ARGS.in_order:
        options["train_sampling_strategy"] = "sequential"
    trainer = Counts(
        model=GPT2LMHeadModel(config),
        args=TrainingArguments(str(ARGS.out / "checkpoints"), **{**options, **ARGS.options}),
        train_dataset=training_data(),
        eval_dataset=Numbers(50, 1),
        data_collator=pad,
        callbacks=[Dies(), Clips(), LeavesOut(), EarlyStoppingCallback(99 if ARGS.no_stop else 10)],
    )
    job.adapt(trainer, rebuild=script_parts.rebuild(ARGS, ARGS.stream or bool(ARGS.files)))
    trainer.train(resume_from_checkpoint=ARGS.resume)
    metrics = trainer.evaluate()
    log = [
        {
            name: value
            for name, value in entry.items()
            if "runtime" not in name and "per" not in name
        }
        for entry in trainer.state.log_history
    ]
    if ARGS.no_flos:
        log[-2].pop("total_flos", None)
    state = {
        "model": dict(trainer.model.state_dict()),
        "optimizer": trainer.optimizer.state_dict(),
        "scheduler": trainer.lr_scheduler.state_dict(),
        "log": log,
        "best": trainer.state.best_metric,
        "steps": trainer.state.global_step,
        "loss": metrics["eval_loss"],
    }
    torch.save(script_parts.whole(state), ARGS.out / f"final-{job.rank}.pt")


if __name__ == "__main__":
    script_parts.run(main, is_plain=ARGS.plain)
