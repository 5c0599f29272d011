"""Lightning's `Trainer` in a train function.

The trainer keeps its loops. The job keeps or rebuilds its loader, and the counters of its
loops are protected together with the model and the callbacks. When the train function is called
again, the new trainer gets this state and continues with the next step.

A step is committed when its batch is complete, and before the validation that may follow. The
validation is a section of the step. If a fault interrupts it, the new trainer validates again.

The adapter replaces methods of the trainer's loops and of its strategy. It imports nothing of
Lightning, which exists under two names.
"""

import math
from typing import Any

import torch
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader

from resilient.adapter import (
    ConfigError,
    Fields,
    Internals,
    Loop,
    OpenSection,
    Replicated,
    note_timeout,
    note_untested,
    patch,
)
from resilient.adapter.data import KeptFrameworkLoader, skip_first_draw
from resilient.frameworks.attributes import NAME, by_class, script_attributes
from resilient.frameworks.lightning.fabric import Devices, global_seed, has_deepspeed
from resilient.frameworks.lightning.files import SavedModels, keep_versions

_CKPT_PATH = 4
"""The place of this argument of `Trainer.fit`."""

_PACKAGES = ("lightning", "pytorch_lightning", "lightning_fabric")
"""This adapter restores the state of these packages. All other classes belong to the script."""

_STRATEGIES = ("DDPStrategy", "DeepSpeedStrategy", "ModelParallelStrategy", "SingleDeviceStrategy")
_OF_TRAINING = (
    "setup", "setup_environment", "setup_distributed", "setup_optimizers", "configure_ddp",
    "init_deepspeed", "_setup_model", "_setup_model_and_optimizer", "training_step", "pre_backward",
    "backward", "post_backward", "optimizer_step",
)  # fmt: skip
"""The methods in which a strategy can add state or communication to the training."""


