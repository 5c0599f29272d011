"""The files of Lightning's loggers and of `ModelCheckpoint`; directories.py has the rule."""

import csv
import functools
import os
import sys
from contextlib import ExitStack
from typing import Any

from resilient.adapter import Loop, around, patch
from resilient.frameworks.attributes import by_class
from resilient.frameworks.directories import absolute, follow, refusal_of_lost_best

_PLACE = ("_root_dir", "_save_dir")
"""The attributes with the directory in which a logger has its names and versions."""

_COUNTERS = ("_last_global_step_saved", "_last_checkpoint_saved", "_defer_save_until_validation")
"""The attributes by which `ModelCheckpoint` saves a step only once. Its own state lacks them."""

_keeps_rows = False
"""The current call of the train function continues a training."""

_patches = ExitStack()


def release_callbacks() -> None:
    """End the patches of the callbacks, which may outlive their trainer and must not keep it."""
    _patches.close()


def keep_rows(*, continues: bool) -> None:
    """Let `CSVLogger` append to its file if the training continues. It would delete the file."""
    global _keeps_rows
    _keeps_rows = continues
    for package in ("lightning.fabric", "lightning_fabric"):
        if (module := sys.modules.get(f"{package}.loggers.csv_logs")) is not None:
            _let_append(module._ExperimentWriter)


@functools.cache
def _let_append(kind: Any) -> None:
    def read_header(writer: Any) -> None:
        if not _keeps_rows:
            delete(writer)
        elif writer._fs.isfile(writer.metrics_file_path):
            with writer._fs.open(writer.metrics_file_path, "r", newline="") as file:
                writer.metrics_keys = next(csv.reader(file), [])

    delete = patch(kind, "_check_log_dir_exists", lambda _: read_header)


def keep_versions(job: Loop, trainer: Any) -> None:
    """Give each logger that numbers its directories the one of this training. Collective."""
    keep_rows(continues=job.step > 0)
    # A script may give its loggers only to rank 0.
    loggers = by_class(logger for logger in trainer.loggers if hasattr(logger, "_get_next_version"))

    def choose(earlier: dict[str, Any] | None) -> dict[str, Any]:
        return {
            name: _place_of(logger, (earlier or {}).get(name)) for name, logger in loggers.items()
        }

    for name, place in (job.choose_once("loggers", choose) or {}).items():
        if (logger := loggers.get(name)) is None:
            continue
        if logger._experiment is not None and _place_of(logger, None) != place:
            logger.finalize("success")  # the script has used it before `job.adapt`
            logger._experiment = None
        for key, value in place.items():
            setattr(logger, key, follow(getattr(logger, key), value) if key in _PLACE else value)


def _place_of(logger: Any, earlier: dict[str, Any] | None) -> dict[str, Any]:
    """Return the attributes that determine the directory of a logger, and create the directory."""
    place = {key: absolute(vars(logger)[key]) for key in _PLACE if key in vars(logger)}
    place["_name"] = logger.name
    is_made_up = vars(logger)["_version"] is None  # a name of Lightning, and not of torch
    if earlier is not None and is_made_up and place.items() <= earlier.items():
        return earlier
    logger._fs.makedirs(logger.log_dir, exist_ok=True)  # the next logger may have the same root
    return place | {"_version": logger.version}


