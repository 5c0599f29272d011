"""torchtitan's own program in a train function. It keeps its mesh, its loader and its checkpoints.

The job protects what the engine of torchtitan hands to its checkpointer. It takes the modules, the
optimizers and the schedulers out of their containers, because these return copies of fused
parameters, and make a step to create a state. Usually these objects form a `Shard`. If the number
of ranks may change, the job chooses one of the meshes of `mesh_for`, and reshards them like those
of any other script.

A step is committed directly after the update, because the logging has collectives in which a fault
would cost the step. A checkpoint and a validation are sections after that.

After a fault, a survivor closes its trainer, and builds another one in the same process. So it
keeps its CUDA context and its compiled code. `_Remains` checks that the old trainer has freed its
memory. If not, only this rank gets a new process.
"""

import gc
import math
import os
import re
import secrets
import sys
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from datetime import datetime, timedelta
from functools import partial
from types import SimpleNamespace
from typing import Any
from weakref import WeakSet

import fsspec
import torch
import torch.distributed as dist
from torch.distributed import config as settings_of_torch
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.data import GrainDataLoader
from torchtitan.components.optim import DistMuon, optim
from torchtitan.distributed import utils as distributed
from torchtitan.distributed.cuda_graph import cuda_graph_teardown
from torchtitan.models.common.aux_loss import AuxLoss
from torchtitan.models.common.linear import async_linear
from torchtitan.models.common.moe import token_dispatcher
from torchtitan.models.common.moe.moe import BatchWiseLoadBalanceLoss
from torchtitan.observability import metrics
from torchtitan.quantization._fsdp_tensor import _ShardedFSDPTensor
from torchtitan.quantization.utils import has_quantization
from torchtitan.trainer import Trainer, logger
from torchtitan.training_engine import TrainingEngine

from resilient.adapter import (
    Adapter,
    ConfigError,
    Fields,
    Internals,
    Loop,
    Protectable,
    Shard,
    around,
    local_tensor,
    look_into,
    note_timeout,
    note_untested,
    patch,
    require,
)
from resilient.frameworks.names import TORCHTITAN, require_release
from resilient.frameworks.torchtitan_data import AllPositions, OwnPosition, Portion, Share, Streams

_USE_MODULE = "start torchtitan with `-m resilient.torchtitan` in place of `-m torchtitan.train`"
_DEGREES = ("dp_replicate", "dp_shard", "cp", "tp", "pp", "ep")
_KNOWN_STATES = {"model", "optimizer", "lr_scheduler", "ema", "dataloader", "train_state"}
"""The entries of a checkpoint that the adapter protects in its own way."""

_BEYOND_ABORTS = {
    "DeepEP": token_dispatcher.DeepEPTokenDispatcher.Config,
    "HybridEP": token_dispatcher.HybridEPTokenDispatcher.Config,
    "asynchronous tensor parallelism": (
        async_linear.AsyncColumnParallelLinear.Config,
        async_linear.AsyncRowParallelLinear.Config,
    ),
}
"""The parts of a model whose kernels wait for other ranks without NCCL."""

TOLERATED_SHARE = 0.01
"""The part of a GPU that the old trainers of a process may keep, as for workspaces of cuBLAS."""


class TitanSupport(Adapter):
    """Lets `job.adapt` take the module `torchtitan.train`."""

    takes_mesh = True

    def __init__(self) -> None:
        self._training: TitanTraining | None = None
        self._remains = _Remains()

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
        self._remains.begin(loop.device)
        self._training = TitanTraining(loop, self._remains)

    def end_call(self) -> None:
        training, self._training = self._training, None
        if training is not None:
            training.close()

    def needs_new_process(self) -> bool:
        return self._remains.has_foreign_buffers

    def why_unfit(self) -> str:
        return self._remains.find()

    def observe(self, trainer: Any, record: Callable[[dict[str, Any]], None]) -> None:
        def build(config: Any) -> Any:
            _set_up_torch(config)
            built = below(config)
            record(_trained_objects(built.engine))
            return built

        below = patch(Trainer.Config, "build", lambda _: build)


