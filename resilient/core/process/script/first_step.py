"""Checks at the first optimizer step of a process what its user may wrongly expect of the job.

The checks also concern a script without a train function. The job is refused if it lacks what a
configuration of Accelerate asks for, because its result would differ from the intended one.
"""

import itertools
import os
import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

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
        warn(
            "no trainer",
            "--adapt has found no Trainer of Hugging Face or Lightning, and has no effect from now "
            "on. So this job only restarts (see --restart-args), and --checkpoint-dir and --inject "
            "have no effect either. To keep the steps, convert the loop with @resilient.train",
        )
    elif startup.HANDOVER in os.environ and not settings.has_restart_arguments:
        warn(
            "no train function",
            "an optimizer steps outside of a train function, so this job only restarts (see "
            "--restart-args), and --checkpoint-dir and --inject have no effect on these steps. For "
            "the Trainer of Hugging Face or Lightning, add --adapt. Otherwise use @resilient.train",
        )
    state = getattr(sys.modules.get("accelerate.state"), "AcceleratorState", None)
    if (
        used := getattr(state, "_shared_state", None)
    ) and _LAUNCHED_BY_ACCELERATE not in os.environ:
        _refuse_unread_settings(used, waived)


def _refuse_unread_settings(used: dict[str, object], waived: set[str]) -> None:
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
        for path, text in _configurations()
    }
    if (path := next(filter(unread.get, unread), None)) is None:
        return
    settings = " and ".join(f"`{key}: {value}`" for key, value in unread[path].items())
    waivers = " ".join("=".join(_WAIVERS[key]) for key in unread[path])
    text = (
        f"without {settings} of {path}, because only `accelerate launch` reads this file: run "
        f"`resilient adapt -- accelerate launch --config_file {path} SCRIPT`, or set {waivers} if "
        "the file is not meant for this job"
    )
    # A repository may offer several configurations. The job is right if it is one of them.
    if path == _default_configuration() or all(unread.values()):
        raise ConfigError(f"this job would train {text}")
    warn("unread configuration", f"this job trains {text}")


def _default_configuration() -> Path:
    cache = os.environ.get("XDG_CACHE_HOME", "~/.cache")
    home = os.path.expanduser(os.environ.get("HF_HOME", f"{cache}/huggingface"))
    return Path(home, "accelerate/default_config.yaml")


def _configurations() -> Iterator[tuple[Path, str]]:
    """Yield the default configuration of Accelerate, and those in or just below this directory."""
    patterns = "*.y*ml", "*[cC]onf*/*.y*ml", "accelerate*/*.y*ml"
    nearby = (path for pattern in patterns for path in sorted(Path().glob(pattern)))
    paths = itertools.chain([_default_configuration()], nearby)
    with suppress(OSError):
        for path in filter(os.path.isfile, itertools.islice(paths, _MAX_FILES)):
            with suppress(OSError), path.open(errors="replace") as file:
                if "distributed_type" in (text := file.read(_MAX_CHARS)):
                    yield path, text
