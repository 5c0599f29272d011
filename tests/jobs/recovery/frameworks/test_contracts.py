"""The private names of the frameworks that the adapters use, and what the adapters refuse.

If a new release of a framework fails here, the test names the part of the adapter to change.
"""

import contextlib
import dataclasses
import importlib
import inspect
import io
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, SequentialSampler

import resilient
from resilient.core.state.objects.walk import callbacks_of
from resilient.frameworks.lightning.trainer import _check_strategy
from resilient.frameworks.names import TRAINER
from tests.components.harness import run_alone
from tests.jobs.recovery.frameworks.runs import NEEDS_FRAMEWORKS

pytestmark = NEEDS_FRAMEWORKS


class Model(nn.Linear):
    def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": super().forward(x).sum() * 0 + 1}


def trainer_of_transformers(out: str, **options: Any) -> Any:
    from transformers import Trainer, TrainingArguments

    args = TrainingArguments(out, max_steps=3, use_cpu=True, save_strategy="no", **options)
    return Trainer(Model(1, 1), args, train_dataset=[{"x": torch.ones(1)}] * 24)


def check_transformers(out: str) -> None:
    trainer = trainer_of_transformers(out, logging_steps=2)
    run_epoch, log, sums = trainer._run_epoch, trainer._maybe_log_save_evaluate, []
    shared = ["model", "trial", "epoch", "ignore_keys_for_eval", "start_time"]
    assert list(inspect.signature(log).parameters) == [
        "tr_loss", "grad_norm", *shared, "learning_rate",
    ]  # fmt: skip

    def check_epoch(**kwargs: Any) -> None:
        position = {"epochs_trained", "steps_trained_in_current_epoch", "resume_from_checkpoint"}
        assert kwargs.keys() >= {*shared, *position, "steps_in_epoch"}
        run_epoch(**kwargs)

    def note_sums(*args: Any, **kwargs: Any) -> None:
        logged = trainer._total_loss_scalar, trainer._globalstep_last_logged
        sums.append((trainer._tr_loss.item(), *logged))
        log(*args, **kwargs)

    trainer._run_epoch, trainer._maybe_log_save_evaluate = check_epoch, note_sums
    trainer.train()
    assert sums == [(1, 0, 0), (2, 0, 0), (1, 2, 2), (1, 2, 2)]  # three steps, and the epoch
    assert trainer._initial_num_input_tokens_seen == trainer._initial_global_step == 0


def check_trl(out: str) -> None:
    import trl

    for kind in (trl.SFTTrainer, trl.DPOTrainer, trl.GRPOTrainer):
        names = inspect.unwrap(kind.__init__).__code__.co_names
        assert {"_metrics", "_total_train_tokens"} <= set(names)
        assert ("_buffered_inputs" in names) == (kind is trl.GRPOTrainer)
    assert {"_step", "entropy_coef", "_last_world_entropy"} <= set(names)

    @resilient.train
    def main(job: resilient.Job) -> None:
        trainer = trainer_of_transformers(out)  # a real one would need vLLM, and so a GPU
        trainer._buffered_inputs, trainer.args.use_vllm = None, True
        with pytest.raises(resilient.ConfigError, match="support Trainer: "):
            job.adapt(trainer)
        trainer.__class__ = trl.GRPOTrainer
        trainer.args.vllm_mode = "colocate"
        with pytest.raises(resilient.ConfigError, match='set vllm_mode="server"'):
            job.adapt(trainer)
        trainer.args.vllm_mode, trainer.rollout_func = "server", print
        with pytest.raises(resilient.ConfigError, match="rollout_func"):
            job.adapt(trainer)

    main()


def check_generating_trainers(out: str) -> None:
    """Find all trainers of TRL. Their constructors would need models and servers."""
    import trl

    from resilient.frameworks.rollouts import has_rollouts

    @dataclasses.dataclass
    class OwnConfig(trl.SFTConfig):
        temperature: float = 2.0

    def trainer_with(kind: type, configuration: type) -> Any:
        trainer = trainer_of_transformers(out)
        trainer.__class__, trainer.args.__class__ = kind, configuration
        return trainer

    def class_in(path: Path, suffix: str) -> type:
        name = ".".join(path.relative_to(root.parent).with_suffix("").parts)
        found = vars(importlib.import_module(name)).items()
        return next(kind for key, kind in found if key.endswith(suffix) and kind.__module__ == name)

    @resilient.train
    def main(job: resilient.Job) -> None:
        assert not has_rollouts(trainer_with(trl.SFTTrainer, OwnConfig))
        for path in root.rglob("*_trainer.py"):
            settings = path.with_name(path.name.replace("_trainer", "_config"))
            if not settings.exists():
                continue
            trainer = trainer_with(class_in(path, "Trainer"), class_in(settings, "Config"))
            if not has_rollouts(trainer):
                with_given_data.add(type(trainer).__name__.removesuffix("Trainer"))
            elif not isinstance(trainer, trl.GRPOTrainer | trl.RLOOTrainer):
                refused.add(name := type(trainer).__name__)
                with pytest.raises(resilient.ConfigError, match=f"support {name}: "):
                    job.adapt(trainer)

    root, with_given_data, refused = Path(trl.__file__).parent, set(), set()
    main()
    assert with_given_data == {"_Base", "SFT", "DPO", "KTO", "Reward", "CPO", "ORPO"}, (
        with_given_data
    )
    assert {"AsyncGRPOTrainer", "DistillationTrainer", "GKDTrainer"} <= refused