class _LightningState(Replicated):
    """The state of a trainer, without the model, the optimizers and the schedulers.

    Attributes:
        is_step_open: the work after the newest step, such as a validation, has not finished.
        is_epoch_open: the newest epoch has not finished.
        open_loops: the counters of the loops, if the trainer ends an epoch that is not complete.
        models: the files of its `ModelCheckpoint` callbacks.
    """

    def __init__(self, job: Loop, trainer: Any) -> None:
        self._job, self._trainer = job, trainer
        self.models = SavedModels(job, trainer)
        self.open_loops: dict[str, Any] | None = None
        self.is_step_open = self.is_epoch_open = False

    def state_dict(self) -> dict[str, Any]:
        trainer = self._trainer
        return {
            "loops": self.open_loops or trainer.fit_loop.state_dict(),
            "accumulate": trainer.accumulate_grad_batches,
            "limits": self._limits(),
            "callbacks": {
                name: callback.state_dict() for name, callback in self._callbacks().items()
            },
            "models": self.models.state_dict(),
            "metrics": dict(trainer.callback_metrics),
            "should_stop": trainer.should_stop,
            "is_step_open": self.is_step_open,
            "is_epoch_open": self.is_epoch_open,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        trainer = self._trainer
        trainer.fit_loop.load_state_dict(state["loops"])
        self._convert_batches(state["accumulate"])
        for name, callback in self._callbacks().items():
            if name in state["callbacks"]:
                callback.load_state_dict(self.models.with_history(name, state["callbacks"][name]))
        self.models.load_state_dict(state["models"])
        trainer.callback_metrics.update(state["metrics"])
        limits = self._limits() if self._job.is_start else state["limits"]
        self._job.note_changes(state["limits"], limits)
        trainer.should_stop = state["should_stop"] and limits == state["limits"]
        self.is_step_open, self.is_epoch_open = state["is_step_open"], state["is_epoch_open"]

    def _convert_batches(self, accumulate: int) -> None:
        """Count the batches of the epoch as if each step had had as many as it has now. The trainer
        decides by this number when the optimizer steps.

        Args:
            accumulate: the number of batches in a step of the restored state.
        """
        trainer = self._trainer
        if accumulate != trainer.accumulate_grad_batches:
            counts = trainer.fit_loop.epoch_loop.batch_progress.current
            for name, number in counts.state_dict().items():
                setattr(counts, name, -(-number // accumulate) * trainer.accumulate_grad_batches)

    def _limits(self) -> dict[str, int | None]:
        return {"max_epochs": self._trainer.max_epochs, "max_steps": self._trainer.max_steps}

    def _callbacks(self) -> dict[str, Any]:
        return by_class(self._trainer.callbacks)


class _RunningMeans(Fields):
    """The values that this rank has logged in the epoch, whose mean is logged at its end."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._results = trainer.fit_loop.epoch_loop._results
        self._update = patch(self._results, "update_metrics", lambda _: self.update)
        self._restored: dict[str, Any] = {}  # until the trainer has logged the value again

    def _sums(self) -> dict[str, Any]:
        """Return the sum, the number of samples and the options of each value, by reference."""
        found = dict(self._restored)
        for key, metric in self._results.items():
            if not metric.has_reset:
                total = metric.value if metric.is_tensor else 0.0
                size = getattr(metric, "cumulated_batch_size", None)
                found[key] = [total, size, _options_of(metric.meta)]
        return found

    def read(self) -> dict[str, Any]:
        found = self._sums()
        # A rank that has lost its sums must still know the names, because logging has collectives.
        options = {key: entry[2] for key, entry in found.items()}
        sums = {key: entry[:2] for key, entry in found.items()}
        return {"options": options, "sums": sums}

    def write(self, values: dict[str, Any]) -> None:
        sums, options = values["sums"], values["options"]
        self._restored = {k: [*map(_plain, sums.get(k, (0.0, 0))), v] for k, v in options.items()}

    def restore(self) -> None:
        """Give the trainer the values, which it expects to find at the end of the epoch."""
        strategy, restored = self._trainer.strategy, self._restored
        self._restored = {}
        for key, (total, size, options) in restored.items():
            value: Any = torch.zeros((), device=strategy.root_device)
            if options["metric_attribute"]:  # an object of torchmetrics, which keeps its own state
                value = self._trainer.lightning_module.get_submodule(options["metric_attribute"])
            self._results.log(value=value, sync_dist_fn=strategy.reduce, batch_size=1, **options)
            self._set(key, total, size)
        self._restored = restored

    def update(self, key: str, value: Any, batch_size: int) -> None:
        """Replaces `update_metrics`. The trainer has reset the values before its first batch."""
        if key in self._restored:
            total, size, _ = self._restored.pop(key)
            self._set(key, total, size)
        self._update(key, value, batch_size)

    def keep(self) -> None:
        """Keep the sums for a later start, although the trainer resets them."""
        self.write(self.read())

    def end_epoch(self) -> None:
        """Forget what the script has not logged again."""
        self._restored = {}

    def _set(self, key: str, total: Any, size: Any) -> None:
        metric = self._results[key]
        if not metric.is_tensor:
            return
        metric.value = torch.as_tensor(total, dtype=metric.value.dtype, device=metric.value.device)
        if size is not None:
            metric.cumulated_batch_size = torch.as_tensor(size, device=metric.value.device)


def _options_of(meta: Any) -> dict[str, Any]:
    """Return the arguments of `self.log` in the script."""
    names = (
        "fx", "name", "prog_bar", "logger", "on_step", "on_epoch", "add_dataloader_idx",
        "metric_attribute",
    )  # fmt: skip
    return {
        **{name: getattr(meta, name) for name in names},
        "reduce_fx": meta.reduce_fx.__name__,
        "sync_dist": meta.sync.should,
        "rank_zero_only": meta.sync.rank_zero_only,
    }


def _plain(value: Any) -> Any:
    """Return the number in a tensor. On a GPU, this waits for the device."""
    return value.item() if isinstance(value, torch.Tensor) else value


class _NumberedDevices(list[Any]):
    """Like `Devices`, for `DeepSpeedStrategy`. It insists that the list counts from GPU 0 on."""

    def __init__(self, own: torch.device, number: int) -> None:
        super().__init__(torch.device(own.type, index) for index in range(number))
        self._own = own

    def __getitem__(self, index: Any) -> Any:
        return self._own


class LightningAdapter:
    """Connects one trainer with one job."""

    def __init__(self, job: Loop, trainer: Any) -> None:
        _check(trainer)
        self._job, self._trainer = job, trainer
        self._state, self._means = _LightningState(job, trainer), _RunningMeans(trainer)
        self._loader: Any = None
        self._kept: KeptFrameworkLoader | None = None  # the same object, unless it is rebuilt
        self._section: OpenSection | None = None
        self._continues = False  # until the trainer has come to the step
        fit, loop, strategy = trainer.fit_loop, trainer.fit_loop.epoch_loop, trainer.strategy
        # The original methods. Those of the objects are replaced, and not those of their classes.
        self._fit = patch(trainer, "fit", lambda _: self.fit)
        self._run = patch(fit, "run", lambda _: self.run)
        self._begin_training = patch(fit, "on_run_start", lambda _: self.begin_training)
        self._end_epoch = patch(fit, "on_advance_end", lambda _: self.end_epoch)
        self._end_training = patch(fit, "on_run_end", lambda _: self.end_training)
        self._begin_steps = patch(loop, "on_run_start", lambda _: self.begin_steps)
        self._end_step = patch(loop, "on_advance_end", lambda _: self.end_step)
        self._validate = patch(loop.val_loop, "run", lambda _: self.validate)
        self._process = patch(strategy, "process_dataloader", lambda _: self.process_dataloader)
        self._to_device = patch(strategy, "batch_to_device", lambda _: self.batch_to_device)
        strategy.parallel_devices = Devices([job.device] * job.world_size)
        if has_deepspeed(trainer):
            strategy.parallel_devices = _NumberedDevices(job.device, job.world_size)
        note_timeout(vars(strategy).get("_timeout"))  # a name of Lightning, and not of torch
        keep_versions(job, trainer)
        self._is_after_fault = job.step > 0
        self._has_sanity_check = bool(trainer.num_sanity_val_steps)
        if self._is_after_fault:
            trainer.num_sanity_val_steps = 0

    # ------------------------------------------------------------ before the first step

    def fit(self, *args: Any, **kwargs: Any) -> None:
        """Replaces `Trainer.fit`. The state in memory is newer than any checkpoint on disk."""
        if self._loader is not None:
            raise ConfigError(
                "trainer.fit() was called a second time: give each training a new Trainer, and "
                "without --adapt also its own call of a train function"
            )
        if self._is_after_fault:
            args = tuple(
                None if place == _CKPT_PATH else argument for place, argument in enumerate(args)
            )
            kwargs.pop("ckpt_path", None)
        self._fit(*args, **kwargs)

    def process_dataloader(self, dataloader: Any) -> Any:
        """Replaces `Strategy.process_dataloader`. The trainer calls it for each of its loaders."""
        if not self._trainer.training:
            validated = self._trainer.fit_loop.epoch_loop.val_loop.batch_progress.total.ready
            has_drawn = self._is_after_fault and (self._has_sanity_check or validated)
            if has_drawn and self._trainer.validating and isinstance(dataloader, DataLoader):
                skip_first_draw(dataloader)
            return self._process(dataloader)
        if self._loader is not None:
            raise ConfigError(
                "job.adapt() supports one training loader, because it keeps one position in the "
                "data: combine several datasets with torch.utils.data.ConcatDataset or ChainDataset"
            )
        mesh = self._trainer.lightning_module.device_mesh
        if mesh is not None and mesh["tensor_parallel"].size() > 1:
            raise ConfigError(
                "job.adapt() does not support tensor parallelism, because it takes each rank for a "
                "reader of its own batches: write ModelParallelStrategy("
                "data_parallel_size=job.world_size, tensor_parallel_size=1)"
            )
        job, accumulate = self._job, self._trainer.accumulate_grad_batches
        if job.rebuilds(dataloader):
            self._loader = job.make_loader(dataloader, accumulate=accumulate, seed=global_seed())
            return self._loader
        self._loader = self._kept = job.keep_loader(
            self._process(dataloader), accumulate=accumulate, is_divided=False
        )
        return self._kept.for_framework()

    def run(self) -> None:
        """Replaces `run` of the loop over the epochs."""
        trainer, fit = self._trainer, self._trainer.fit_loop
        fit.setup_data()
        if self._loader is None:
            self._run()  # there is nothing to train
            return
        schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
        averages = {
            f"callback{i}.{name}": value
            for i, callback in enumerate(trainer.callbacks)
            for name, value in vars(callback).items()
            if isinstance(value, AveragedModel)
        }
        scaler = getattr(trainer.precision_plugin, "scaler", None)
        epochs, num_batches = fit.epoch_progress.current, fit.batch_idx + 1
        if epochs.processed or num_batches:  # of a checkpoint of the trainer
            epoch = epochs.completed
            # With `max_steps`, the trainer continues even an epoch at whose end it has saved.
            if epochs.processed > epoch and not fit.restarting:
                epoch, num_batches = epochs.processed, 0
            num_steps = -(-num_batches // trainer.accumulate_grad_batches)
            # Lightning skips no batch of its own loader. It only loads a state, if there is one.
            self._job.skip_to(self._loader, epoch, num_steps if self._kept is None else 0)
        if 0 < trainer.estimated_stepping_batches < math.inf:
            self._job.show_total(int(trainer.estimated_stepping_batches))
        self._state.models.begin()
        self._job.protect(
            {
                "model": trainer.lightning_module,
                "loader": self._loader,
                "trainer": self._state,
                "means": self._means,
                NAME: script_attributes(
                    [trainer.lightning_module, *trainer.callbacks],
                    _PACKAGES,
                    trainer=trainer,
                    fit_loop=fit,
                    epoch_loop=fit.epoch_loop,
                    precision=trainer.precision_plugin,
                ),
                "internals": Internals(
                    _PACKAGES,
                    restored={"datamodule": trainer.datamodule, "strategy": trainer.strategy},
                ),
                **{f"optimizer{i}": optimizer for i, optimizer in enumerate(trainer.optimizers)},
                **{f"scheduler{i}": scheduler for i, scheduler in enumerate(schedulers)},
                **({} if scaler is None else {"scaler": scaler}),
                **averages,
                **_engine_of(trainer),
            }
        )
        # Without a length, the trainer would read a batch ahead, and so commit a step too early.
        fetcher = fit._data_fetcher
        if self._kept is not None and fetcher.length is None:
            self._kept.looks_ahead = hasattr(fetcher, "prefetch_batches")
        fetcher.prefetch_batches = 0
        iter(fetcher)
        self._continues = self._state.is_epoch_open
        if self._is_after_fault and not self._continues:
            self._forget_restart()
        self._run()
        self._job.end_training()  # if no step was left, the trainer has not called `on_run_end`
        self._state.models.check_best()

    def begin_training(self) -> None:
        """Replaces `on_run_start` of the loop over the epochs, which calls `on_train_start`."""
        if self._kept is not None:
            self._kept.restore()
            if not self._is_after_fault:
                self._kept.open_pass()  # the trainer creates its first iterator before all hooks
        self._begin_training()
        self._job.keep_settings()
        if self._kept is not None and self._is_after_fault and not self._continues:
            self._job.rewind()
            self._forget_restart()

    def end_training(self) -> None:
        """Replaces `on_run_end` of that loop. A callback may load other weights there."""
        self._job.end_training()
        self._end_training()

    def _forget_restart(self) -> None:
        """Tell the loops that the next step is an ordinary one."""
        fit = self._trainer.fit_loop
        for loop in (fit, fit.epoch_loop, fit.epoch_loop.val_loop):
            loop.on_iteration_done()

    # ------------------------------------------------------------ steps and epochs

    def begin_steps(self, data_fetcher: Any) -> None:
        """Replaces `on_run_start` of the loop over the batches of an epoch."""
        self._begin_steps(data_fetcher)
        if self._continues:
            self._continues = False
            if self._kept is not None:
                self._kept.seek()
            self._job.rewind()
            self._forget_restart()
            self._means.restore()
            if self._state.is_step_open:
                self.end_step(data_fetcher)
        self._state.is_epoch_open = True

    def batch_to_device(self, *args: Any, **kwargs: Any) -> Any:
        """Replaces `Strategy.batch_to_device`, which the trainer calls first for each batch. Tells
        the trainer which batch is the last one, because iterable data may have no length."""
        if self._trainer.training and self._loader.is_last_batch:
            self._trainer.fit_loop.epoch_loop.batch_progress.is_last_batch = True
        return self._to_device(*args, **kwargs)

    def end_step(self, data_fetcher: Any) -> None:
        """Replaces `on_advance_end` of that loop, which validates."""
        state = self._state
        if self._job.is_step_made:
            state.is_step_open = True
            self._job.commit(is_needed=False)
        try:
            self._end_step(data_fetcher)
            state.is_step_open = False
            if self._section is not None:
                self._section.end(keeps_random=True)
        finally:
            if self._section is not None:
                self._section.leave()
                self._section = None

    def validate(self) -> Any:
        """Replaces `run` of the validation loop."""
        if self._loader is not None:
            self._job.verify()  # a callback may save the model after the validation
            self._job.copy_to_memory()
            self._section = self._job.begin_section("validation")
        return self._validate()

    def end_epoch(self) -> None:
        """Replaces `on_advance_end` of the loop over the epochs."""
        trainer, fit = self._trainer, self._trainer.fit_loop
        is_whole = fit.epoch_loop.batch_progress.is_last_batch or (
            fit.epoch_loop.batch_progress.current.ready >= trainer.num_training_batches
        )
        is_cut_short = not is_whole and 0 <= trainer.max_steps <= trainer.global_step
        self._job.verify()
        self._job.end_batches()
        if is_cut_short:
            self._state.open_loops = fit.state_dict()
            self._means.keep()
        self._end_epoch()
        if not is_cut_short:
            self._means.end_epoch()
        self._state.is_epoch_open = is_cut_short
        self._job.end_epoch(self._loader, is_cut_short=is_cut_short)


def _engine_of(trainer: Any) -> dict[str, Any]:
    """Return the engine of DeepSpeed by name, if there is one. Its adapter lets it take the place
    of the model and of the optimizer.

    Raises:
        ConfigError: an epoch may end within an accumulation. The engine counts the batches itself.
    """
    if not has_deepspeed(trainer):
        return {}
    size = trainer.accumulate_grad_batches
    if size > 1 and trainer.num_training_batches % size != 0:  # it is infinite without a length
        raise ConfigError(
            f"an epoch has {trainer.num_training_batches} batches, so DeepSpeed may carry "
            "gradients into the next one, where a fault loses them: set limit_train_batches to a "
            f"multiple of {size}"
        )
    return {"engine": trainer.strategy.model}


def _check_strategy(strategy: Any) -> str:
    """Return the name of the known strategy that this one is or extends, or raise ConfigError."""
    name = type(strategy).__name__
    for kind in type(strategy).__mro__:
        is_of_lightning = kind.__module__.partition(".")[0] in _PACKAGES
        if is_of_lightning and kind.__name__ in _STRATEGIES:
            if kind is not type(strategy):
                note_untested(f"Lightning with {name}")
            return kind.__name__
        if is_of_lightning or not vars(kind).keys().isdisjoint(_OF_TRAINING):
            break
    raise ConfigError(
        f"job.adapt() does not support {name}, which may have state or communication that the job "
        'cannot see: pass strategy="ddp", a DeepSpeedStrategy, or a ModelParallelStrategy for FSDP2'
    )


def _check(trainer: Any) -> None:
    """Raise ConfigError if the trainer has an option with which a fault would lose something."""
    name = _check_strategy(trainer.strategy)
    freezers = (c for c in trainer.callbacks if hasattr(c, "freeze_before_training"))
    freezer = next((type(callback).__name__ for callback in freezers), "")
    if freezer and name == "DeepSpeedStrategy":
        raise ConfigError(
            f"{freezer} adds parameters to the optimizer after DeepSpeed has divided it, so the "
            "job would not restore their state: remove this callback"
        )
    if freezer and name == "DDPStrategy":
        raise ConfigError(
            f"{freezer} freezes parameters before DDP sees them, so each rank would train its own "
            "copy of them later: freeze them in on_train_start(), and pass "
            'strategy="ddp_find_unused_parameters_true"'
        )
    if trainer.reload_dataloaders_every_n_epochs:
        raise ConfigError(
            "job.adapt() does not support reload_dataloaders_every_n_epochs, because it restores "
            "only the position in the first loader: let the sampler follow the epoch"
        )
