"""Finds Hugging Face's `Trainer`. Only a job with one imports huggingface.py, and transformers."""

import sys
from collections.abc import Callable
from typing import Any

from resilient.adapter import Loop, Program, around, patch, require, when_imported
from resilient.frameworks.accelerate import AccelerateSupport
from resilient.frameworks.names import (
    ACCELERATE,
    SUMS_OF_TRL,
    TRAINER,
    packages_of,
    require_release,
)


class HuggingFaceSupport(AccelerateSupport):
    """The adapter of Accelerate, and of Hugging Face's `Trainer`, which builds on it."""

    def attach(self, program: Program) -> None:
        super().attach(program)
        settings = "args.output_dir", "args.learning_rate", "args.seed"
        when_imported(
            "transformers.trainer",
            lambda module: program.adapt_before(module.Trainer, "train", settings),
        )

    def matches(self, trainer: Any) -> bool:
        return isinstance(trainer, getattr(sys.modules.get("transformers.trainer"), "Trainer", ()))

    def adapt(self, loop: Loop, trainer: Any) -> None:
        require_release("transformers")
        require_release("accelerate")
        require({**TRAINER, **ACCELERATE})
        if "trl" in packages_of(trainer):
            SUMS_OF_TRL.is_usable()
        from resilient.frameworks.huggingface import HuggingFaceAdapter

        HuggingFaceAdapter(loop, trainer)

    def observe(self, trainer: Any, record: Callable[[dict[str, Any]], None]) -> None:
        from resilient.frameworks.huggingface import trained_objects

        def begin(below: Any, *args: Any, **kwargs: Any) -> Any:
            record(trained_objects(trainer))
            return below(*args, **kwargs)

        patch(trainer.callback_handler, "on_train_begin", around(begin))
