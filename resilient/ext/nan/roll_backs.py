"""The part of the ranks in a roll-back. The launcher's extension has that of the leader.

**A rank writes its request to a file before it reports it.** The report can get lost with the rank,
and the decision of the leader ends with the job. So each generation reads these files, and repeats
a request whose steps it does not skip. A file stays until a checkpoint on disk has its steps.

**A state that has trained on a skipped step is taken back.** A node that was cut off may complete
such a checkpoint late, and a new leader cannot always know whether rank 0 has set them aside.

`--roll-back` is such a request, too. Rank 0 makes it when it has restored the newest checkpoint.
"""

import hashlib
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path

import msgspec

from resilient.core.protocol.model import ResumeKind, ResumePoint
from resilient.core.protocol.steps import StepSpans, describe_steps, has_steps
from resilient.core.protocol.storage import REQUEST_PREFIX, CheckpointOptions
from resilient.core.state.protect import Protected
from resilient.core.stderr import say
from resilient.errors import CheckpointError, CheckpointUnreadable, ConfigError
from resilient.ext.nan.messages import EmptyPass, NanPrecautions, Spike
from resilient.ext.nan.skips import SkippedSteps

_KEEP_MORE = (
    "To reach N steps back, set --checkpoint-dir, --checkpoint-every E, and --checkpoint-keep to "
    "at least N / E + 2"
)


def write_request(directory: str, spike: Spike) -> None:
    """Write a request durably. Equal requests of many ranks make one file. Raises OSError."""
    from resilient import migration
    from resilient.core.places import place_of

    data = msgspec.json.encode(migration.with_version(msgspec.structs.replace(spike, is_new=False)))
    place_of(directory).put(f"{REQUEST_PREFIX}{hashlib.sha256(data).hexdigest()[:16]}.json", data)


def note_option(options: CheckpointOptions, spike: Spike, step: int) -> None:
    """Turn `--roll-back` into a request on disk, before the newer checkpoints are set aside.

    After a kill between any two of these writes, the next start goes back exactly once.

    Raises:
        CheckpointUnreadable: the directory cannot be changed.
    """
    try:
        if options.roll_back and options.must_go_back():
            write_request(options.directory, spike)
            options.note_going_back()
    except OSError as error:
        problem = f"the checkpoints after step {step} cannot be set aside: {error}"
        raise CheckpointUnreadable(problem, step=step) from None


def check_skips(point: ResumePoint, loaded: StepSpans) -> None:
    """Raise ConfigError if a start is to skip steps on which its checkpoint has trained.

    Args:
        loaded: the steps that the checkpoint skips.
    """
    if not point.is_start or point.kind is not ResumeKind.DURABLE:
        return
    past = (
        (first, min(last, point.step - 1))
        for first, last in NanPrecautions.of(point.precautions).skipped
    )
    if late := tuple(
        span for span in past if span[0] <= span[1] and not has_steps(loaded, (span,))
    ):
        raise ConfigError(
            f"--skip-steps: the checkpoint of step {point.step} has already trained on "
            f"{describe_steps(late)}. Add --roll-back {point.step - late[0][0]} to return to an "
            "older one, or name only later steps"
        )


def describe_empty_pass(
    protected: Protected, options: CheckpointOptions | None
) -> EmptyPass | None:
    """Return what the leader needs for a roll-back after such a pass; None if the storage fails."""
    from resilient.core.state.disk.checkpoint_catalog import steps_in

    with suppress(CheckpointError):
        on_disk = steps_in(options.directory) if options else []
        return EmptyPass(min(on_disk, default=None), protected.extensions[SkippedSteps].steps)
    return None


