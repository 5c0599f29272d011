"""torchtitan's own program in a train function. It keeps its mesh, its loader and its checkpoints.

The job protects the modules, the optimizers and the schedulers inside the trainer. It does not use
their containers: these return copies of fused parameters, and make a step to create a state.
Usually these objects form a `Shard`. If the number of ranks may change, they must use only FSDP2,
and the job reshards them like those of any other script.

A step is committed directly after the schedulers, because the logging has collectives in which a
fault would cost the step. A checkpoint and a validation are sections after that.

torchtitan keeps CUDA graphs, meshes and threads in global variables. So no process runs it twice,
and the patches need no end.
"""

from __future__ import annotations

import math
import os
import re
import secrets
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import datetime, timedelta
from functools import partial
from types import SimpleNamespace
from typing import Any

import fsspec
import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor
from torchtitan.components import metrics
from torchtitan.components.checkpointer.dcp import CheckpointManager
from torchtitan.components.dataloader import ParallelAwareDataloader
from torchtitan.components.quantization.utils import has_quantization
from torchtitan.distributed import utils as distributed
from torchtitan.tools.logging import logger
from torchtitan.trainer import Trainer

from resilient.adapter import (
    Adapter,
    ConfigError,
    Fields,
    Internals,
    Loop,
    Shard,
    around,
    note_timeout,
    note_untested,
    patch,
    require,
)
from resilient.frameworks.names import TORCHTITAN, require_release
from resilient.frameworks.torchtitan_data import (
    AllPositions,
    OwnPosition,
    Portion,
    Streams,
    show_loaded_positions,
    shuffled_streams,
)

_USE_MODULE = "start torchtitan with `-m resilient.torchtitan` in place of `-m torchtitan.train`"
_DEGREES = ("dp_replicate", "dp_shard", "cp", "tp", "pp", "ep")


class TitanSupport(Adapter):
    """Lets `job.adapt` take the module `torchtitan.train`."""

    _has_run = False

    def needs_new_process(self) -> bool:
        return self._has_run

    def declare(self, objects: dict[str, Any]) -> dict[str, Any]:
        for name, value in objects.items():
            if type(value).__name__ == "OptimizersContainer" or isinstance(value, Trainer):
                raise ConfigError(f"job.protect({name}=...) is not needed: {_USE_MODULE}")
        return objects

    def matches(self, trainer: Any) -> bool:
        if isinstance(trainer, Trainer):
            raise ConfigError(f"job.adapt() is not needed: {_USE_MODULE}")
        return trainer is sys.modules.get("torchtitan.train")

    def adapt(self, loop: Loop, trainer: Any) -> None:
        require_release("torchtitan")
        require(TORCHTITAN)
        self._has_run = True
        show_loaded_positions()
        _around_build(TitanTraining(loop).build)

    def observe(self, trainer: Any, record: Callable[[dict[str, Any]], None]) -> None:
        def build(below: Any, config: Any) -> Any:
            built = below(config)
            record(_trained_objects(built))
            return built

        _around_build(build)


def _around_build(build: Callable[[Any, Any], Any]) -> None:
    # torchtitan sets this only if it creates the process group itself.
    torch.autograd.set_multithreading_enabled(False)
    patch(Trainer.Config, "build", lambda below: lambda config: build(below, config))


def _trained_objects(trainer: Any) -> dict[str, Any]:
    kinds = {
        "model": trainer.model_parts,
        "optimizer": trainer.optimizers,
        "scheduler": trainer.lr_schedulers,
    }
    return {f"{kind}{i or ''}": its for kind, some in kinds.items() for i, its in enumerate(some)}


class _MeshShard(Shard):
    """Says which ranks are replicas. Their places differ only on the axis "dp_replicate"."""

    def __init__(self, dims: Any) -> None:
        replicas = dims.get_optional_mesh("dp_replicate")
        if replicas is not None:
            self.number = min(dist.get_process_group_ranks(replicas.get_group()))
        self.layout = str([getattr(dims, name) for name in _DEGREES])


