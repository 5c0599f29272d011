"""Lets a script run several trainings, one after another.

Each call of a train function is a *training*, and each training is a job of its own. The ranks pass
from one job to the next in their processes, so a script without a fault runs as under torchrun.

A process that starts later runs the script from its first line, and must get past the finished
trainings. So each rank leaves a *result file* when it goes on. It has the return value, the random
number generators, and the switches that the call has changed. The call then only takes these over.

**A result file is written only if it holds all that the call has left behind.** A model is no plain
value, and a change to an object of the script cannot be repeated. A process without the file is
*behind*, and the whole script starts again; see resilient_run/ext/trainings/policy.py.

The calls belong to the trainings in their order. But many scripts leave out a training whose files
exist. So a call that differs from the next training, and equals a later one, is this later one.

**A call never gets the result of a different one.** It is refused if it equals no training, and the
next one has a result file. Only the last training has none, and may continue with other arguments.
If it has finished, too, rank 0 has noted its call, and refuses another one that makes no step. A
single training that gives no answer may get other options, but not as the beginning of a sweep.
"""

import itertools
import os
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec
import torch

from resilient.core.devices import groups
from resilient.core.process.script import preamble
from resilient.core.protocol import startup
from resilient.core.protocol.storage import StorageSettings
from resilient.core.setup import switches
from resilient.core.setup.initial_globals import InitialGlobals
from resilient.core.state import encoding
from resilient.core.state.objects.writing import DELETED
from resilient.core.state.small_state.rng import Generators, RandomState
from resilient.errors import CheckpointCorrupt, ConfigError
from resilient.ext.trainings import files
from resilient.ext.trainings.calls import Call, Digests, digests_of, first_difference
from resilient.ext.trainings.messages import FINISHED
from resilient.ext.trainings.reads import ReadsBetween
from resilient.notices import warn

_LAST_CALL = "last-call"
_CPU = torch.device("cpu")

IN_TRAINER = "this result is the state of its trainer"
"""The reason for which a job with --adapt has no result files."""

_SETTINGS = ("ACCELERATE_", "CUBLAS_", "FSDP_", "KMP_", "PL_", "PYTHONHASH", "TOKENIZERS_", "TORCH")
"""The prefixes of the environment variables that a result file may have. Others may be secrets."""


class _ResultFile(msgspec.Struct, frozen=True):
    """The end of one training on one rank.

    Attributes:
        returned: the plain parts of the return value.
        next_call: the call of the next training.
        lack: why this file cannot stand for the training. The further fields are empty then.
        value: the return value as a node, whose tensors are in `tensors`. With a lack, it is the
            result of `files.pack_plain_parts`.
        switched: the new values of the switches as a node; see `InitialGlobals.left_behind`.
        start: the temporary directory of the job that has written the file.
    """

    call: Call
    world_size: int
    returned: Digests = {}
    next_call: Call = Call()
    lack: str = ""
    value: Any = None
    tensors: dict[str, Any] = {}
    switched: Any = None
    generators: Generators = Generators()
    start: str = ""


class _LastCall(msgspec.Struct, frozen=True):
    """The call with which a training has finished, its number of steps, and the `start` of its
    result.

    Attributes:
        is_answer: False for a single training that has no argument or returns nothing. Its further
            start is an ordinary resume, for example to evaluate or to export the model.
    """

    call: Call
    step: int
    start: str
    is_answer: bool = True


class Behind(NamedTuple):
    """This process lacks the result of the training with this number, for this reason."""

    number: int
    why: str


