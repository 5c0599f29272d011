"""Finds Lightning's `Trainer`. Only `adapt` imports trainer.py, which imports Lightning."""

from collections.abc import Callable
from typing import Any

from torch.optim.optimizer import register_optimizer_step_pre_hook

from resilient.adapter import Loop, Program, patch, require, when_imported
from resilient.frameworks.lightning import files
from resilient.frameworks.lightning.fabric import FabricSupport, has_deepspeed, watch_loaders
from resilient.frameworks.names import of_lightning, packages_of, require_release


class LightningSupport(FabricSupport):
    """The adapter of Fabric, and of Lightning's `Trainer`, which builds on it."""

    def attach(self, program: Program) -> None:
        def watch(package: Any) -> None:
            watch_loaders()
            files.keep_rows(continues=program.step > 0)
            program.adapt_before(
                package.Trainer, "fit", ("default_root_dir", "max_epochs", "max_steps")
            )

        for name in ("lightning.pytorch", "pytorch_lightning"):
            when_imported(name, watch)

    def matches(self, trainer: Any) -> bool:
        return bool(_package_of(trainer)) and hasattr(trainer, "fit_loop")

    def adapt(self, loop: Loop, trainer: Any) -> None:
        require_release(package := _package_of(trainer))
        require(of_lightning(package))
        from resilient.frameworks.lightning.trainer import LightningAdapter

        LightningAdapter(loop, trainer)

    def observe(self, trainer: Any, record: Callable[[dict[str, Any]], None]) -> None:
        def before_step(*_: Any) -> None:  # the trainer has created its optimizers by now
            if not found:
                found.update(
                    {f"optimizer{i}": optimizer for i, optimizer in enumerate(trainer.optimizers)}
                )
                record({"model": trainer.lightning_module, **found})

        def begin(below: Any) -> None:  # the hook would run in the middle of an engine's step
            record({"engine": trainer.strategy.model})
            below()

        found: dict[str, Any] = {}
        if has_deepspeed(trainer):
            patch(trainer.fit_loop, "on_run_start", lambda below: lambda: begin(below))
        else:
            register_optimizer_step_pre_hook(before_step)


def _package_of(trainer: Any) -> str:
    return next(
        (
            package
            for package in packages_of(trainer)
            if package in ("lightning", "pytorch_lightning")
        ),
        "",
    )
