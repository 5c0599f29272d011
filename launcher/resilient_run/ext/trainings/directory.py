"""Reads and writes what the checkpoint directory knows about the trainings of a script.

The file `CURRENT` has the number of the training that runs. So a new start, and a node that joins
late, begin with this one.
"""

import hashlib
from contextlib import AbstractContextManager, suppress
from dataclasses import replace

from resilient.core.places import Place, place_of
from resilient.errors import ConfigError
from resilient.ext.trainings.messages import (
    FINISHED,
    place_of_training,
)
from resilient_run.ext.storage.access import naming_errors
from resilient_run.options import Options

CURRENT = ".current-training"


class TrainingDirectory:
    """The directory of `--checkpoint-dir`. Each later training has its own directory in it.

    Its methods raise CannotBegin if the storage fails.
    """

    def __init__(self, options: Options) -> None:
        self._options, self._directory = options, options.checkpoint_dir

    def current(self) -> int:
        """Return the number of the training that runs, or 0 if it is not known."""
        return self._read_number(CURRENT)

    def begin(self, number: int) -> None:
        """Note that a training has begun."""
        with suppress(OSError):
            self._place_of(number).make()
        self._write_number(CURRENT, number)

    def has_begun(self, number: int) -> bool:
        with self._naming_errors():
            return self._place_of(number).exists()

    def unfinished(self, number: int) -> int:
        """Return `Training.unfinished`. Only the newest training can be unfinished."""
        while self.has_begun(number + 1):
            number += 1
        with self._naming_errors():
            return number if number > 1 and not self._place_of(number).has(FINISHED) else 0

    def training_to_change(self, current: int) -> int:
        """Return the training whose steps `--resume-from`, `--roll-back` and `--skip-steps` mean.

        It is the one that was current when they were first given, because a scheduler repeats them.
        """
        options = self._options
        steps = options.resume_from, options.roll_back, options.skip_steps or ()
        if not any(steps):
            return current
        name = f".training-of-{hashlib.sha256(repr(steps).encode()).hexdigest()[:16]}"
        number = self._read_number(name) or current
        self._write_number(name, number)
        return number

    def with_places(self, options: Options, number: int) -> Options:
        """Return the options with the places of a training, and of those before it."""
        directory, copy_to = self._directory, self._options.checkpoint_copy_to
        earlier = range(1, number if copy_to else 1)
        return replace(
            options,
            checkpoint_dir=place_of_training(directory, number),
            checkpoint_copy_to=place_of_training(copy_to, number),
            earlier_copies=tuple(
                (place_of_training(directory, one), place_of_training(copy_to, one))
                for one in earlier
            ),
            results_directory=str(place_of(directory)),
            results_copy=copy_to and str(place_of(copy_to)),
        )

    def _place_of(self, number: int) -> Place:
        return place_of(place_of_training(self._directory, number))

    def _naming_errors(self) -> AbstractContextManager[None]:
        return naming_errors(self._directory, has_peers=self._options.rendezvous.has_peers)

    def _read_number(self, name: str) -> int:
        """Return the number in this file of the directory, or 0."""
        with self._naming_errors(), suppress(FileNotFoundError, ValueError):
            return max(int(place_of(self._directory).read(name)), 0)
        return 0

    def _write_number(self, name: str, number: int) -> None:
        """Write the number, unless another node has. Without it, a new start only takes longer."""
        with suppress(OSError, ConfigError):
            if self._read_number(name) != number:
                place_of(self._directory).put(name, b"%d\n" % number)
