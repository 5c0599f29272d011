"""The `pretrain()` of Megatron-LM in a train function. It keeps its loop, data and checkpoints.

A step of the job is an iteration of Megatron, also one that Megatron skips. The job restores the
state where Megatron would load a checkpoint. The loaders are built after that, and find their
positions from the numbers of consumed samples.

A step is committed before its log, because the log has collectives in which a fault would cost the
step. An evaluation and a checkpoint are sections after that. So a restored step may lack them, and
`_complete_step` makes up for them before the loop begins.
"""

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from inspect import signature
from typing import Any

import torch
import torch.distributed as dist
from megatron.core import parallel_state
from megatron.training import checkpointing, global_vars, training

from resilient.adapter import (
    Adapter,
    ConfigError,
    Fields,
    Loop,
    Program,
    around,
    note_timeout,
    note_untested,
    patch,
    require,
)
from resilient.frameworks.megatron.core import (
    Schedule,
    check_settings,
    end_if_beyond_aborts,
    refuse,
    state_of,
)
from resilient.frameworks.names import MEGATRON_LM, require_release

_COUNTERS = (
    "consumed_train_samples",
    "consumed_valid_samples",
    "skipped_train_samples",
    "num_floating_point_operations_so_far",
)

_FOR_CHECKPOINTS = (
    *("model", "optimizer", "opt_param_scheduler", "train_data_iterator"),
    *("checkpointing_context", "callback_manager"),
)
"""The arguments of `train` that it passes on to a save."""

_WHOLE_STATE = {"finetune": False, "load_optim": True, "load_rng": True, "ckpt_step": None}
"""The arguments that let `load_checkpoint` ignore the options for the first checkpoint."""


class MegatronLmSupport(Adapter):
    """Adapts the module `megatron.training.training` when a program calls its `pretrain`."""

    _has_run = False

    def needs_new_process(self) -> bool:
        return self._has_run

    def attach(self, program: Program) -> None:
        def initialize(below: Any, *args: Any, **kwargs: Any) -> Any:
            require_release("megatron.core")
            require(MEGATRON_LM)
            config = global_vars.get_run_config()
            if not config.validation.skip_train and config.checkpoint.ckpt_convert_format is None:
                _check_config(config, global_vars.get_args())
                program.adapt(training, {})
            return below(*args, **kwargs)

        self._has_run = True
        patch(training, "initialize_megatron", around(initialize))

    def matches(self, trainer: Any) -> bool:
        return trainer is training

    def adapt(self, loop: Loop, trainer: Any) -> None:
        Pretraining(loop)

    def observe(self, trainer: Any, record: Callable[[dict[str, Any]], None]) -> None:
        def set_up(below: Any, *args: Any, **kwargs: Any) -> Any:
            chunks, optimizer, _ = built = below(*args, **kwargs)
            record(_named(chunks) | {"optimizer": optimizer})
            return built

        patch(training, "setup_model_and_optimizer", around(set_up))


def _named(chunks: list[Any]) -> dict[str, Any]:
    return {f"model{index or ''}": chunk for index, chunk in enumerate(chunks)}


class _Progress(Fields):
    """The counters of Megatron, and what the loop knows only in its local variables.

    Attributes:
        evaluated_step: the newest step whose evaluation has ended.
        samples_before: the consumed samples before the newest step, which have chosen its batch
            size.
        restored_ckpt_step: the value of --ckpt-step with which the restored state was made.
    """

    def __init__(self, state: Any, ckpt_step: int | None) -> None:
        self._state, self._ckpt_step = state, ckpt_step
        self.restored_ckpt_step = ckpt_step
        self.evaluated_step: int = state.iteration
        self.samples_before: int = state.consumed_train_samples

    def read(self) -> dict[str, Any]:
        own = {"evaluated_step": self.evaluated_step, "samples_before": self.samples_before}
        own |= {"restored_ckpt_step": self._ckpt_step or 0}
        return own | {name: getattr(self._state, name) for name in _COUNTERS}

    def write(self, values: dict[str, Any]) -> None:
        for name, value in values.items():
            setattr(self._state if name in _COUNTERS else self, name, value)


