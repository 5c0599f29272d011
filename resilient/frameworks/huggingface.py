"""Hugging Face's `Trainer` in a train function.

The trainer keeps its loop. The job keeps or rebuilds its loader, and its state is
protected together with the model. When the train function is called again, the new trainer gets
this state and continues with the next step.

A step is committed after `on_step_end`, because the callbacks decide there whether the trainer
logs, evaluates or saves. This work is a section of the step. If a fault interrupts it, the new
trainer finds the same decisions in its state, and does the work again.
"""

import dataclasses
import functools
import inspect
import json
import math
import os
from contextlib import ExitStack
from typing import Any

import torch
import transformers.trainer
from accelerate.utils import send_to_device
from torch.utils.data import RandomSampler, SequentialSampler
from transformers import Trainer, TrainerCallback, TrainerState
from transformers.integrations.integration_utils import TensorBoardCallback, default_logdir
from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_callback import ExportableState
from transformers.trainer_utils import get_last_checkpoint, has_length

from resilient.adapter import ConfigError, Fields, Internals, Loop, Replicated, around, patch
from resilient.adapter.data import (
    FrameworkLoader,
    KeptFrameworkLoader,
    Normalization,
    StandIn,
    plain_sampler_of,
    skip_first_draw,
)
from resilient.frameworks.accelerate import is_early, prepare
from resilient.frameworks.attributes import NAME, OF_PROGRAM, by_class, script_attributes
from resilient.frameworks.directories import absolute, follow, refusal_of_lost_best
from resilient.frameworks.names import packages_of
from resilient.frameworks.rollouts import Rollouts, has_rollouts

_PACKAGES = ("transformers", "trl", "tokenizers", "datasets")
"""This adapter restores the state of these packages. All other classes belong to the script."""

_SUMS = (
    "_total_loss_scalar",
    "_globalstep_last_logged",
    "_initial_global_step",
    "_initial_num_input_tokens_seen",
    "_metrics",
    "_total_train_tokens",
)
"""Sums that a trainer keeps until the next log. Some releases have only some of these attributes,
and the last two belong to the trainers of the library TRL."""

_OF_RANK = ("is_local_process_zero", "is_world_process_zero", "stateful_callbacks", "log_history")

_SETTINGS = ("max_steps", "num_train_epochs", "logging_steps", "eval_steps", "save_steps")
"""The fields of the trainer's state that follow from its arguments. A new start may change them."""


class _HuggingFaceState(Replicated):
    """The state of a trainer, without the model, the optimizer and the scheduler.

    Attributes:
        last: the norm of the gradients and the learning rate of the newest step.
        is_over: the training has ended, maybe before the last epoch.
        steps_per_epoch: with which the position in the data was counted. 0: the data has no length.
    """

    def __init__(self, job: Loop, trainer: Trainer) -> None:
        self._job, self._trainer = job, trainer
        self.steps_per_epoch = 0
        self._history: list[str] = []  # the log, as JSON, because each step copies this state
        self._log = ""
        self.last: tuple[Any, float | None] = (None, None)
        self.is_over = False

    def state_dict(self) -> dict[str, Any]:
        trainer, state = self._trainer, self._trainer.state
        new = state.log_history[len(self._history) :]
        if new:
            self._history += [json.dumps(entry, default=float) for entry in new]
            self._log = "\n".join(self._history)
        fields = [field.name for field in dataclasses.fields(state)]
        fields += sorted(OF_PROGRAM.restored & vars(state).keys())
        return {
            "state": {name: getattr(state, name) for name in fields if name not in _OF_RANK},
            "log": self._log,
            "callbacks": {name: callback.state() for name, callback in self._callbacks().items()},
            "sums": {name: vars(trainer)[name] for name in _SUMS if name in vars(trainer)},
            "last": self.last,
            "is_over": self.is_over,
            "steps_per_epoch": self.steps_per_epoch,
        }

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        trainer, state = self._trainer, self._trainer.state
        settings = {name: getattr(state, name) for name in _SETTINGS if self._job.is_start}
        for name, value in (saved["state"] | settings).items():
            setattr(state, name, value)
        self._log = saved["log"]
        self._history = self._log.splitlines()
        state.log_history = [json.loads(line) for line in self._history]
        for key, callback in self._callbacks().items():
            entry = saved["callbacks"].get(key, {"args": {}, "attributes": {}})
            is_setting = self._job.is_start and callback is not trainer.control
            values = ({} if is_setting else entry["args"]) | entry["attributes"]
            for name, value in values.items():
                setattr(callback, name, value)
        vars(trainer).update(saved["sums"])
        self.last = tuple(saved["last"])
        self.is_over, self.steps_per_epoch = saved["is_over"], saved["steps_per_epoch"]
        self._job.note_changes(saved["state"], settings)
        if state.max_steps != saved["state"]["max_steps"]:
            trainer.control.should_training_stop = state.global_step >= state.max_steps
            self.is_over = trainer.control.should_training_stop

    def _callbacks(self) -> dict[str, Any]:
        """Return the callbacks that can save their state. The trainer's decisions are one."""
        callbacks = [*self._trainer.callback_handler.callbacks, self._trainer.control]
        return by_class(callback for callback in callbacks if isinstance(callback, ExportableState))