class RollBacks:
    """The requests of one rank in one generation.

    Args:
        node_directory: has the files of a job without checkpoints on disk.
    """

    def __init__(
        self,
        protected: Protected,
        options: CheckpointOptions | None,
        node_directory: str,
        point: ResumePoint,
    ) -> None:
        self._protected, self._options, self._point = protected, options, point
        self._directory = node_directory if options is None else options.directory
        self._skipped = protected.extensions[SkippedSteps]
        self._has_refused = False

    def refuse(self, step: int, reason: str) -> None:
        """Say why the training goes on, but only once: a detector may call in each step."""
        if not self._has_refused:
            say(f"the training goes on without the rollback of step {step}: {reason}")
        self._has_refused = True

    def ask(self, spike: Spike) -> Spike | None:
        """Return a request of the script if the rank has to report it."""
        if has_steps(self._skipped.steps, spike.steps):
            return None
        if problem := self._why_unreachable(spike):
            self.refuse(spike.step, problem)
            return None
        if self._directory and not self._point.precautions.is_at_limit:
            try:
                write_request(self._directory, spike)
            except OSError as error:
                say(f"a fault or a stop may undo the rollback of step {spike.step}: {error}")
        return spike

    def unfinished(self) -> Spike | None:
        """Return the request that the restored state does not fulfil, and remove obsolete files.

        Raises:
            ConfigError: no checkpoint is old enough for `--roll-back`.
            CheckpointUnreadable: the storage has failed.
        """
        found = self._of_option() or self._missed()
        if self._options is None and not self._has_file_on_node():
            return found
        return self._with_stored(found)

    def _has_file_on_node(self) -> bool:
        return bool(self._directory) and any(Path(self._directory).glob(f"{REQUEST_PREFIX}*"))

    def _with_stored(self, found: Spike | None) -> Spike | None:
        """Join the requests in the files with this one, and remove the obsolete files."""
        from resilient import migration
        from resilient.core.places import place_of
        from resilient.core.state.disk.checkpoint_files import storage_errors

        skipped = self._skipped
        with storage_errors(place := place_of(self._directory)):
            names = [name for name in place.names() if fnmatchcase(name, f"{REQUEST_PREFIX}*.json")]
        for name in names:
            try:
                data = migration.request(place.read(name), str(place / name))
                spike = msgspec.json.decode(data, type=Spike)
            except FileNotFoundError:  # another rank of this node has removed it
                continue
            except (OSError, msgspec.MsgspecError) as error:
                problem = f"the request for a rollback in {place / name} cannot be read: {error}"
                raise CheckpointUnreadable(problem, step=self._point.step) from None
            if has_steps(skipped.steps, spike.steps):
                is_on_disk = self._point.kind is ResumeKind.DURABLE
                is_obsolete = is_on_disk and has_steps(skipped.loaded, spike.steps)
            elif self._point.step and (problem := self._why_unreachable(spike)):
                self.refuse(spike.step, problem)
                is_obsolete = True
            else:
                found, is_obsolete = spike.joined(found), False
            if is_obsolete:
                with suppress(OSError):
                    place.remove(name)
        return found

    def _missed(self) -> Spike | None:
        spike = NanPrecautions.of(self._point.precautions).missed_by(
            self._point.step, self._skipped.steps
        )
        if spike and (problem := self._why_unreachable(spike)):
            self.refuse(spike.step, problem)
            return None
        return spike

    def _of_option(self) -> Spike | None:
        options, step = self._options, self._point.step
        if options is None or not options.roll_back or not options.must_go_back():
            return None
        if step and (self._point.is_of_other_code or not self._point.is_start):
            return None  # the user has removed the marker for the next start
        from resilient.core.state.disk.checkpoint_catalog import steps_in

        first = max(step - options.roll_back, 0)
        steps = options.skip_steps or ((first, step - 1),)
        spike = Spike(
            step,
            min(first, steps[0][0]),
            steps,
            self._skipped.steps,
            False,
        )
        on_disk = self._usable(steps_in(options.directory))
        if not on_disk or min(on_disk) > spike.target:
            found = f"Its steps go from {min(on_disk)} to {step}" if on_disk else "It has none"
            raise ConfigError(
                f"--roll-back {options.roll_back}: {options.directory} has no usable checkpoint of "
                f"step {spike.target} or before. {found}. Go back less far, or remove the option"
            )
        return spike

    def _usable(self, steps: list[int]) -> list[int]:
        return [
            step
            for step in steps
            if step > NanPrecautions.of(self._point.precautions).unreachable_step
        ]

    def _why_unreachable(self, spike: Spike) -> str:
        """Say why the job cannot go back so far; "" if it probably can.

        If the disk has checkpoints, one of them must be old enough. Otherwise the job would give up
        all of them, and a power cut would lose the whole training.
        """
        from resilient.core.state.disk.checkpoint_catalog import steps_in

        checkpoints = self._protected.memory_checkpoints
        try:
            on_disk = steps_in(self._directory) if self._options else []
        except CheckpointError as error:
            return str(error)
        labels = checkpoints.memory.labels() if checkpoints else []
        steps = self._usable(on_disk or [label.step for label in labels])
        if any(step <= spike.target for step in steps):
            return ""
        return f"there is no usable checkpoint of step {spike.target} or before. {_KEEP_MORE}"