def mesh_for(degrees: Any, num_ranks: int) -> dict[str, int] | None:
    """Return the axes of torchtitan's mesh for a number of ranks, or None if it does not fit.

    A config with replicas and a fixed degree of sharding gets fewer replicas. In any other one, the
    degree of sharding changes. No degree grows beyond its configured value.
    """
    replicate, shard = degrees.data_parallel_replicate_degree, degrees.data_parallel_shard_degree
    pp, ep = degrees.pipeline_parallel_degree, degrees.expert_parallel_degree
    cp, tp = degrees.context_parallel_degree, degrees.tensor_parallel_degree
    if 0 < replicate * shard * pp * cp * tp < num_ranks:
        return None
    if replicate > 1 and shard > 0:
        replicate = num_ranks // (shard * pp * cp * tp)
    else:
        shard = num_ranks // (replicate * pp * cp * tp)
    sizes = {"pp": pp, "dp_replicate": replicate, "dp_shard": shard, "cp": cp, "tp": tp}
    return sizes if math.prod(sizes.values()) == num_ranks and shard * cp * tp % ep == 0 else None


def _set_up_torch(config: Any) -> None:
    """Make the settings that torchtitan makes only if it creates the process group itself."""
    torch.autograd.set_multithreading_enabled(False)
    has_pipeline = config.parallelism.pipeline_parallel_degree > 1
    patch(settings_of_torch, "pipeline_per_edge_p2p", lambda _: has_pipeline)


class _Remains:
    """Tracks the memory and the work that earlier trainers have left in this process.

    Only the state of a trainer may stay on the GPU, because the job restores the next one from it.

    Attributes:
        saving: the checkpoint that the last trainer was writing in the background, or None.
        place: the rank and the world size, which compiled code may have as constants, or None.
        has_foreign_buffers: a back end beside NCCL has mapped the memory of other ranks.
    """

    def __init__(self) -> None:
        self.has_foreign_buffers = False
        self.saving: Future[Any] | None = None
        self.place: Any = None
        self._device: torch.device | None = None
        self._first_bytes = self._buffer_bytes = 0
        self._modules: WeakSet[torch.nn.Module] = WeakSet()
        self._state: WeakSet[torch.UntypedStorage] = WeakSet()

    def begin(self, device: torch.device) -> None:
        """Note the memory that is in use before the first trainer."""
        if self._device is None and device.type != "cpu":
            self._device, self._first_bytes = device, torch.accelerator.memory_allocated(device)

    def add(self, model_parts: list[torch.nn.Module], state: Iterable[torch.Tensor]) -> None:
        """Note the modules and the state of a trainer that has ended."""
        self._modules.update(model_parts)
        buffers = (buffer for part in model_parts for buffer in part.buffers())
        self._buffer_bytes = sum(local_tensor(buffer).nbytes for buffer in buffers)
        tensors = (local_tensor(tensor) for tensor in state)
        self._state.update(t.untyped_storage() for t in tensors if t.device == self._device)

    def forget_state(self) -> None:
        """Count the state of the earlier trainers as a leak from now on, because it is restored."""
        self._state.clear()

    def find(self) -> str:
        """Return what would harm a further trainer, or ""."""
        if self.saving is not None and not self.saving.done():
            return "torchtitan still writes a checkpoint in the background"
        self.saving = None
        if self._device is None:
            return ""
        limit_bytes = TOLERATED_SHARE * torch.accelerator.get_memory_info(self._device)[1]
        if self._modules or self._kept_bytes() > limit_bytes:
            gc.collect()  # torchtitan has turned the automatic collection off
        if (kept_bytes := self._kept_bytes()) > limit_bytes:
            return f"the old trainer has not returned {kept_bytes >> 20} MiB of GPU memory"
        return ""

    def _kept_bytes(self) -> int:
        used_bytes = torch.accelerator.memory_allocated(self._device) - self._first_bytes
        if self._modules:  # they would keep their parameters after the restore, too
            return used_bytes
        # The job has the buffers of two commits.
        state_bytes = sum(storage.nbytes() for storage in self._state) + 2 * self._buffer_bytes
        return used_bytes - state_bytes


def _trained_objects(engine: Any) -> dict[str, Any]:
    """Return the modules, the optimizers and the schedulers, and show their quantized weights."""
    weights = map(local_tensor, engine.optim.parameters)
    if any(isinstance(weight, _ShardedFSDPTensor) for weight in weights):
        look_into(_ShardedFSDPTensor, "_tensor")  # each gather quantizes these values again
    kinds = {
        "model": engine.model_parts,
        "optimizer": engine.optim.optimizers,
        "scheduler": engine.optim.lr_schedulers,
    }
    return {f"{kind}{i or ''}": one for kind, some in kinds.items() for i, one in enumerate(some)}