class SavedModels:
    """The directories and the files of all `ModelCheckpoint` callbacks of a trainer.

    Such a callback adds `-v1` to a name if the file exists. After a fault, a file counts for this
    only if it is in the restored state, or is older than the training.
    """

    def __init__(self, job: Loop, trainer: Any) -> None:
        self._job, self._trainer = job, trainer
        self._without_directory = [
            name for name, callback in self._find().items() if not callback.dirpath
        ]
        self._callbacks: dict[str, Any] = {}
        self._places: dict[str, Any] = {}  # a result of `_choose`
        self._saved: list[str] = []  # the files that the callbacks have written and not removed

    def _find(self) -> dict[str, Any]:
        callbacks = by_class(self._trainer.callbacks)
        return {
            name: callback
            for name, callback in callbacks.items()
            if hasattr(callback, "best_k_models")
        }

    def begin(self) -> None:
        """Give the callbacks their directories, after they have made their own. Collective."""
        self._places = self._job.choose_once("checkpoints", self._choose) or {}
        self._callbacks = {
            name: callback for name, callback in self._find().items() if name in self._places
        }
        for name, callback in self._callbacks.items():
            callback.dirpath = follow(callback.dirpath, self._places[name]["directory"])
            patch(callback, "_save_checkpoint", around(self._save), until=_patches)
            patch(callback, "_remove_checkpoint", around(self._remove), until=_patches)
            if self._job.is_repeated:
                is_taken = functools.partial(self._is_taken, name)
                patch(callback, "file_exists", around(is_taken), until=_patches)

    def _choose(self, earlier: dict[str, Any] | None) -> dict[str, Any]:
        """Return the directory of each callback, the older files in it, and whether the best models
        of an earlier start still exist."""
        places = {}
        for name, callback in self._find().items():
            directory, before = absolute(callback.dirpath), (earlier or {}).get(name)
            has_history = before is None or callback._fs.exists(before["directory"])
            if before is not None and has_history:
                is_made_up = name in self._without_directory and before["root"] == self._root()
                if is_made_up or before["directory"] == directory:
                    places[name] = before | {"has_history": True}
                    continue
            depth = 1 + (callback.filename or "").count("/")
            found = callback._fs.find(directory, maxdepth=depth, withdirs=True)
            places[name] = {
                "directory": directory,
                "root": self._root(),
                "older": sorted(set(map(os.path.basename, found))),
                "has_history": has_history,
            }
        return places

    def _root(self) -> list[str]:
        """Return the settings from which a callback without `dirpath` makes its directory. The
        version of a logger such as wandb's is no setting, because it is new in each process."""
        logger, root = self._trainer.logger, self._trainer.default_root_dir
        if hasattr(logger, "_get_next_version"):
            return [absolute(logger.log_dir)]
        return [absolute(getattr(logger, "save_dir", None) or root), str(logger and logger.name)]

    def _save(self, save: Any, trainer: Any, path: str) -> None:
        self._job.check_finite()  # the callback removes an older file next
        save(trainer, path)
        if path not in self._saved:
            self._saved.append(path)

    def _remove(self, remove: Any, trainer: Any, path: str) -> None:
        remove(trainer, path)
        if path in self._saved:
            self._saved.remove(path)

    def _is_taken(self, name: str, exists: Any, path: str, trainer: Any) -> bool:
        """Replaces `file_exists` of a callback. Collective."""
        links = [callback.last_model_path for callback in self._callbacks.values()]
        if path in self._saved or path in links:
            return True
        is_older = os.path.basename(path) in self._places[name]["older"]
        return is_older and bool(exists(path, trainer))

    def check_best(self) -> None:
        """Raise ConfigError if a best model is gone, and a file of abandoned steps has taken its
        place. The script itself may remove files, too, as after an upload."""
        is_recovered = self._job.is_repeated and not self._job.is_start
        if is_recovered:
            for name, callback in self._callbacks.items():
                best, files = callback.best_model_path, callback._fs
                if self._trainer.is_global_zero and best in self._saved and not files.exists(best):
                    known = {*self._places[name]["older"], *map(os.path.basename, self._saved)}
                    found = map(os.path.basename, files.glob(f"{os.path.dirname(best)}/*.ckpt"))
                    if set(found) - known - {os.path.basename(callback.last_model_path)}:
                        raise refusal_of_lost_best(best)

    def with_history(self, name: str, state: dict[str, Any]) -> dict[str, Any]:
        """Return the state of any callback, as it is to be loaded. `ModelCheckpoint` would forget
        its best models if a later start has another directory."""
        if name in self._callbacks and self._places[name]["has_history"]:
            directory = self._callbacks[name].dirpath
            self._job.note_changes({"dirpath": state["dirpath"]}, {"dirpath": directory})
            return state | {"dirpath": directory}
        return state

    def state_dict(self) -> dict[str, Any]:
        counters = {
            name: {key: vars(callback)[key] for key in _COUNTERS if key in vars(callback)}
            for name, callback in self._callbacks.items()
        }
        return {"saved": "\n".join(self._saved), "counters": counters}  # each step copies this

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._saved = state["saved"].splitlines()
        for name, callback in self._callbacks.items():
            vars(callback).update(state["counters"].get(name, {}))