def check_early_arguments(out: str) -> None:
    import trl

    options = {"use_cpu": True, "bf16": False}
    works, refused = trl.SFTConfig(out, **options), trl.GRPOConfig(out, **options)

    @resilient.train
    def main(job: resilient.Job) -> None:
        from transformers import Trainer

        assert works.world_size == 1
        job.adapt(Trainer(Model(1, 1), works))
        with pytest.raises(resilient.ConfigError, match="parse it inside"):
            job.adapt(Trainer(Model(1, 1), refused))

    main()


def check_accelerate(out: str) -> None:
    from accelerate import Accelerator, state

    @resilient.train
    def main(job: resilient.Job) -> None:
        early, late, forgotten = (job.loader(range(16), 2, num_replicas=2) for _ in range(3))
        assert len(early) == 4
        accelerator = Accelerator(cpu=True)
        assert len(late) == len(forgotten) == 8
        assert accelerator.prepare(late) is late and len(late) == 4
        with pytest.raises(resilient.ConfigError, match="Accelerator first"):
            accelerator.prepare(early)
        with pytest.raises(resilient.ConfigError, match=r"loader .*accelerator\.prepare"):
            job.protect(loader=forgotten)

    main()
    state.AcceleratorState._reset_state(reset_partial_state=True)
    state.GradientState._reset_state()
    assert not state.PartialState._shared_state and not state.GradientState._shared_state


def check_lightning(out: str) -> None:
    import lightning
    from lightning.fabric.utilities.distributed import DistributedSamplerWrapper

    assert not lightning.pytorch.callbacks.ModelCheckpoint()._defer_save_until_validation
    sampler, sums = SequentialSampler([0]), []
    assert DistributedSamplerWrapper(sampler, num_replicas=2, rank=0).dataset._sampler is sampler

    class Module(lightning.LightningModule):
        def training_step(self, batch: torch.Tensor) -> None:
            self.log("size", batch.sum(), on_epoch=True, batch_size=1)
            assert self.trainer.fit_loop._data_fetcher.prefetch_batches == 1
            (metric,) = self.trainer.fit_loop.epoch_loop._results.values()
            sums.append((metric.value.item(), metric.cumulated_batch_size.item(), metric.has_reset))

        def configure_optimizers(self) -> None:
            return None

    options = {"accelerator": "cpu", "logger": False, "enable_checkpointing": False}
    lightning.Trainer(max_epochs=1, **options).fit(Module(), DataLoader([2.0, 3.0]))
    assert sums == [(2, 1, False), (5, 2, False)]
    fabric = lightning.Fabric(accelerator="cpu", callbacks=[callback := object()])
    assert callbacks_of(fabric) == [callback]


def check_refusals(out: str) -> None:
    import lightning

    @resilient.train
    def main(job: resilient.Job) -> None:
        with pytest.raises(resilient.ConfigError, match="auto_find_batch_size"):
            job.adapt(trainer_of_transformers(out, auto_find_batch_size=True))
        trainer = trainer_of_transformers(out)
        trainer.get_train_dataloader = lambda: DataLoader([0], batch_size=None)
        job.adapt(trainer, rebuild=True)
        with pytest.raises(resilient.ConfigError, match=r"DataLoader .*batch_size"):
            trainer.train()
        with pytest.raises(resilient.ConfigError, match="BackboneFinetuning freezes parameters"):
            callbacks = [lightning.pytorch.callbacks.BackboneFinetuning()]
            job.adapt(lightning.Trainer(strategy="ddp", callbacks=callbacks, logger=False))
        ddp = lightning.pytorch.strategies.DDPStrategy
        with pytest.raises(resilient.ConfigError, match=r"Own, .*state"):
            own = type("Own", (ddp,), {"configure_ddp": lambda _: None})
            job.adapt(lightning.Trainer(strategy=own(), logger=False))
        with contextlib.redirect_stderr(said := io.StringIO()):
            assert _check_strategy(type("Harmless", (ddp,), {})()) == "DDPStrategy"
        assert "Harmless is not tested" in said.getvalue()
        with pytest.raises(resilient.ConfigError, match=r"Fabric .*epochs"):
            job.loader(lightning.fabric.wrappers._FabricDataLoader(DataLoader([0])), rebuild=True)
        TRAINER["transformers/trainer"] += " _gone"
        with pytest.raises(resilient.ConfigError, match="transformers lacks _gone"):
            job.adapt(trainer)
        sys.modules["transformers"].__version__ = "4.57.0"
        with pytest.raises(resilient.ConfigError, match="install 'transformers>=5"):
            job.adapt(trainer)

    main()


@pytest.mark.parametrize("name", [name[6:] for name in dir() if name.startswith("check_")])
def test_contract(warm, tmp_path, name):
    """Each check has its own process, because the frameworks keep state in the process."""
    assert "checked" in run_alone(warm, tmp_path / "log", Path(__file__), name, str(tmp_path))


if __name__ == "__main__":
    globals()[f"check_{sys.argv[1]}"](sys.argv[2])
    print("checked")


def test_the_checksum_of_the_samples_sees_the_order_of_a_table() -> None:
    import datasets

    from resilient.core.data.samples import checksum_of_samples

    table = datasets.Dataset.from_dict({"text": [f"line {number}" for number in range(100)]})
    for part in (lambda its: its, lambda its: its["text"], lambda its: its.to_pandas()):
        checksums = [checksum_of_samples(part(table.shuffle(seed))) for seed in (0, 0, 1)]
        assert checksums[0] == checksums[1] != checksums[2]