class _Counters(Fields):
    """The tokens of this rank, the newest validated step, and the value of `load_step`."""

    def __init__(self, trainer: Any) -> None:
        self._trainer, self.validated_step = trainer, trainer.step
        self.restored_load_step = self._load_step = trainer.config.checkpoint.load_step

    def read(self) -> dict[str, Any]:
        return {
            "tokens": self._trainer.ntokens_seen,
            "validated_step": self.validated_step,
            "load_step": self._load_step,
        }

    def write(self, values: dict[str, Any]) -> None:
        self._trainer.ntokens_seen, self.validated_step = values["tokens"], values["validated_step"]
        self.restored_load_step = values["load_step"]


class TitanTraining:
    """Connects the trainer of one call with the job."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._trainer: Any = None

    # ------------------------------------------------------------ before the first step

    def build(self, below: Any, config: Any) -> Any:
        """Replaces `Trainer.Config.build`."""
        _check_config(config, self._loop.resizing_option)
        self._keep_logs(config)
        # The agent enforces the timeouts. Those of torch would also end the waits of a recovery.
        for seconds in config.comm.init_timeout_seconds, config.comm.train_timeout_seconds:
            note_timeout(timedelta(seconds=seconds))
        patch(distributed, "set_pg_timeouts", lambda _: lambda *_, **__: None)
        build = self._build_for_any_size if self._loop.resizing_option else self._build_fixed
        with shuffled_streams() as shuffled:
            trainer = build(below, config)
        if has_quantization(config.model_spec.model):
            _check_quantized(trainer.model_parts)
        self._streams.has_buffer = bool(shuffled)
        if self._streams.has_buffer and dist.get_rank() == 0:
            logger.warning(
                "resilient: no state has the samples in a shuffle buffer, so each recovery reads "
                "the stream again from its beginning. For a long training, shuffle the files in "
                "advance, and do not call shuffle() on the stream"
            )
        self._trainer, saver, trainer.dataloader = trainer, trainer.checkpointer, self._streams
        if saver.enable:
            saver.states["dataloader"] = self._streams
        patch(saver, "load", around(self._load))
        patch(saver, "save", around(self._save))
        patch(trainer.lr_schedulers, "step", around(self._end_step))
        if config.validator.enable:
            patch(trainer.validator, "validate", around(self._validate))
        return trainer

    def _build_fixed(self, below: Any, config: Any) -> Any:
        """Build a trainer that reads its own stream."""
        trainer = below(config)
        size = trainer.gradient_accumulation_steps * trainer.num_pipeline_parallel_microbatches
        portion = Portion(size, trainer.dataloader.batch_size, config.training.seq_len)
        build = partial(config.dataloader.build, tokenizer=trainer.tokenizer)
        self._streams = Streams([trainer.dataloader], portion, build)
        return trainer

    def _build_for_any_size(self, below: Any, config: Any) -> Any:
        """Build a trainer that reads the streams of the first ranks, with their global batch."""
        training, size, first = config.training, self._loop.world_size, self._loop.first_world_size
        whole, local = training.global_batch_size, training.local_batch_size
        per_stream, rest = divmod(whole, local * first) if whole > 0 else (1, 0)
        if rest:
            raise ConfigError(f"make --training.global_batch_size a multiple of {local * first}")
        turns = range(dist.get_rank(), first + -first % size, size)
        training.global_batch_size = local * per_stream * len(turns) * size
        config.parallelism.data_parallel_shard_degree = -1
        trainer = below(config)
        if any(getattr(its, "moe_enabled", False) for its in trainer.model_parts[0].modules()):
            raise _fixed_size(self._loop.resizing_option)  # the routers would count the padding
        build = partial(config.dataloader.build, tokenizer=trainer.tokenizer)
        sizes = {"dp_world_size": first, "seq_len": training.seq_len, "local_batch_size": local}
        loaders = [build(dp_rank=turn % first, **sizes) for turn in turns]
        portion = Portion(per_stream, local, training.seq_len)
        self._streams = Streams(loaders, portion, build, pads=turns[-1] >= first, shares=True)
        return trainer

    def _keep_logs(self, config: Any) -> None:
        """Let TensorBoard and wandb continue their runs. The name of the folder has the time."""
        new = [datetime.now().isoformat(), secrets.token_hex(4)]
        began, run = self._loop.choose_once("torchtitan", lambda earlier: earlier or new) or new
        patch(
            metrics,
            "datetime",
            lambda _: SimpleNamespace(now=lambda: datetime.fromisoformat(began)),
        )
        own = f"-{dist.get_rank()}" if config.metrics.save_for_all_ranks else ""
        if not os.environ.keys() & {"WANDB_RESUME_FROM", "WANDB_FORK_FROM"}:
            os.environ.setdefault("WANDB_RUN_ID", run + own)
            os.environ.setdefault("WANDB_RESUME", "allow")

        def log(logger: Any, *args: Any, **kwargs: Any) -> None:
            write(logger, *args, **kwargs)
            logger.writer.flush()  # no repeated step would write what a dead rank has buffered

        write = patch(metrics.TensorBoardLogger, "log", lambda _: log)

    def _load(self, below: Any, step: int = -1) -> None:
        """Replaces `checkpointer.load`, which the trainer calls before its loop."""
        loop, trainer, saver = self._loop, self._trainer, self._trainer.checkpointer

        def load() -> int:
            below(step=step)
            return int(trainer.step)

        newest = self._newest_step() if saver.enable else -1
        if saver.enable:
            # --checkpoint.load_step counts only until this start has written a newer checkpoint.
            if newest != loop.choose_once("torchtitan_step", lambda _: newest):
                step = -1
            loop.use_checkpoints(newest if step < 0 else step, load)
        self._counters = _Counters(trainer)
        self._streams.begin(trainer.step)
        objects = _trained_objects(trainer) | {"counters": self._counters}
        objects["internals"] = Internals(["torchtitan"], {"trainer": trainer})
        if loop.resizing_option:
            objects["data"] = AllPositions(self._streams)
        else:
            objects |= {
                "data": OwnPosition(self._streams),
                "mesh": _MeshShard(trainer.parallel_dims),
            }
        loop.show_total(trainer.config.training.steps)
        loop.protect(objects)
        if loop.step > trainer.step:
            trainer.step = loop.step
            self._check_load_step()
            self._streams.seek(loop.step, loop.rewind)
            self._repeat_sections(newest)

    def _check_load_step(self) -> None:
        """Raise ConfigError if the restored state would override a new --checkpoint.load_step.

        With the same option as before, the job continues, so that a scheduler can requeue it.
        """
        step, wanted = self._loop.step, self._trainer.config.checkpoint.load_step
        if wanted not in (-1, step, self._counters.restored_load_step):
            raise ConfigError(
                f"--checkpoint.load_step is {wanted}, but --checkpoint-dir has step {step}: to go "
                "back, give resilient-run a new --checkpoint-dir"
            )

    def _newest_step(self) -> int:
        """Return the step of the newest checkpoint of torchtitan, or -1. Collective.

        If the user goes back, the later ones are set aside first. The next start would load them.
        """
        loop, saver = self._loop, self._trainer.checkpointer
        for files, folder in _folders_after(saver, loop.step) if loop.goes_back else ():
            root, _, name = folder.rpartition("/")
            files.makedirs(aside := f"{root}/given-up", exist_ok=True)
            files.mv(folder, f"{aside}/{name}-{secrets.token_hex(2)}", recursive=True)
        found = torch.tensor(-1 if dist.get_rank() else saver._find_load_step())
        dist.broadcast(found, 0)
        return int(found)

    def _repeat_sections(self, newest: int) -> None:
        """Make up for a checkpoint or a validation that a fault has interrupted."""
        trainer, saver, step = self._trainer, self._trainer.checkpointer, self._trainer.step
        is_last = step == trainer.config.training.steps
        # A checkpoint in the background may have belonged to an earlier step.
        if saver.enable and max(newest, 0) < (step if is_last else step - step % saver.interval):
            # torchtitan would count an incomplete folder among those that it keeps.
            for files, folder in _folders_after(saver, newest, step):
                files.rm(folder, recursive=True)
            dist.broadcast(torch.zeros(1), 0)
            interval, saver.interval = saver.interval, 1
            saver.save(step, last_step=is_last)
            saver.interval = interval
        is_due = trainer.config.validator.enable and trainer.validator.should_validate(step)
        if is_due and self._counters.validated_step < step:
            trainer.validator.validate(trainer.model_parts, step)

    # ------------------------------------------------------------ in the loop

    def _end_step(self, below: Any) -> None:
        """Replaces `lr_schedulers.step`."""
        below()
        self._loop.commit()

    def _save(self, below: Any, step: int, last_step: bool = False) -> Any:
        """Replaces `checkpointer.save`."""
        saver = self._trainer.checkpointer
        if not saver._should_save(step, last_step):
            return False
        self._loop.verify()
        self._loop.copy_to_memory()
        with self._section("the checkpoint of torchtitan"):
            if dist.get_rank() == 0:
                # A repeated step writes its checkpoint again. Until that has ended, torchtitan must
                # not take the folder for complete.
                files, folder = fsspec.url_to_fs(saver._create_checkpoint_id(step))
                if files.exists(marker := f"{folder}/.metadata"):
                    files.rm(marker)
            return below(step, last_step=last_step)

    def _validate(self, below: Any, model_parts: Any, step: int) -> None:
        """Replaces `validator.validate`."""
        with self._section("validation"):
            below(model_parts, step)
            self._counters.validated_step = step

    @contextmanager
    def _section(self, name: str) -> Iterator[None]:
        section = self._loop.begin_section(name, may_write=False)
        try:
            yield
            section.end(keeps_random=True)
        finally:
            section.leave()


def _folders_after(saver: Any, step: int, last: float = math.inf) -> Iterator[tuple[Any, str]]:
    """Yield the file system and the folder of each later checkpoint, if this rank manages them."""
    files, root = fsspec.url_to_fs(saver.folder)
    if dist.get_rank() == 0 and not saver.load_only and files.isdir(root):
        for folder in files.ls(root, detail=False):
            if (found := re.search(r"/step-(\d+)$", folder)) and step < int(found[1]) <= last:
                yield files, folder


def _check_config(config: Any, resizing_option: str) -> None:
    """Raise ConfigError if the trainer has state or communication that the job cannot see."""
    degrees, checkpoint = config.parallelism, config.checkpoint
    risks = {
        "another trainer, whose state and steps the job does not know": (
            type(config) is not Trainer.Config
        ),
        "another checkpointer, whose files the job cannot find": (
            type(checkpoint) is not CheckpointManager.Config
        ),
        "a loader that is no ParallelAwareDataloader, whose position the job cannot restore": (
            not isinstance(config.dataloader, ParallelAwareDataloader.Config)
        ),
        "--checkpoint.create_seed_checkpoint, which ends before the job gets any state": (
            checkpoint.create_seed_checkpoint
        ),
        "--checkpoint.async_mode async_with_pinned_mem, whose processes have a group that the job "
        "cannot abort": "pinned" in getattr(checkpoint, "async_mode", ""),
        "--training.enable_cpu_offload, with which the set-up of the model may never end": (
            config.training.enable_cpu_offload
        ),
        "--comm.mode, which needs other process groups than those of the job": (
            config.comm.mode != "default"
        ),
    }
    for reason in filter(risks.get, risks):
        raise _cannot_recover(reason)
    further = {
        "context parallelism": degrees.context_parallel_degree > 1,
        "quantization": has_quantization(config.model_spec.model),
    }
    others = (
        degrees.data_parallel_replicate_degree,
        degrees.tensor_parallel_degree,
        degrees.pipeline_parallel_degree,
        degrees.expert_parallel_degree,
    )
    if resizing_option and (max(others) > 1 or any(further.values())):
        raise _fixed_size(resizing_option)
    for name in filter(further.get, further):
        note_untested(f"torchtitan with {name}")


def _check_quantized(model_parts: Any) -> None:
    """Raise ConfigError if a quantized model has more than plain weights and the usual buffers."""
    for part in model_parts:
        for name, param in part.named_parameters():
            local = param.to_local() if isinstance(param, DTensor) else param
            if type(local) not in (torch.Tensor, torch.nn.Parameter):
                raise _cannot_recover(
                    f"this quantization, because the job cannot see the values inside of {name}, "
                    f"which is a {type(local).__name__}"
                )
        if any(type(its).__name__ == "NVFP4Linear" for its in part.modules()):
            raise _cannot_recover("NVFP4, whose seeds for rounding may differ between replicas")


def _cannot_recover(reason: str) -> ConfigError:
    return ConfigError(
        f"torchtitan cannot recover with {reason}: turn it off, or use `-m torchtitan.train` with "
        "--max-restarts"
    )


def _fixed_size(option: str) -> ConfigError:
    return ConfigError(
        "torchtitan can change its number of ranks only with a dense model and FSDP2 alone, "
        f"without quantization: remove {option}, and add standby nodes"
    )