class Trainings:
    """The trainings that this process has passed.

    Attributes:
        num_passed: the number of these trainings.
    """

    def __init__(self) -> None:
        self.num_passed = 0
        self._last: _ResultFile | None = None
        self._call = Call()
        self._refusal_of_sequel: ConfigError | None = None  # it holds if a further call follows
        self._reads = ReadsBetween()

    @property
    def is_at_finished(self) -> bool:
        """Whether the next call of a train function belongs to an earlier job than this one."""
        return self.num_passed + 1 < startup.read_settings().job_number

    def begin(self, call: Call, *, is_first_job: bool) -> ConfigError | None:
        """Find the training of a call, and count all trainings before it as passed.

        Args:
            is_first_job: this process has not trained, so it cannot go beyond the current job.

        Returns:
            The error with which the job must end, if the call would get the result of another one.
        """
        self._reads.end()
        self._call, settings = call, startup.read_settings()
        if refusal := self._refusal_of_sequel or self._reads.refusal:
            return refusal
        if self._last is not None and (refusal := self._write_result()):
            return refusal
        number = self.num_passed + 1
        has_sequel = (
            checkpoints := StorageSettings.of(settings).checkpoints
        ) is not None and checkpoints.has_sequel
        if is_first_job and not has_sequel and not self.is_at_finished:
            return None
        rank = preamble.read_rank(f"the script calls training {number}")
        try:
            stored = _read_result(number, rank)
        except FileNotFoundError, CheckpointCorrupt:
            return None
        except OSError as error:
            if preamble.is_late:  # the first processes of this start have compared the call
                return None
            return ConfigError(
                f"this call cannot be compared with the one of training {number}, because its "
                f"result cannot be read ({error}). Repair the storage, and start the job again"
            )
        if not call.difference_from(stored.call):
            return None
        return self._find_other(stored, rank, is_first_job)

    def _find_other(self, stored: _ResultFile, rank: int, is_first_job: bool) -> ConfigError | None:
        """Go on with `begin` for a call that differs from the one of the next training."""
        call, number, settings = self._call, self.num_passed + 1, startup.read_settings()
        num_reachable = settings.job_number - self.num_passed if is_first_job else None
        known = itertools.islice(_known_calls(number, rank), num_reachable)
        for num_left_out, other in enumerate(known):
            if not call.difference_from(other):
                self.num_passed += num_left_out
                return None
        # The arguments of the other ranks may follow from their place, which can change. So these
        # ranks leave the comparison to rank 0, unless it has passed this call long ago.
        is_same_start = stored.start == settings.job_directory != ""
        has_same_place = stored.world_size == _world_size() and not is_same_start
        if rank == 0 or preamble.is_late or has_same_place:
            return _refusal(call, number, call.difference_from(stored.call))
        return None

    def refusal_at(self, step: int) -> ConfigError | None:
        """Return an error if this training has finished with another call, and at this step.

        Raises:
            OSError: the storage has failed, so the call cannot be compared.
        """
        number, settings = self.num_passed + 1, startup.read_settings()
        try:
            last = files.load(number, _LAST_CALL, _LastCall, with_copy=True)
        except FileNotFoundError, CheckpointCorrupt:
            return None
        only_numbers = last.start == settings.job_directory != "" or settings.adapts
        path = self._call.difference_from(last.call, only_numbers=only_numbers)
        if last.step != step or not path:
            return None
        if not last.is_answer:
            self._refusal_of_sequel = _refusal(self._call, number, path)
            path = self._call.difference_from(last.call, only_floats=True)
        return _refusal(self._call, number, path) if path else None

    # ------------------------------------------------------------ in a rank that has trained

    def end(self, value: Any, step: int, initial_globals: InitialGlobals | None) -> Any:
        """Note the result of the training that has just returned, before the script changes it.

        Returns:
            The value for the script. If the training had finished before, the value gets its first
            numbers and strings, because the last loss or a duration may follow from no checkpoint.
        """
        self.num_passed += 1
        settings = startup.read_settings()
        is_repeated = (
            checkpoints := StorageSettings.of(settings).checkpoints
        ) is not None and checkpoints.has_sequel
        if is_repeated:
            with suppress(OSError, CheckpointCorrupt):
                first = _read_result(self.num_passed, int(os.environ.get("RANK", "0")))
                value = files.with_parts_of(value, files.unpack(first.value, first.tensors, _CPU))
        is_own = self._refusal_of_sequel is None
        if (
            is_own
            and StorageSettings.of(settings).checkpoints is not None
            and os.environ.get("RANK") == "0"
        ):
            is_answer = self.num_passed > 1 or (value is not None and len(self._call.arguments) > 1)
            last = _LastCall(self._call, step, settings.job_directory, is_answer)
            with suppress(OSError):  # the result itself is on disk
                files.store(self.num_passed, _LAST_CALL, last, with_copy=True)
        empty = _ResultFile(self._call, _world_size(), start=settings.job_directory)
        try:
            empty = msgspec.structs.replace(empty, returned=digests_of({"result": value}))
            parts = files.pack_plain_parts(value)
            empty = msgspec.structs.replace(empty, value=parts)
            self._last = _with_result(empty, value, initial_globals)
        except Exception as error:  # an odd value must not end a script that has trained
            self._last = msgspec.structs.replace(empty, lack=str(error))
        self._reads.begin(self.num_passed, is_repeated=is_repeated)
        return value

    def _write_result(self) -> ConfigError | None:
        """Write the file of the last training, because another one follows.

        Returns:
            The error with which the job must end, if the training had another result before.
        """
        result, self._last = self._last, None
        rank = preamble.read_rank("the script has trained")
        assert result is not None
        result = msgspec.structs.replace(result, next_call=self._call)
        if rank == 0 and (path := self._difference_from_first_time(result)):
            return ConfigError(
                f"training {self.num_passed} has run again without a step, and its {path} differs "
                "from the first time. Give job.protect() what this value follows from. If the new "
                f"value is right, remove {files.places_of(self.num_passed)[0] / files.RESULTS}"
            )
        try:
            files.store(self.num_passed, f"rank-{rank}", result)
        except OSError as error:
            result = msgspec.structs.replace(result, lack=f"it cannot be written ({error})")
        if rank == 0 and result.lack:
            self._warn_of_lack(result.lack)
        return None

    def _difference_from_first_time(self, result: _ResultFile) -> str:
        with suppress(OSError, CheckpointCorrupt):
            return first_difference(_read_result(self.num_passed, 0).returned, result.returned)
        return ""

    def _warn_of_lack(self, lack: str) -> None:
        settings = startup.read_settings()
        text = f"a new process cannot get the result of training {self.num_passed}, because {lack}"
        if (checkpoints := StorageSettings.of(settings).checkpoints) is None:
            effect = "the loss of a process ends the job from now on: add --checkpoint-dir"
        elif settings.adapts or checkpoints.has_sequel:
            return
        else:
            effect = (
                "each new process makes all ranks start the script again. To avoid this delay, let "
                "a training run produce only files and a return value of plain values"
            )
        warn("result of a training", f"{text}. So {effect}")

    # ------------------------------------------------------------ in a process that starts later

    def take_result(self) -> Any:
        """Return the value of a finished training, or `Behind`. Restore its RNG and switches."""
        number = self.num_passed + 1
        rank = preamble.read_rank(f"the script calls training {number}")
        try:
            result = _read_result(number, rank)
        except (OSError, CheckpointCorrupt) as error:
            return Behind(number, f"its file cannot be read ({error})")
        if result.lack:
            return Behind(number, result.lack)
        device = groups.pick_device(int(os.environ["LOCAL_RANK"]))
        encoding.note_device(device)
        switched = files.unpack(result.switched, result.tensors, device)
        for holder in switches.of_process():
            for name, value in switched.get(holder.path, {}).items():
                assert holder.write is not None
                holder.write(name, DELETED if value is None else value)
        RandomState().write(result.generators)
        self.num_passed = number
        self._reads.begin(number, is_repeated=True)
        return files.unpack(result.value, result.tensors, device)