class _SumsOfRank(Fields):
    """The loss and the floating-point operations of this rank since the last log."""

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer
        self._values: dict[str, Any] = {"loss": 0.0, "operations": 0.0}
        # The next log gathers this number as a tensor, which must have the same type on all ranks.
        # A restore writes it only to some of them.
        self._trainer.current_flos = float(trainer.current_flos)

    def update(self, new_loss: torch.Tensor | float = 0.0) -> None:
        """Take the sums from the trainer. The loss stays on its device.

        Args:
            new_loss: the trainer will add this loss after the backward.
        """
        trainer = self._trainer
        loss = trainer._tr_loss + new_loss
        self._values = {"loss": loss, "operations": float(trainer.current_flos)}

    def read(self) -> dict[str, Any]:
        return self._values

    def write(self, values: dict[str, Any]) -> None:
        self._values = {name: values[name] for name in self._values}
        self._trainer._tr_loss.fill_(float(values["loss"]))
        self._trainer.current_flos = values["operations"]


class HuggingFaceAdapter(TrainerCallback):
    """Connects one trainer with one job."""

    def __init__(self, job: Loop, trainer: Trainer) -> None:
        _check(job, trainer)
        self._job, self._trainer = job, trainer
        self._keep_output_directory()
        self._state, self._sums = _HuggingFaceState(job, trainer), _SumsOfRank(trainer)
        self._rollouts = Rollouts(job, trainer) if has_rollouts(trainer) else None
        self._loader: Any = None
        self._kept: KeptFrameworkLoader | None = None  # the same object, unless it is rebuilt
        self._kept_length = 0  # as the trainer has planned with it
        self._resume: Any = None  # the argument `resume_from_checkpoint`
        self._first_epoch = self._num_epochs_begun = 0
        self._continues = job.step > 0  # until the trainer has come to the step
        self._skips_data = True  # as the script has asked; `run_epoch` overwrites the argument
        self._wants_loader = False  # from the call of `train` until everything is protected
        self._has_evaluated = False  # before the restored step
        self._restored_best: str | None = None  # the best checkpoint of a recovery
        # The original methods. Those of the trainer are replaced, and not those of its class.
        self._train = patch(trainer, "train", lambda _: self.train)
        self._make_loader = patch(
            trainer, "get_train_dataloader", lambda _: self.get_train_dataloader
        )
        self._make_eval_loader = patch(
            trainer, "get_eval_dataloader", lambda _: self.get_eval_dataloader
        )
        self._training_step = patch(trainer, "training_step", lambda _: self.training_step)
        self._backward = patch(trainer.accelerator, "backward", lambda _: self.backward)
        self._run_epoch = patch(trainer, "_run_epoch", lambda _: self.run_epoch)
        self._log_save_evaluate = patch(
            trainer, "_maybe_log_save_evaluate", lambda _: self.log_save_evaluate
        )
        self._begin_epoch = patch(
            trainer.callback_handler, "on_epoch_begin", lambda _: self.begin_epoch
        )
        patch(trainer, "_load_rng_state", around(_load_rng_state))
        if hasattr(trainer, "get_resumed_dataloader"):  # since transformers 5.25
            patch(trainer, "get_resumed_dataloader", around(_skip_first_batches))
        # The first callback, so that the others find the restored state.
        trainer.callback_handler.callbacks.insert(0, self)

    # ------------------------------------------------------------ before the first step

    def _keep_output_directory(self) -> None:
        """See directories.py. The script may have put the time into the name."""
        args = self._trainer.args
        if chosen := self._job.choose_once("output_dir", lambda _: absolute(args.output_dir)):
            args.output_dir = follow(args.output_dir, chosen)

    def _keep_run_directory(self) -> None:
        """Give TensorBoard the run of this training. Its name has the time and the host."""
        chosen = self._job.choose_once("run", lambda earlier: earlier or default_logdir())
        if chosen:
            for callback in self._trainer.callback_handler.callbacks:
                if isinstance(callback, TensorBoardCallback) and callback.logging_dir is None:
                    callback.logging_dir = os.path.join(self._trainer.args.output_dir, chosen)

    def train(self, *args: Any, **kwargs: Any) -> Any:
        """Replaces `Trainer.train`. The state in memory is newer than any checkpoint on disk."""
        if self._loader is not None:
            raise ConfigError(
                "trainer.train() was called a second time: give each training a new Trainer, and "
                "without --adapt also its own call of a train function"
            )
        if self._continues:
            args = (None, *args[1:]) if args else ()
            kwargs.pop("resume_from_checkpoint", None)
            self._trainer.args.eval_on_start = False
        self._resume = args[0] if args else kwargs.get("resume_from_checkpoint")
        self._wants_loader = True
        self._keep_run_directory()
        return self._train(*args, **kwargs)

    def get_train_dataloader(self, *args: Any, **kwargs: Any) -> Any:
        """Replaces `Trainer.get_train_dataloader`. That of a subclass may take arguments."""
        if not self._wants_loader:  # the script reads it by itself, as for an evaluation
            return self._make_loader(*args, **kwargs)
        notes: list[tuple[Any, Any, list[int]]] = []

        def note(prepare: Any, plain: Any, *args: Any, **kwargs: Any) -> Any:
            prepared = prepare(plain, *args, **kwargs)
            notes.append((plain, prepared, _settings_of(prepared)))
            return prepared

        trainer = self._trainer
        with ExitStack() as block:
            patch(trainer.accelerator, "prepare_data_loader", around(note), until=block)
            loader: Any = self._make_loader(*args, **kwargs)
        plain, is_same = loader, False
        for given, prepared, settings in notes:
            if prepared is loader:
                is_unchanged = settings == _settings_of(loader)
                plain, is_same = given, is_unchanged and _is_usual(given, trainer.accelerator)
        if self._job.rebuilds(loader, is_same=is_same):
            return self._rebuild(plain, is_prepared=plain is not loader)
        self._loader = self._kept = self._job.keep_loader(
            loader, accumulate=trainer.args.gradient_accumulation_steps, is_divided=bool(notes)
        )
        self._kept_length = _length_of(loader)
        return self._kept.for_framework()

    def _rebuild(self, plain: Any, *, is_prepared: bool) -> FrameworkLoader:
        trainer, args = self._trainer, self._trainer.args
        is_rebalanced = getattr(args, "train_sampling_strategy", "") == "batch_rebalance"
        if is_prepared and (is_rebalanced or args.accelerator_config.split_batches):
            option = "batch_rebalance" if is_rebalanced else "split_batches"
            raise ConfigError(f"a loader with {option} cannot be rebuilt: remove rebuild=True")
        if is_prepared and getattr(plain, "batch_size", None):
            plain.batch_sampler.sampler = plain.sampler  # Accelerate has put its own sampler there
        self._loader = self._job.make_loader(
            plain,
            accumulate=args.gradient_accumulation_steps,
            seed=args.seed if args.data_seed is None else args.data_seed,
        )
        if is_prepared:
            prepare(self._loader, accelerator := trainer.accelerator)
            if accelerator.device_placement:  # the trainer's own copies would wait for the device
                options = {"device": accelerator.device, "non_blocking": accelerator.non_blocking}
                self._loader.to_device = functools.partial(send_to_device, **options)
        else:
            self._loader.wrapper = None
        if self._rollouts is not None:
            self._rollouts.divide(self._loader)
        self._loader.is_read_ahead = True
        if trainer.model_accepts_loss_kwargs or trainer.compute_loss_func is not None:
            self._loader.mask = _without_labels
        return self._loader

    def get_eval_dataloader(self, *args: Any, **kwargs: Any) -> Any:
        """Replaces `Trainer.get_eval_dataloader`, which keeps a loader with persistent workers."""
        loader = self._make_eval_loader(*args, **kwargs)
        plain = getattr(loader, "base_dataloader", loader)
        if self._has_evaluated and isinstance(plain, torch.utils.data.DataLoader):
            skip_first_draw(plain)
        return loader

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Protect everything. The trainer has made its optimizer and its scheduler by now."""
        trainer, self._skips_data = self._trainer, not args.ignore_data_skip
        if state.global_step:
            self._skip_to_checkpoint()
        self._state.steps_per_epoch = self._steps_per_epoch
        callbacks = [
            callback
            for callback in trainer.callback_handler.callbacks
            if type(callback).__module__ not in OF_PROGRAM.without_state
            if not isinstance(callback, ExportableState)
        ]
        objects = {
            **trained_objects(trainer),
            "loader": self._loader,
            "trainer": self._state,
            "sums": self._sums,
            NAME: script_attributes([trainer, *callbacks], _PACKAGES, **_options_of(trainer)),
            "internals": Internals(_PACKAGES, restored={}),  # checkpoints have this name
        }
        if trainer.accelerator.scaler is not None:
            objects["scaler"] = trainer.accelerator.scaler
        if self._rollouts is not None:
            objects["rollouts"] = self._rollouts
        if getattr(args, "sync_ref_model", False):  # otherwise the reference never changes
            objects["reference"] = trainer.ref_model
        self._job.show_total(state.max_steps)
        self._job.protect(objects)
        self._wants_loader = False
        if self._kept is not None and not self._state.is_over:
            self._kept.restore()
        keys = (key for entry in trainer.state.log_history for key in entry)
        self._has_evaluated = self._continues and any(key.startswith("eval_") for key in keys)
        self._follow_other_data()
        self._first_epoch = self._job.num_epochs
        self._restored_best = None if self._job.is_start else trainer.state.best_model_checkpoint

    @property
    def _steps_per_epoch(self) -> int:
        """The number of steps in an epoch, or 0 if the data has no length."""
        length = _length_of(self._loader) if self._kept is None else self._kept_length
        return math.ceil(length / self._trainer.args.gradient_accumulation_steps)

    def _follow_other_data(self) -> None:
        """Compute the position from the step if the epochs have another length in this start. The
        trainer does the same with its own checkpoints."""
        per_epoch = self._steps_per_epoch
        if self._kept is not None and self._kept.num_done:
            return  # the checksums of the batches decide whether this epoch can go on
        if self._job.is_start and per_epoch and per_epoch != self._state.steps_per_epoch:
            epoch, num_steps = divmod(self._trainer.state.global_step, per_epoch)
            self._job.skip_to(self._loader, epoch, num_steps if self._skips_data else 0)
            self._state.steps_per_epoch = per_epoch

    def _skip_to_checkpoint(self) -> None:
        """Move the loader to the position of the checkpoint that the trainer has loaded."""
        args, state = self._trainer.args, self._trainer.state
        if per_epoch := self._steps_per_epoch:
            epoch, num_steps = divmod(state.global_step, per_epoch)
            self._num_epochs_begun = epoch
        else:  # the trainer counts each epoch as `max_steps` long, which may have changed since
            path = get_last_checkpoint(args.output_dir) if self._resume is True else self._resume
            saved = TrainerState.load_from_json(os.path.join(path, TRAINER_STATE_NAME))
            epoch = math.ceil(saved.epoch) - 1
            num_steps = round((saved.epoch - epoch) * saved.max_steps)
        self._job.skip_to(self._loader, epoch, num_steps if self._skips_data else 0)

    # ------------------------------------------------------------ epochs

    def begin_epoch(self, args: Any, state: Any, control: Any) -> Any:
        """Replaces `on_epoch_begin` of the callbacks. Skips epochs that ended before the fault."""
        self._job.keep_settings()
        self._num_epochs_begun += 1
        if self._num_epochs_begun <= self._job.num_epochs or self._state.is_over:
            return control
        if self._continues and not self._loader.num_done:  # the restored step lacks this code
            self._rewind()
        return self._begin_epoch(args, state, control)

    def _rewind(self) -> None:
        self._job.rewind()
        self._follow_other_data()

    def run_epoch(self, *args: Any, **kwargs: Any) -> None:
        """Replaces `Trainer._run_epoch`."""
        trainer, epoch = self._trainer, kwargs["epoch"]
        if epoch < self._job.num_epochs or self._state.is_over:
            trainer.control.should_training_stop = self._state.is_over
            if self._state.is_over:
                self._end_training()
            return
        if epoch == self._first_epoch:
            kwargs["epochs_trained"] = epoch
            kwargs["steps_trained_in_current_epoch"] = self._loader.num_done
        if self._kept is not None and self._kept.num_done:
            _set_epoch(self._kept.iterable, epoch)
            self._kept.seek()
        if self._continues:
            if self._loader.num_done:
                self._rewind()
            names = ("model", "trial", "epoch", "ignore_keys_for_eval", "start_time")
            self.log_save_evaluate(trainer._tr_loss, None, *[kwargs[name] for name in names])
            if trainer.control.should_training_stop or trainer.control.should_epoch_stop:
                kwargs["steps_trained_in_current_epoch"] = kwargs["steps_in_epoch"]
            trainer.args.ignore_data_skip = False
            kwargs["resume_from_checkpoint"] = os.devnull  # see `_load_rng_state`
            self._continues = False
        with ExitStack() as block:  # a program may have replaced this function for its loaders
            skip = around(_skip_first_batches)
            patch(transformers.trainer, "skip_first_batches", skip, until=block)
            self._run_epoch(*args, **kwargs)

    def on_epoch_end(self, *_: Any, **__: Any) -> None:
        self._job.end_batches()

    # ------------------------------------------------------------ steps

    def training_step(self, model: Any, inputs: Any, num_items_in_batch: Any = None) -> Any:
        """Replaces `Trainer.training_step`."""
        if num_items_in_batch is None:
            normalization = Normalization.BATCH
        elif self._trainer.args.average_tokens_across_devices:
            normalization = Normalization.STEP
        else:
            normalization = Normalization.RANK
        if self._kept is None:
            self._loader.begin_backward(normalization)
        return self._training_step(model, inputs, num_items_in_batch)

    def backward(self, loss: torch.Tensor, **kwargs: Any) -> None:
        """Replaces `Accelerator.backward`, in which DeepSpeed also makes the optimizer step."""
        if self._trainer.is_deepspeed_enabled:
            self._sums.update(loss.detach())
        self._backward(loss, **kwargs)

    def on_pre_optimizer_step(self, *_: Any, **__: Any) -> None:
        """Read the sums of the step, which are complete now."""
        self._sums.update()

    def log_save_evaluate(
        self,
        tr_loss: torch.Tensor,
        grad_norm: Any,
        *arguments: Any,
        learning_rate: float | None = None,
    ) -> None:
        """Replaces `Trainer._maybe_log_save_evaluate`. The trainer calls it after each step, and
        after each epoch."""
        job, trainer = self._job, self._trainer
        is_due = not self._continues or bool(self._loader.num_done)
        control = trainer.control
        has_section = control.should_log or control.should_evaluate or control.should_save
        if job.is_step_made:
            self._state.last = grad_norm, learning_rate
            is_last = control.should_training_stop or control.should_epoch_stop
            job.commit(is_needed=control.should_evaluate or control.should_save or is_last)
        grad_norm, learning_rate = self._state.last
        is_epoch_end = job.is_after_batches
        if control.should_save or control.should_training_stop:
            job.verify()
        if has_section:
            section = job.begin_section(
                "logging, evaluation and saving",
                may_write=control.should_evaluate or control.should_save,
            )
            try:
                self._log_save_evaluate(tr_loss, grad_norm, *arguments, learning_rate=learning_rate)
                self._sums.update()
                if not is_epoch_end:
                    section.end(keeps_random=True)
            finally:
                section.leave()
        elif is_due:  # it has nothing to do, unless a subclass has more work for it
            self._log_save_evaluate(tr_loss, grad_norm, *arguments, learning_rate=learning_rate)
        if is_epoch_end:
            self._state.is_over = control.should_training_stop
            # After a recovery, only the number of batches shows that the loader is at its end.
            loader = self._loader
            is_whole = loader.is_at_end or 0 < _length_of(loader) <= loader.num_done
            job.end_epoch(loader, is_cut_short=self._state.is_over and not is_whole)
            if self._state.is_over:
                self._end_training()

    def on_train_end(self, *_: Any, **__: Any) -> None:
        self._job.end_training()

    def _end_training(self) -> None:
        """Tell the job that the trainer may load its best model next, and check that it can."""
        self._job.end_training()
        args, state = self._trainer.args, self._trainer.state
        best = state.best_model_checkpoint
        is_needed = args.load_best_model_at_end and state.is_world_process_zero
        if is_needed and best and best == self._restored_best and not os.path.exists(best):
            raise refusal_of_lost_best(best)


def _length_of(loader: Any) -> int:
    return len(loader) if has_length(loader) else 0


def _is_usual(plain: Any, accelerator: Any) -> bool:
    """Return whether a rebuilt loader has the order that Accelerate gives to this one. Other
    samplers may draw from the global generators, which can differ between the ranks."""
    options = "split_batches", "dispatch_batches", "use_stateful_dataloader"
    if any(getattr(accelerator, name) for name in options) or not accelerator.even_batches:
        return False
    parallel = getattr(accelerator, "parallelism_config", None)
    if getattr(parallel, "non_data_parallel_size", 1) > 1:
        return False
    kind = type(plain_sampler_of(plain))
    is_of_trl = kind.__module__.startswith("trl.") and kind.__name__ == "RepeatSampler"
    return is_of_trl or kind in (RandomSampler, SequentialSampler)


def _settings_of(prepared: Any) -> list[int]:
    """Return numbers that change if a subclass of the trainer assigns to a prepared loader."""
    parts = prepared, getattr(prepared, "base_dataloader", None), prepared.batch_sampler
    items = (item for part in parts for item in getattr(part, "__dict__", {}).items())
    return [id(value) for name, value in items if not name.startswith("_")]


def _set_epoch(loader: Any, epoch: int) -> None:
    """Do what the trainer does before it creates an iterator."""
    inner: Any = getattr(getattr(loader, "batch_sampler", None), "batch_sampler", None)
    for part in (loader, inner):
        if hasattr(part, "set_epoch"):
            part.set_epoch(epoch)


def _options_of(trainer: Trainer) -> dict[str, Any]:
    """Return the arguments of a trainer and the other dataclasses of its framework, by name."""
    return {
        name: value
        for name, value in vars(trainer).items()
        if dataclasses.is_dataclass(value) and name not in ("state", "control")
        if not set(_PACKAGES).isdisjoint(packages_of(value))
    }


def trained_objects(trainer: Trainer) -> dict[str, Any]:
    """Return the model, the optimizer and the scheduler of a trainer that has begun, by name."""
    model, scheduler = trainer.model_wrapped, trainer.lr_scheduler
    if not trainer.is_deepspeed_enabled:
        return {"model": model, "optimizer": trainer.optimizer, "scheduler": scheduler}
    # The engine has the optimizer, and the scheduler unless the trainer steps one itself.
    return {"model": model, "scheduler": model.lr_scheduler or scheduler}


def _skip_first_batches(skip: Any, dataloader: Any, *args: Any, **kwargs: Any) -> Any:
    """Replaces Accelerate's function in the module of the trainer. A loader of the job begins with
    the right batch by itself."""
    if isinstance(dataloader, FrameworkLoader):
        return dataloader
    if isinstance(dataloader, StandIn):
        return iter(dataloader)  # a further `set_epoch` could disturb the open pass
    return skip(dataloader, *args, **kwargs)


def _load_rng_state(load: Any, checkpoint: str | None) -> None:
    """Replaces the method of the trainer, which would warn that it finds no random numbers after a
    recovery. The job has restored them."""
    if checkpoint != os.devnull:
        load(checkpoint)


def _without_labels(data: Any) -> Any:
    """Return the batch with all labels set to -100, which the loss ignores."""
    names = [name for name in ("labels", "shift_labels") if name in data]
    return {**data, **{name: torch.full_like(data[name], -100) for name in names}}


def _reads_world_size(kind: type) -> bool:
    """Return whether a subclass of `TrainingArguments` uses the number of ranks when it is made."""
    method = vars(kind).get("__post_init__")
    if method is None or kind is transformers.TrainingArguments:
        return False
    return "world_size" in inspect.unwrap(method).__code__.co_names


def _check(job: Loop, trainer: Trainer) -> None:
    """Raises ConfigError if the trainer uses an option that is not supported."""
    args = trainer.args
    if args.world_size != job.world_size:
        raise ConfigError(
            f"the TrainingArguments were created for {args.world_size} ranks, but the job now has "
            f"{job.world_size}: create them inside the train function"
        )
    if is_early(args) and any(map(_reads_world_size, type(args).__mro__)):
        raise ConfigError(
            f"{type(args).__name__} computes its sizes from the number of ranks, which a spare "
            "does not know: create or parse it inside the train function"
        )
    unsupported = {
        "DeepSpeed with rollouts": trainer.is_deepspeed_enabled and has_rollouts(trainer),
        "auto_find_batch_size=True": args.auto_find_batch_size,
    }
    for name, is_used in unsupported.items():
        if is_used:
            raise ConfigError(f"job.adapt() does not support {name}")
