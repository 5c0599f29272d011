"""Says at the first optimizer step of a process what its user may wrongly expect of the job.

These lines also concern a script without a train function. They only follow from guesses, so they
change nothing.
"""

from __future__ import annotations

import itertools
import os
import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from resilient.core.protocol import startup
from resilient.notices import warn

_LAUNCHED_BY_ACCELERATE = "ACCELERATE_DYNAMO_USE_FULLGRAPH"
"""A variable that `accelerate launch` always sets, and that a trainer never sets."""
_SETTING = re.compile(r"^\W*(distributed_type|mixed_precision)\W+(FSDP|DEEPSPEED|\w+16|fp8)", re.M)
_MAX_FILES, _MAX_CHARS = 100, 1 << 14


def look() -> None:
    """Say the lines, if this is rank 0."""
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
        _name_unread_settings(used)


def _name_unread_settings(used: dict[str, object]) -> None:
    """Say so if a configuration of `accelerate launch` asks for something that the job lacks."""
    kind = getattr(used.get("distributed_type"), "value", "")
    lacks = {
        "distributed_type": kind not in ("FSDP", "DEEPSPEED"),
        "mixed_precision": kind != "DEEPSPEED" and used.get("_mixed_precision") == "no",
    }
    for path, text in _configurations():
        if unread := [f"{key}: {value}" for key, value in _SETTING.findall(text) if lacks[key]]:
            warn(
                "unread configuration",
                f"this job trains without `{'` and `'.join(unread)}` of {path}, because only "
                "`accelerate launch` reads this file. To use it, run `resilient adapt -- "
                f"accelerate launch --config_file {path} SCRIPT`",
            )
            return


def _configurations() -> Iterator[tuple[Path, str]]:
    """Yield the default configuration of Accelerate, and those in or just below this directory."""
    cache = os.environ.get("XDG_CACHE_HOME", "~/.cache")
    home = os.path.expanduser(os.environ.get("HF_HOME", f"{cache}/huggingface"))
    patterns = "*.y*ml", "*[cC]onf*/*.y*ml", "accelerate*/*.y*ml"
    nearby = (path for pattern in patterns for path in sorted(Path().glob(pattern)))
    paths = itertools.chain([Path(home, "accelerate/default_config.yaml")], nearby)
    with suppress(OSError):
        for path in filter(os.path.isfile, itertools.islice(paths, _MAX_FILES)):
            with suppress(OSError), path.open(errors="replace") as file:
                if "distributed_type" in (text := file.read(_MAX_CHARS)):
                    yield path, text