class Pretraining:
    """Connects one call of `pretrain` with the job."""

    def __init__(self, loop: Loop) -> None:
        self._loop, self._config = loop, global_vars.get_run_config()
        self._has_loaded = self._is_restored = self._is_in_step = self._has_ended = False
        self._saved_step = -1  # of the newest complete checkpoint of this training in --save
        end_if_beyond_aborts(loop, self._config.model.transformer)
        # The agent enforces the timeouts. Those of torch would also end the waits of a recovery.
        note_timeout(timedelta(minutes=self._config.dist.distributed_timeout_minutes))
        if seconds := self._config.dist.distributed_timeout_seconds_after_init:
            note_timeout(timedelta(seconds=seconds))
        patch(training, "update_pg_timeout", lambda _: lambda *_, **__: None)
        patch(training, "setup_model_and_optimizer", around(self._set_up))
        self._load_checkpoint = patch(training, "load_checkpoint", lambda _: self._load)
        patch(training, "train", around(self._train))
        patch(training, "training_log", around(self._log))
        patch(training, "evaluate_and_print_results", around(self._evaluate))
        patch(training, "save_checkpoint_and_time", around(self._save))

    @property
    def _state(self) -> Any:
        return global_vars.get_train_state()

    # ------------------------------------------------------------ before the first step

    def _set_up(self, below: Any, *args: Any, **kwargs: Any) -> Any:
        """Replaces `setup_model_and_optimizer`."""
        loop, state = self._loop, self._state
        chunks, optimizer, scheduler = built = below(*args, **kwargs)
        if not self._has_loaded:  # there is no --load
            self._load(*built, restore_training_state=True)
        self._progress = _Progress(state, wanted := self._config.checkpoint.ckpt_step)
        # pretrain_gpt.py has names for these, but its user cannot protect them.
        loop.leave_out(parallel_state, global_vars.get_timers(), training.stimer, state)
        options = global_vars.get_args()
        options.curr_iteration = 0  # `pretrain` does this after the set-up
        objects = state_of(_named(chunks), "optimizer", optimizer)
        self._shard = objects["optimizer"]
        loop.protect(objects | {"scheduler": Schedule(scheduler), "progress": self._progress})
        # With the same option as before, the job continues, so that a scheduler can requeue it.
        if wanted and wanted not in (loop.step, self._progress.restored_ckpt_step):
            raise ConfigError(
                f"Megatron should load step {wanted}, but --checkpoint-dir has step {loop.step}: "
                "to go back, give resilient-run a new --checkpoint-dir"
            )
        if self._is_restored:
            # The backfill would count an evaluation that the restored step still lacks.
            patch(training, "backfill_consumed_samples_from_iteration", lambda _: lambda: None)
        state.iteration = state.resume_iteration = loop.step
        state.resume_num_floating_point_operations = state.num_floating_point_operations_so_far
        # The loop ends the program when the batch grows, unless the program has begun there.
        self._samples = state.consumed_train_samples
        is_running = loop.step > self._first_step
        training.update_num_microbatches(
            self._progress.samples_before if is_running else self._samples
        )
        return built

    def _load(self, *args: Any, **kwargs: Any) -> tuple[int, float]:
        """Replaces `load_checkpoint`. It loads only if the job has no newer state."""
        loop, state, options = self._loop, self._state, self._config.checkpoint
        self._has_loaded = self._is_restored = True
        saved, _ = tracker = _read_tracker(options.save)
        is_new = loop.choose_once("megatron_saved", lambda _: tracker) not in (tracker, None)
        is_whole = options.save_optim and options.save_rng
        if is_new and is_whole:  # --load, --finetune and --ckpt-step were meant for the start
            newest, kwargs = saved, kwargs | _WHOLE_STATE | {"load_dir": options.save}
        else:
            newest = -1 if options.finetune else options.ckpt_step or _read_tracker(options.load)[0]

        def load() -> int:
            self._is_restored = False
            if "load_dir" in kwargs or options.load or options.pretrained_checkpoint:
                loaded = self._load_checkpoint(*args, **kwargs)
                state.iteration, state.num_floating_point_operations_so_far = loaded
            return int(state.iteration)

        loop.use_checkpoints(newest, load)
        begins = [loop.step, training._TRAIN_START_TIME]
        first_step, began_s = loop.choose_once("megatron", lambda _: begins) or begins
        self._first_step: int = first_step
        training.set_startup_timestamps(program_start=began_s)  # for --exit-duration-in-mins
        # A checkpoint of another training, or of steps that the user gives up, is overwritten.
        self._goes_back = loop.goes_back and saved > loop.step
        if saved <= self._first_step or (is_new and not self._goes_back):
            self._saved_step = saved
        return state.iteration, state.num_floating_point_operations_so_far

    def _train(self, below: Any, *args: Any, **kwargs: Any) -> Any:
        """Replaces `train`, which has the loop."""
        given = signature(below).bind(*args, **kwargs).arguments
        _check_hooks(given)
        callbacks = given["callback_manager"]
        callbacks.register("on_train_start", lambda _: self._complete_step(given))
        callbacks.register("on_train_step_start", self._begin_step)
        callbacks.register("on_train_end", lambda _: self._commit())
        patch(training, "update_num_microbatches", around(self._begin_iteration))
        self._loop.show_total(self._config.train.train_iters)
        first_step = self._loop.step
        result = below(*args, **kwargs)
        if self._is_restored and self._config.checkpoint.save and self._loop.step == first_step:
            self._end_iteration(training.save_checkpoint_and_time, given)  # `pretrain` would not
        self._has_ended = True
        return result

    def _complete_step(self, given: dict[str, Any]) -> None:
        """Do what follows the commit of the restored step, unless it has been done."""
        step, config = self._loop.step, self._config
        if self._is_restored:
            self._loop.rewind()  # the data sets may have drawn random numbers
            if self._loop.is_start:
                given["opt_param_scheduler"].step(0)  # it may have other settings now
            self._repeat_evaluation(given)
            if config.checkpoint.save and step and self._lacks_checkpoint():
                self._end_iteration(training.save_checkpoint_and_time, given)
        elif step <= self._first_step:
            return
        if step and step not in config.train.iterations_to_skip:
            must_exit = self._end_iteration(training.checkpoint_and_decide_exit, given)
            if must_exit and step > self._first_step:
                training.maybe_finalize_async_save(blocking=True, terminate=True)
                given["callback_manager"].trigger("on_train_end")
                sys.exit(0)

    def _repeat_evaluation(self, given: dict[str, Any]) -> None:
        step, options = self._loop.step, self._config.validation
        is_due = (
            self._state.do_valid and options.eval_interval and step % options.eval_interval == 0
        )
        is_left_out = step in self._config.train.iterations_to_skip
        is_early = step < (options.start_eval_at_iter or 0)
        if is_due and not is_left_out and not is_early and self._progress.evaluated_step < step:
            given["run_eval"](
                prefix=f"iteration {step}", iteration=step, verbose=False, write_to_tensorboard=True
            )
            training.get_moe_metrics_tracker().clear()

    def _lacks_checkpoint(self) -> bool:
        """Return whether a fault has ended the save of an earlier step in the background, or the
        newest checkpoint belongs to steps that the user has given up."""
        step, options = self._loop.step, self._config.checkpoint
        due = step - step % options.save_interval if options.save_interval else 0
        is_lost = options.async_save and due > max(self._saved_step, self._first_step)
        return bool(self._goes_back or is_lost)

    def _end_iteration(self, function: Any, given: dict[str, Any]) -> Any:
        """Call one of the two functions of Megatron that may write a checkpoint."""
        return function(
            iteration=self._loop.step,
            num_floating_point_operations_so_far=self._state.num_floating_point_operations_so_far,
            **{name: given[name] for name in _FOR_CHECKPOINTS},
        )

    # ------------------------------------------------------------ in the loop

    def _begin_iteration(self, below: Any, *args: Any, **kwargs: Any) -> Any:
        """Replaces `update_num_microbatches`. An iteration of --iterations-to-skip has no log."""
        self._commit()
        return below(*args, **kwargs)

    def _begin_step(self, context: Any) -> None:
        self._is_in_step = True

    def _log(self, below: Any, *args: Any, **kwargs: Any) -> Any:
        """Replaces `training_log`."""
        self._commit()
        result = below(*args, **kwargs)
        if writer := global_vars.get_tensorboard_writer():
            writer.flush()  # no repeated step would write what a dead rank has buffered
        return result

    def _commit(self) -> None:
        """Commit the iteration that Megatron has counted, if there is one."""
        if self._state.iteration == self._loop.step:
            return
        if not self._loop.is_step_made:
            self._shard.step_without_update()
        self._progress.samples_before = self._samples
        self._samples, self._is_in_step = self._state.consumed_train_samples, False
        self._loop.commit(is_needed=self._state.iteration >= self._config.train.train_iters)

    def _evaluate(self, below: Any, *args: Any, **kwargs: Any) -> Any:
        """Replaces `evaluate_and_print_results`."""
        with self._section("evaluation"):
            result = below(*args, **kwargs)
            self._progress.evaluated_step = self._loop.step
        return result

    def _save(self, below: Any, iteration: int, *args: Any, **kwargs: Any) -> None:
        """Replaces `save_checkpoint_and_time`."""
        save = partial(below, iteration, *args, **kwargs)
        if self._is_in_step:  # the rerun state machine keeps a suspect step for a diagnosis
            save()
        # Megatron writes in place, so a fault in a repeated save would damage a complete one.
        elif iteration > self._saved_step:
            self._loop.verify()
            with self._section("the checkpoint of Megatron"):
                save()
            if not kwargs.get("non_persistent_ckpt"):
                self._saved_step = iteration

    @contextmanager
    def _section(self, name: str) -> Iterator[None]:
        """Run work between two steps. All work after the loop runs again after a fault, so its
        changes must not become a part of the last step."""
        if not self._has_ended:
            self._loop.copy_to_memory()
        section = self._loop.begin_section(name, may_write=False)
        try:
            yield
            if not self._has_ended:
                section.end(keeps_random=True)
        finally:
            section.leave()