class _Averages(Protectable):
    """The moving averages of the weights, which torchtitan keeps as the state of optimizers."""

    def __init__(self, ema: Any) -> None:
        self._tensors = {
            f"{name}.{key}": average
            for holder in ema
            for group in holder.param_groups
            for name, param in zip(group["param_names"], group["params"], strict=True)
            for key, average in holder.state[param]["ema_params"].items()
        }

    def tensors(self) -> dict[str, torch.Tensor]:
        return self._tensors

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state: Any) -> None:
        pass


class _MeshShard(Shard):
    """Says which ranks are replicas. Their places differ only on the axis "dp_replicate"."""

    def __init__(self, context: Any) -> None:
        replicas = context.get_optional_mesh("dp_replicate")
        if replicas is not None:
            self.number = min(dist.get_process_group_ranks(replicas.get_group()))
        self.layout = str([getattr(context, name) for name in _DEGREES])


class _Counters(Fields):
    """The state of the engine, the newest validated step, and the value of `load_step`."""

    def __init__(self, engine: Any, load_step: int) -> None:
        self._engine, self.validated_step = engine, engine.num_completed_steps
        self.restored_load_step = self._load_step = load_step

    def read(self) -> dict[str, Any]:
        own = {"validated_step": self.validated_step, "load_step": self._load_step}
        return {**self._engine.state_dict(), **own}

    def write(self, values: dict[str, Any]) -> None:
        self._engine.load_state_dict(values)
        self.validated_step, self.restored_load_step = values["validated_step"], values["load_step"]


