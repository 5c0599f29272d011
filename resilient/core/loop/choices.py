"""The values that a training chooses once, such as the directory of its logs.

A framework derives such values from the clock, or from the files that it finds. Each call of the
train function would get other ones. So rank 0 chooses them in the first call of a start. They are
needed before the state is restored, and also if the job loses its state and begins again. So each
node keeps them in a temporary file. They are a part of the protected state, too, from which a later
start reads them.
"""

import json
import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from resilient.core.devices.generation import GenerationContext
from resilient.core.loop.context import ProcessContext
from resilient.core.setup import first_call
from resilient.core.state.gather import gather_distinct


def choose_once(
    context: ProcessContext,
    generation_context: GenerationContext,
    saved: Mapping[str, Any],
    name: str,
    choose: Callable[[Any], Any],
    goes_back: Callable[[], bool],
) -> Any:
    """See `Loop.choose_once`.

    Args:
        saved: the metadata of the newest checkpoint, or {}.
        goes_back: returns whether the job gives up steps after its resume point.
    """
    key, choices = first_call.CHOICE + name, context.first_call.choices
    path = Path(context.node_directory, key) if context.node_directory else None
    known = choices.get(key) or (path.read_text() if path and path.exists() else "")
    if not (text := _first_of_ranks(known, generation_context)):
        text = _first_of_ranks(saved.get(first_call.NAME, {}).get(key, ""), generation_context)
        if not text or generation_context.resume_point.is_start:
            own = _choose(choose, text, goes_back()) if generation_context.rank == 0 else ""
            text = _first_of_ranks(own, generation_context)
    choices[key] = text
    if path and not path.exists():
        with suppress(OSError):  # the disk may be full, and the processes know the value, too
            (unfinished := path.with_name(f"{key}.{os.getpid()}")).write_text(text)
            unfinished.replace(path)
    return json.loads(text)


def _choose(choose: Callable[[Any], Any], earlier: str, goes_back: bool) -> str:
    # If the start goes back, the files of the later steps belong to another attempt.
    return json.dumps(choose(json.loads(earlier) if earlier and not goes_back else None))


def _first_of_ranks(text: str, generation_context: GenerationContext) -> str:
    """Return the text of the lowest rank that has one. Collective."""
    if not generation_context.has_peers:
        return text
    return next(filter(None, gather_distinct([text.encode()], None)[0]), b"").decode()