def note_finish() -> None:
    """Note in its directory that a training after the first one has finished. Rank 0 does so."""
    settings = startup.read_settings()
    if settings.job_number > 1 and StorageSettings.of(settings).checkpoints is not None:
        with suppress(OSError):  # only a script that leaves this training out needs the note
            files.places_of(settings.job_number)[0].put(FINISHED, b"")


def _world_size() -> int:
    return int(os.environ.get("WORLD_SIZE", "1"))


def _refusal(call: Call, number: int, path: str) -> ConfigError:
    advice = "Make the same calls in each process of the job"
    if StorageSettings.of(startup.read_settings()).checkpoints is not None:
        places = files.places_of(number, with_copy=True)
        results = " and ".join(str(place / files.RESULTS) for place in places)
        advice = (
            "Make the old call, or choose another --checkpoint-dir for the new one. If the "
            f"difference has no effect on the training, remove {results}"
        )
    return ConfigError(
        f"this call of {call.name} differs in {path} from the one with which training {number} "
        f"has finished, so the result of that training is not its own. A name with a timestamp "
        f"belongs in a global variable. {advice}"
    )


def _known_calls(number: int, rank: int) -> Iterator[Call]:
    """Yield the calls of the trainings that have begun, from the finished one with this number."""
    result = None
    with suppress(OSError, CheckpointCorrupt):
        for training in itertools.count(number):
            result = _read_result(training, rank)
            yield result.call
    if result is not None:
        yield result.next_call


def _with_result(
    empty: _ResultFile, value: Any, initial_globals: InitialGlobals | None
) -> _ResultFile:
    """Raise ConfigError with the reason if a file cannot hold all that the training has left."""
    if initial_globals is None:
        is_program = startup.read_settings().adapts
        raise ConfigError(IN_TRAINER if is_program else "--new-processes hides what it has changed")
    switched, path = initial_globals.left_behind()
    unknown = (name for name in switched.get("os.environ", ()) if not name.startswith(_SETTINGS))
    if path := path or next((f"the variable {name}" for name in unknown), ""):
        raise ConfigError(f"it has changed {path}")
    tensors: dict[str, Any] = {}
    for path, values in switched.items():
        values.update({name: None for name, value in values.items() if value is DELETED})
        files.pack(values.get(""), path, tensors)
    return msgspec.structs.replace(
        empty,
        value=files.pack(value, "its result", tensors),
        switched=files.pack(switched, "", tensors),
        tensors=tensors,
        generators=RandomState().read(),
    )


def _read_result(number: int, rank: int) -> _ResultFile:
    return files.load_of_rank(
        lambda of_rank: files.load(number, f"rank-{of_rank}", _ResultFile), rank
    )