class TitanTraining:
    """Connects the trainer of one call with the job. Its patches end with `close`."""

    def __init__(self, loop: Loop, remains: _Remains) -> None:
        self._loop, self._remains = loop, remains
        self._patches = ExitStack()
        self._trainer: Any = None  # it exists from the beginning of its constructor
        self._streams: Streams | None = None
        self._num_streams = self._per_stream = 0  # only if the number of ranks may change
        self._replace(Trainer.Config, "build", self._build)

    def _replace(self, owner: Any, name: str, function: Callable[..., Any]) -> None:
        patch(owner, name, around(function), until=self._patches)

    @property
    def _engine(self) -> Any:
        return self._trainer.engine

    @property
    def _saver(self) -> Any:
        """The checkpointer of torchtitan, or None."""
        return getattr(self._engine, "checkpointer", None)

    # ------------------------------------------------------------ before the first step

    def _build(self, below: Any, config: Any) -> Any:
        """Replaces `Trainer.Config.build`."""

        def init(below: Any, trainer: Any, config: Any) -> None:
            self._trainer = trainer
            below(trainer, config)

        if type(config) is not Trainer.Config:
            raise _cannot_recover("another trainer, whose state and steps the job does not know")
        AuxLoss._group_counts.clear()  # the modules of each trainer add themselves
        self._replace(Trainer, "__init__", init)
        self._replace(TrainingEngine, "__init__", self._make_engine)
        # The agent enforces the timeouts. Those of torch would also end the waits of a recovery.
        self._replace(distributed, "set_pg_timeouts", lambda *_, **__: None)
        self._replace(optim, "wrap_with_cuda_graph", _without_graph)
        trainer = below(config)
        self._replace(trainer, "close", _close_after_success)
        self._replace(trainer.engine, "load_checkpoint", self._load)
        self._replace(trainer.engine, "optim_step", self._end_step)
        if self._saver is not None:
            self._replace(self._saver, "save", self._save)
        if trainer.config.validator is not None:
            self._replace(trainer.validator, "validate", self._validate)
        return trainer

    def _make_engine(self, below: Any, engine: Any, config: Any, **options: Any) -> None:
        """Replaces the constructor of the engine. The overrides have changed the config by now."""
        loop = self._loop
        _check_config(config, loop.resizing_option)
        if back_end := _beyond_aborts(config):
            self._remains.has_foreign_buffers = True
            loop.end_at_abort(back_end)
        _set_up_torch(config)
        self._keep_logs(config)
        for seconds in config.comm.init_timeout_seconds, config.comm.train_timeout_seconds:
            note_timeout(timedelta(seconds=seconds))
        if loop.has_mesh:
            self._fit_to_ranks(config)
        below(engine, config, **options)
        self._forget_code_of_other_place(engine.parallelism_context)
        only_once = self._patches.enter_context(ExitStack())  # the validator builds loaders, too
        make = around(partial(self._make_streams, only_once))
        patch(type(config.dataloader), "build", make, until=only_once)

    def _fit_to_ranks(self, config: Any) -> None:
        """Give the config the degrees for these ranks, and keep its first global batch."""
        training, degrees = config.training, config.parallelism
        if (sizes := mesh_for(degrees, self._loop.world_size)) is None:
            raise ConfigError(f"the degrees of torchtitan do not fit {self._loop.world_size} ranks")
        configured = degrees.data_parallel_replicate_degree * degrees.data_parallel_shard_degree
        first = self._num_streams = configured if configured > 0 else self._loop.first_world_size
        group = degrees.num_pp_microbatches if sizes["pp"] > 1 else 1
        per_pass = training.num_tokens_per_microbatch_per_dp_rank * group
        whole = training.num_tokens_per_train_step
        num_groups, rest = divmod(whole, per_pass * first) if whole > 0 else (1, 0)
        if rest:
            raise ConfigError(
                f"make training.num_tokens_per_train_step a multiple of {per_pass * first}"
            )
        self._per_stream, size = num_groups * group, sizes["dp_replicate"] * sizes["dp_shard"]
        training.num_tokens_per_train_step = per_pass * math.ceil(first * num_groups / size) * size
        degrees.data_parallel_replicate_degree = sizes["dp_replicate"]
        degrees.data_parallel_shard_degree = sizes["dp_shard"]

    def _forget_code_of_other_place(self, context: Any) -> None:
        """Reset the compiler if its code may have the coordinates of another place in the mesh."""
        is_divided = max(context.cp, context.tp, context.ep) > 1
        place = (dist.get_rank(), context.world_size) if is_divided else ()
        if self._remains.place not in (None, place):
            torch.compiler.reset()
        self._remains.place = place

    def _make_streams(self, once: ExitStack, below: Any, config: Any, **options: Any) -> Streams:
        """Replaces `build` of the loader's config, so the checkpointer gets the streams, too."""
        once.close()
        rank, size, trainer = options["dp_rank"], options["dp_world_size"], self._trainer
        num_passes = trainer.gradient_accumulation_steps * trainer.num_pp_microbatches
        num_streams, per_stream = self._num_streams or size, self._per_stream or num_passes
        sizes = options["num_tokens_per_microbatch"], options["max_context_length"]
        self._streams = streams = Streams(
            partial(below, config, **options | {"dp_world_size": num_streams}),
            Portion(per_stream, *sizes),
            Share.of(rank, size, num_streams * per_stream, num_passes),
            shares=bool(self._loop.resizing_option),  # a rehearsal has a mesh, but no other rank
        )
        if streams.has_buffer and dist.get_rank() == 0:
            logger.warning(
                "resilient: no state has the samples in a shuffle buffer of datasets, so each "
                "recovery reads the stream again from its beginning. For a long training, use "
                "dataloader.shuffle, and do not call shuffle() on the stream"
            )
        return streams

    def _keep_logs(self, config: Any) -> None:
        """Let TensorBoard and wandb continue their runs. The name of the folder has the time."""
        new = [datetime.now().isoformat(), secrets.token_hex(4)]
        began, run = self._loop.choose_once("torchtitan", lambda earlier: earlier or new) or new
        clock = SimpleNamespace(now=lambda: datetime.fromisoformat(began))
        self._patches.callback(
            setattr, metrics, "datetime", patch(metrics, "datetime", lambda _: clock)
        )
        own = f"-{dist.get_rank()}" if config.metrics.save_for_all_ranks else ""
        if not os.environ.keys() & {"WANDB_RESUME_FROM", "WANDB_FORK_FROM"}:
            for name, value in ("WANDB_RUN_ID", run + own), ("WANDB_RESUME", "allow"):
                if name not in os.environ:  # the next call may have another rank
                    os.environ[name] = value
                    self._patches.callback(os.environ.pop, name, None)

        def log(below: Any, board: Any, *args: Any, **kwargs: Any) -> None:
            below(board, *args, **kwargs)
            board.writer.flush()  # no repeated step would write what a dead rank has buffered

        self._replace(metrics.TensorBoardLogger, "log", log)

    def _load(self, below: Any) -> None:
        """Replaces `engine.load_checkpoint`, which the trainer calls before its loop."""
        loop, engine, saver, streams = self._loop, self._engine, self._saver, self._streams
        assert streams is not None
        newest = step = wanted = -1

        def load() -> int:
            saver.load(step=step)
            return int(engine.num_completed_steps)

        if saver is not None:
            newest, wanted = self._newest_step(), engine.config.checkpointer.load_step
            # The wanted step counts only until this start has written a newer checkpoint.
            if newest == loop.choose_once("torchtitan_step", lambda _: newest):
                step = wanted
            loop.use_checkpoints(newest if step < 0 else step, load)
        self._counters, first_step = _Counters(engine, wanted), engine.num_completed_steps
        streams.begin(first_step)
        loop.show_total(engine.config.training.steps)
        loop.protect(self._objects(streams))
        self._remains.forget_state()
        if loop.step > first_step:
            engine.num_completed_steps = loop.step
            self._check_load_step(wanted)
            streams.seek(loop.step, loop.rewind)
            self._repeat_sections(newest)

    def _objects(self, streams: Streams) -> dict[str, Any]:
        """Return the arguments of `job.protect`."""
        engine, states = self._engine, self._saver.states if self._saver else {}
        objects = _trained_objects(engine) | {"counters": self._counters}
        objects |= {name: state for name, state in states.items() if name not in _KNOWN_STATES}
        objects["internals"] = Internals(["torchtitan"], restored={})  # checkpoints have this name
        if engine.optim.ema is not None:
            objects["ema"] = _Averages(engine.optim.ema)
        if self._loop.has_mesh:
            return objects | {"data": AllPositions(streams)}
        mesh = _MeshShard(engine.parallelism_context)
        return objects | {"data": OwnPosition(streams), "mesh": mesh}

    def _check_load_step(self, wanted: int) -> None:
        """Raise ConfigError if the restored state would override a new --resume-step.

        With the same option as before, the job continues, so that a scheduler can requeue it.
        """
        step = self._loop.step
        if wanted not in (-1, step, self._counters.restored_load_step):
            raise ConfigError(
                f"torchtitan should load step {wanted}, but --checkpoint-dir has step {step}: to "
                "go back, give resilient-run a new --checkpoint-dir"
            )

    def _newest_step(self) -> int:
        """Return the step of the newest checkpoint of torchtitan, or -1. Collective.

        If the user goes back, the later ones are set aside first. The next start would load them.
        """
        loop, saver = self._loop, self._saver
        if loop.goes_back:
            for files, folder in _folders_after(saver, loop.step):
                root, _, name = folder.rpartition("/")
                files.makedirs(aside := f"{root}/given-up", exist_ok=True)
                files.mv(folder, f"{aside}/{name}-{secrets.token_hex(2)}", recursive=True)
        found = torch.tensor(-1 if dist.get_rank() else saver._find_load_step())
        dist.broadcast(found, 0)
        return int(found)

    def _repeat_sections(self, newest: int) -> None:
        """Make up for a checkpoint or a validation that a fault has interrupted."""
        trainer, saver, step = self._trainer, self._saver, self._loop.step
        is_last = step == trainer.config.training.steps
        # A checkpoint in the background may have belonged to an earlier step.
        if saver and max(newest, 0) < (step if is_last else step - step % saver.interval):
            interval, saver.interval = saver.interval, 1
            saver.save(step, last_step=is_last)
            saver.interval = interval
        is_due = trainer.config.validator is not None and trainer.validator.should_validate(step)
        if is_due and self._counters.validated_step < step:
            trainer.validator.validate(trainer.engine.model_parts, step)

    # ------------------------------------------------------------ in the loop

    def _end_step(self, below: Any) -> Any:
        """Replaces `engine.optim_step`."""
        norm = below()
        if (ema := self._engine.optim.ema) is not None:
            ema._maybe_wait_pending()  # offloaded averages may still be on their way to the host
        self._loop.commit(is_needed=self._loop.step + 1 >= self._trainer.config.training.steps)
        return norm

    def _save(self, below: Any, step: int, last_step: bool = False) -> Any:
        """Replaces `checkpointer.save`."""
        saver = self._saver
        if not saver._should_save(step, last_step):
            return False
        self._loop.verify()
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
        self._loop.copy_to_memory()
        section = self._loop.begin_section(name, may_write=False)
        try:
            yield
            section.end(keeps_random=True)
        finally:
            section.leave()

    # ------------------------------------------------------------ after the call

    def close(self) -> None:
        """End the threads of the trainer, and free all of its memory except the state.

        The trainer may be incomplete, and other ranks may be dead. So nothing here waits for them.
        """
        self._patches.close()
        cuda_graph_teardown()  # the abort of a communicator waits for the graphs that use it
        AuxLoss.group_acc.clear()
        engine = getattr(self._trainer, "engine", None)
        saver = getattr(engine, "checkpointer", None)
        if saver is not None:
            self._remains.saving, saver.save_future = saver.save_future, None
            if getattr(saver, "purge_thread", None):  # it may delete an old checkpoint for minutes
                saver.purge_queue.put(None)
                saver.purge_thread = None
        if hasattr(engine, "optim"):
            self._release_state(self._engine)
        for part in self._streams, engine, getattr(self._trainer, "metrics_processor", None):
            with suppress(Exception):  # the error that has ended the call may come again
                if part is not None:
                    part.close()
        self._trainer = self._streams = None

    def _release_state(self, engine: Any) -> None:
        state, optimizers = list(engine.optim.parameters), engine.optim.optimizers
        for param in state:  # the job keeps the parameters
            param.grad = None
        values = (v for one in optimizers for entry in one.state.values() for v in entry.values())
        state += filter(torch.is_tensor, values)
        if engine.optim.ema is not None:
            state += _Averages(engine.optim.ema).tensors().values()
        self._remains.add(engine.model_parts, state)


