"""Checks at the first optimizer step of a process what its user may wrongly expect of the job.

The checks also concern a script without a train function. The job is refused if it lacks what a
configuration of Accelerate asks for, because its result would differ from the intended one. It
cannot know which of several files is meant, so each one counts. A file that appears while the job
runs does not count, because it would end the training at the next replacement of rank 0.
"""

import itertools
import math
import os
import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from resilient.core.process.script import preamble
from resilient.core.protocol import startup
from resilient.errors import ConfigError
from resilient.notices import warn

_LAUNCHED_BY_ACCELERATE = "ACCELERATE_DYNAMO_USE_FULLGRAPH"
"""A variable that `accelerate launch` always sets, and that a trainer never sets."""
_SETTING = re.compile(r"^\W*(distributed_type|mixed_precision)\W+(FSDP|DEEPSPEED|\w+16|fp8)", re.M)
_WAIVERS = {
    "distributed_type": ("ACCELERATE_USE_FSDP", "false"),
    "mixed_precision": ("ACCELERATE_MIXED_PRECISION", "no"),
}
"""For each setting, the variable of Accelerate with which a user does without it on purpose."""
_MAX_FILES, _MAX_CHARS = 100, 1 << 14


def waived_settings() -> set[str]:
    """Return the settings that the user does without. Call this before the script runs, because a
    trainer may set the same variables."""
    return {key for key, (name, value) in _WAIVERS.items() if os.environ.get(name) == value}


def look(waived: set[str]) -> None:
    """Say the lines, if this is rank 0.

    Raises:
        ConfigError: the job lacks the precision or the sharding of a configuration.
    """
    if os.environ.get("RANK") != "0":
        return
    # The train function removes the handover.
    settings = startup.read_settings()
    if settings.has_no_trainer:
        unused = ", and writes nothing to --checkpoint-dir" * settings.has_checkpoint_dir
        warn(
            "no trainer",
            "--adapt has found no Trainer of Hugging Face or Lightning, so the script runs "
            f"unmodified. The job cannot continue from memory{unused}. To keep the steps, convert "
            "the loop with @resilient.train",
        )
    elif startup.HANDOVER in os.environ and _expects_checkpoints(settings):
        warn(
            "no train function",
            "an optimizer steps outside of a train function, so the job writes nothing of these "
            "steps to --checkpoint-dir. For the Trainer of Hugging Face or Lightning, add --adapt. "
            "Otherwise convert the loop with @resilient.train",
        )
    state = getattr(sys.modules.get("accelerate.state"), "AcceleratorState", None)
    if (
        used := getattr(state, "_shared_state", None)
    ) and _LAUNCHED_BY_ACCELERATE not in os.environ:
        # The first process reads all files, because the clock of a file server may be ahead.
        is_later = preamble.is_late or os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0"
        _refuse_unread_settings(used, waived, settings.began_unix_s if is_later else math.inf)


def _expects_checkpoints(settings: startup.WorkerSettings) -> bool:
    return settings.has_checkpoint_dir and not settings.has_restart_arguments


def _refuse_unread_settings(used: dict[str, object], waived: set[str], until_unix_s: float) -> None:
    """Raise ConfigError if a configuration of `accelerate launch` asks for what the job lacks."""
    kind = getattr(used.get("distributed_type"), "value", "")
    lacks = {
        "distributed_type": kind not in ("FSDP", "DEEPSPEED"),
        "mixed_precision": kind != "DEEPSPEED" and used.get("_mixed_precision") == "no",
    }
    unread = {
        path: {
            key: value for key, value in _SETTING.findall(text) if lacks[key] and key not in waived
        }
        for path, text in _configurations(until_unix_s)
    }
    if (path := next(filter(unread.get, unread), None)) is None:
        return
    settings = " and ".join(f"`{key}: {value}`" for key, value in unread[path].items())
    keys = sorted({key for of_file in unread.values() for key in of_file})
    waivers = " ".join("=".join(_WAIVERS[key]) for key in keys)
    raise ConfigError(
        f"this job would train without {settings} of {path}, because only `accelerate launch` "
        f"reads this file: run `resilient adapt -- accelerate launch --config_file {path} SCRIPT`, "
        f"or set {waivers} if no such file is meant for this job"
    )


def _default_configuration() -> Path:
    cache = os.environ.get("XDG_CACHE_HOME", "~/.cache")
    home = os.path.expanduser(os.environ.get("HF_HOME", f"{cache}/huggingface"))
    return Path(home, "accelerate/default_config.yaml")


def _configurations(until_unix_s: float) -> Iterator[tuple[Path, str]]:
    """Yield the default configuration of Accelerate, and those in or just below this directory,
    unless they have changed after this time."""
    patterns = "*.y*ml", "*[cC]onf*/*.y*ml", "accelerate*/*.y*ml"
    nearby = (path for pattern in patterns for path in sorted(Path().glob(pattern)))
    paths = itertools.chain([_default_configuration()], nearby)
    with suppress(OSError):
        for path in filter(os.path.isfile, itertools.islice(paths, _MAX_FILES)):
            with suppress(OSError), path.open(errors="replace") as file:
                text = file.read(_MAX_CHARS)
                if "distributed_type" in text and path.stat().st_ctime <= until_unix_s:
                    yield path, text
