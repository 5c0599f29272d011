"""Lets a recovery continue the run of MLflow that the train function has started.

MLflow keeps its active run in the process. A second `mlflow.start_run()` would therefore fail on a
survivor, and would begin another run on a replacement. So an interrupted call ends its run, and the
next call gets MLflow's own variable for the run that it should resume. The node keeps this id.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from resilient.core.loop.call import TrainCall
from resilient.core.loop.extension import CallExtension
from resilient.core.protocol import startup
from resilient.ext.updates.messages import CodeSettings
from resilient.ext.updates.source_cache import SourceCache

_TABLE, _VARIABLE = "runs of MLflow", "MLFLOW_RUN_ID"


def _active_run() -> str:
    """Return the id of the active run, or "". The module that has it may not be imported."""
    module = sys.modules.get("mlflow.tracking.fluent")
    run = module and module.active_run()
    return str(run.info.run_id) if run else ""


@contextmanager
def continuing_run(call: TrainCall, training: int) -> Iterator[None]:
    """Run a call of the train function of the training with this number."""
    paths, place = CodeSettings.of(startup.read_settings()).cache_paths, call.generation_context
    has_cache = bool(paths) and os.path.exists(paths[0])
    if not has_cache or call.is_dry_run or _active_run():  # such a run outlives the call
        yield
        return
    cache, key = SourceCache(paths), f"{training} {place.rank}"

    class NoteRun(CallExtension):
        def end_set_up(self) -> None:
            if run := _active_run():
                with suppress(OSError):
                    cache.put(_TABLE, {key: run}, replaces=True)

    if place.generation and (old := cache.text(_TABLE, key)):
        os.environ.setdefault(_VARIABLE, old)
        # MLflow refuses other parameters for an old run. The attempt after that gets a new one.
        cache.put(_TABLE, {key: ""}, replaces=True)
    call.extensions.add(NoteRun())
    try:
        yield
    except BaseException:
        with suppress(Exception):  # its server may be the cause of the fault
            while _active_run():
                sys.modules["mlflow.tracking.fluent"].end_run("KILLED")
        raise