def _close_after_success(below: Any) -> None:
    """Replaces `trainer.close`. After an error, it would wait for other ranks before the report."""
    if sys.exc_info()[1] is None:
        below()


def _without_graph(below: Any, update: Any, **options: Any) -> Any:
    """Replaces the CUDA graph of the update. Its replay would change the state without any hook."""
    if dist.get_rank() == 0:
        logger.warning("resilient: the optimizer runs the same kernels without a CUDA graph")
    return update


def _folders_after(saver: Any, step: int) -> Iterator[tuple[Any, str]]:
    """Yield the file system and the folder of each later checkpoint, if this rank manages them."""
    files, root = fsspec.url_to_fs(saver.folder)
    if dist.get_rank() == 0 and not saver.load_only and files.isdir(root):
        for folder in files.ls(root, detail=False):
            if (found := re.search(r"/step-(\d+)$", folder)) and step < int(found[1]):
                yield files, folder


def _beyond_aborts(config: Any) -> str:
    """Return the name of a back end whose kernels no abort of NCCL ends, or ""."""
    used = {name: any(config.model.traverse(kind)) for name, kind in _BEYOND_ABORTS.items()}
    used["Dist-MoE"] = config.dist_moe_runtime is not None
    used["the symmetric memory of FSDP2"] = config.parallelism.fsdp_symm_mem_scope is not None
    return next(filter(used.get, used), "")