def _read_tracker(directory: str | None) -> list[int]:
    """Return the step of the newest complete checkpoint in a directory, and the time at which it
    was completed. Collective. Each number is -1 if it is not known.

    A job may write a step that the directory has had before, and only the time shows this.
    """
    found = torch.tensor([-1, -1], device="cuda")
    if directory is not None and dist.get_rank() == 0:
        tracker = checkpointing.get_checkpoint_tracker_filename(directory)
        # The file is empty after a fault in its write, and has a word for converted weights.
        with suppress(FileNotFoundError, ValueError), checkpointing.maybe_msc.open(tracker) as file:
            found[0] = int(file.read())
            found[1] = os.stat(tracker).st_mtime_ns  # an object storage has no such file
    dist.broadcast(found, 0)
    return found.tolist()


def _check_config(config: Any, args: Any) -> None:
    """Raise ConfigError if the program has state or communication that the job cannot see."""
    check_settings(config.model.transformer, config.ddp, config.optimizer)
    risks = {
        "--dataloader-type external, whose position the job cannot restore": (
            config.data.dataloader.dataloader_type == "external"
        ),
        "--inprocess-restart, which replaces the process groups of the job": args.inprocess_restart,
        "--fake-process-group, which needs other process groups than those of the job": (
            config.dist.fake_process_group
        ),
        "--moe-use-upcycling, which refuses to run a second time": args.moe_use_upcycling,
        "--freeze-all-layers, which leaves no optimizer to show the steps": (
            config.train.freeze_all_layers
        ),
    }
    refuse(risks)
    untested = {
        "--async-save": config.checkpoint.async_save,
        "--non-persistent-ckpt-type": config.checkpoint.non_persistent_ckpt_type,
        "distillation": config.distillation or config.offline_distillation,
    }
    for name in filter(untested.get, untested):
        note_untested(f"Megatron with {name}")


def _check_hooks(given: dict[str, Any]) -> None:
    """Raise ConfigError if the program has changed the loop in a way that the job cannot follow."""
    if given["next_train_iterator"].__module__ != training.__name__:
        raise ConfigError(
            "Megatron cannot recover with next_train_iterator, whose data the job cannot restore: "
            "run the plain script with --max-restarts"
        )
    callbacks = given["callback_manager"]
    if any(map(callbacks.has_callbacks, callbacks.events)):
        note_untested("Megatron with callbacks, whose own state begins again after a fault,")
