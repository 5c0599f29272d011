"""Lets LLaMA-Factory and ms-swift keep their files when their main modules run again.

Both take each run of their main module for a new training. Their trainers need no more than
Hugging Face's `Trainer`, whose subclasses they are. See directories.py for the rule. No number
depends on this module, so a release with other names only gets a line.
"""

import functools
import os
import sys
from typing import Any

from resilient.adapter import Adapter, Program, around, patch, when_imported
from resilient.frameworks.attributes import OF_PROGRAM
from resilient.frameworks.names import FILES_OF_LLAMA_FACTORY, FILES_OF_SWIFT


class LlamaFactorySupport(Adapter):
    """Keeps trainer_log.jsonl complete, and accepts the files that this training has written."""

    def attach(self, program: Program) -> None:
        OF_PROGRAM.without_state.add("llamafactory.train.callbacks")
        if not FILES_OF_LLAMA_FACTORY.is_usable():
            return
        callback = sys.modules["llamafactory.train.callbacks"].LogCallback

        def on_log(logger: Any, *args: Any, **kwargs: Any) -> None:
            log(logger, *args, **kwargs)
            if logger.thread_pool is not None:  # its only thread writes the line
                logger.thread_pool.submit(int).result()

        log = patch(callback, "on_log", lambda below: functools.wraps(below)(on_log))
        if program.step:
            # With overwrite_output_dir, this method deletes the log.
            patch(callback, "on_init_end", lambda _: lambda *_, **__: None)
            # Without it, the parser refuses a directory that has the final weights.
            when_imported("llamafactory.hparams.parser", _accept_weights)


def _accept_weights(parser: Any) -> None:
    patch(parser, "CHECKPOINT_NAMES", lambda _: ())


class SwiftSupport(Adapter):
    """Keeps the subdirectory of a run, whose name has a number and the time."""

    def attach(self, program: Program) -> None:
        OF_PROGRAM.without_state.update(["swift.optimizers", "swift.trainers.patcher"])
        OF_PROGRAM.restored.add("last_model_checkpoint")
        # The second one is the optimizer inside of DeepSpeed's, which the engine has.
        OF_PROGRAM.skipped.update(["max_memory", "_optimizer_ori"])

        def add_version(add: Any, parent: str) -> str:
            new: str = add(parent)  # it has a collective

            def choose(earlier: str | None) -> str:
                return earlier if earlier and os.path.dirname(earlier) == parent else new

            return program.choose_once("swift", choose) or new

        if FILES_OF_SWIFT.is_usable():
            arguments = sys.modules["swift.arguments.sft_args"]
            patch(arguments, "add_version_to_work_dir", around(add_version))