def _check_config(config: Any, resizing_option: str) -> None:
    """Raise ConfigError if the trainer has state or communication that the job cannot see."""
    saver = config.checkpointer
    risks = {
        "another checkpointer, whose files the job cannot find": (
            saver is not None and type(saver) is not CheckpointManager.Config
        ),
        "create_seed_checkpoint, which ends before the job gets any state": (
            config.create_seed_checkpoint
        ),
        'checkpointer.async_mode "async_with_pinned_mem", whose processes have a group that the '
        "job cannot abort": "pinned" in getattr(saver, "async_mode", ""),
        "training.enable_cpu_offload, with which the setup of the model may never end": (
            config.training.enable_cpu_offload
        ),
        "--comm-backend, which needs other process groups than those of the job": (
            config.comm.backend != "default"
        ),
    }
    for reason in filter(risks.get, risks):
        raise _cannot_recover(reason)
    obstacles = {
        "BatchWiseLoadBalanceLoss, which depends on the order of the passes": any(
            config.model.traverse(BatchWiseLoadBalanceLoss.Config)
        ),
        "ema.offload_to_cpu, whose averages do not say how they are divided": getattr(
            config.optim.ema, "offload_to_cpu", False
        ),
    }
    if resizing_option and (reason := next(filter(obstacles.get, obstacles), "")):
        raise ConfigError(
            f"torchtitan cannot change its number of ranks with {reason}: remove "
            f"{resizing_option}, and add standby nodes"
        )
    untested = {
        "the kernels of MXFP8 or NVFP4": has_quantization(config.model),
        "DistMuon": any(config.optim.traverse(DistMuon.Config)),
        "the replay of steps": config.sdc_replayer is not None,
        "a loader that is no GrainDataLoader": (
            not isinstance(config.dataloader, GrainDataLoader.Config)
        ),
    }
    for name in filter(untested.get, untested):
        note_untested(f"torchtitan with {name}")


def _cannot_recover(reason: str) -> ConfigError:
    return ConfigError(
        f"torchtitan cannot recover with {reason}: turn it off, or use `-m torchtitan.train` with "
        "--max-restarts"
    )
