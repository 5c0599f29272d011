"""Settles the suspicions of a recovery by repeating steps whose result the job knows.

Theory of operation
-------------------

A recovery restores its step as usual. If any rank has a suspicion, the ranks then take the
checksums of this state, and rank 0 asks for a *recomputation*. The leader has the state written to
disk, and lets the next generation begin at an older checkpoint; see ext/script_checks/policy.py.
That generation has lost the same values, and makes the steps again. **Nothing of these steps leaves
its process** (`Protected.may_publish`), so they cannot replace a good copy. Then it compares.

* If the states are equal, the lost values do not matter, or the steps have rebuilt them. The
  generation trains on. But equal steps say nothing about a value that only the code after the
  batches reads. Such a value ends the job, unless this code has run in the repeated steps.
* If they differ, the job repeats the steps again, in new processes. A value that differs in the
  same way twice in a row ends the job. The first run may have had old processes, so there may be a
  third.
* A small value that differs in another way each time is a clock or the like, and does not count.
* If the model does so, the steps are not deterministic, and no comparison can show anything. The
  job warns, and goes on. It does the same if it has no checkpoint from which it could repeat the
  steps; see history.py.

A job that starts from step 0 again has lost nothing. So a difference never ends it.
"""

import os
import sys
import threading
from collections.abc import Callable, Collection
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any, NamedTuple

import torch
from msgspec.structs import replace
from torch.optim import Optimizer

from resilient.core.checks import suspicions
from resilient.core.loop.call import TrainCall
from resilient.core.loop.context import ProcessContext
from resilient.core.loop.extension import CallExtension, Objects
from resilient.core.patches import around, patch
from resilient.core.protocol import startup
from resilient.core.protocol.model import ResumeKind, Suspicion
from resilient.core.protocol.storage import MayPersist, StorageSettings
from resilient.core.setup import repeated_saves
from resilient.core.state.encoding import decode, encode
from resilient.core.state.gather import gather_merged
from resilient.core.state.threads import start_thread
from resilient.errors import ConfigError
from resilient.ext.nan.skips import SkippedSteps
from resilient.ext.script_checks.evidence import checksums, files, lists
from resilient.ext.script_checks.evidence.files import StoredSuspicions
from resilient.ext.script_checks.evidence.history import TrainingHistory
from resilient.ext.script_checks.messages import (
    Checksums,
    Recomputation,
    RecomputationPrecautions,
    RecomputationStage,
)
from resilient.ext.updates.loading import CODE
from resilient.ext.updates.messages import UpdatePoint
from resilient.notices import warn

MAX_IN_PLAN = 20
"""A plan has only so many suspicions. Messages list all that the ranks know."""

MAX_RUNS = 3

_LAST_STEP = "the last step of the training"
_NO_CHECKPOINT = "no earlier checkpoint was made by the same script on the same number of ranks"
_NOT_DETERMINISTIC = "the steps are not deterministic"


class _Knowledge(NamedTuple):
    """What one rank knows, or what all ranks know together.

    Attributes:
        first_step: see `TrainingHistory`.
        has_changes: the script has other objects or hyperparameters than its checkpoint.
    """

    suspicions: tuple[Suspicion, ...]
    handled: tuple[str, ...]
    first_step: int
    has_changes: bool


def _joined(messages: Collection[bytes]) -> _Knowledge:
    parts = [decode(data, _Knowledge) for data in messages]
    handled = sorted({name for part in parts for name in part.handled})
    return _Knowledge(
        lists.without((one for part in parts for one in part.suspicions), handled),
        tuple(handled),
        max(part.first_step for part in parts),
        any(part.has_changes for part in parts),
    )


class Evidence(CallExtension):
    """The part of one call of the train function in a recomputation."""

    def __init__(self, call: TrainCall) -> None:
        context, place = call.context, call.generation_context
        self._context, self._place, self._steps, self._device = (
            context,
            place,
            call.steps,
            call.device,
        )
        self._protected, self._point = context.protected, place.resume_point
        self._rank_state = self._protected.rank_state
        self._changes, self._files = self._protected.changes, call.files
        self._live = self._protected.live
        self._order = RecomputationPrecautions.of(self._point.precautions).recomputation
        # Until its conclusion.
        self._running = RecomputationPrecautions.of(self._point.precautions).running_recomputation
        self._is_on = (
            context.client.has_agent
            and suspicions.reviewer is None
            and not UpdatePoint.of(self._point).only_keeps
        )
        self.history = TrainingHistory(place)
        # The suspicions from the leader, from other ranks and from other code versions.
        self._earlier = list(self._order.suspicions if self._order else ())
        self._stored: list[StoredSuspicions] = []
        self._has_changes, self._num_stored = False, 0
        self._finding: Recomputation | ConfigError | None = None  # of the restore
        self._problem = ""  # why the recovery stays unverified; see `_warn`
        self._is_open = False  # a new suspicion would still count for this recovery
        self._values: dict[str, bytes] | None = None  # of the repeated step
        self._has_ended_batches = False  # in the repeated steps
        self._skipped_saves = ExitStack()
        self._has_read_newer = False  # see `_keep_files`
        self._rank_state.flag = self._has_suspicion
        if suspicions.reviewer is None and (path := _path_of(context, CODE.digest)):
            suspicions.listen("file", partial(files.append, path))

    def ignores_stop(self) -> bool:
        """The repeated steps may ask for the stop with which an earlier start has ended."""
        return self._running is not None and (self._running.is_start or self._point.is_start)

    # ------------------------------------------------------------ in the restore

    def own_objects(self, objects: Objects, unwrap: Callable[[Any], Any]) -> Objects:
        return {self.history.NAME: self.history}

    def _has_suspicion(self) -> bool:
        """Return whether this rank has one. The ranks exchange this with their small state."""
        if not self._is_on:
            return False
        if self._changes.are_found:
            self._note_changes()
        self._stored = self._read_files()
        return bool(self._own().suspicions)

    def keeps_older_copies(self) -> bool:
        """Return whether this generation ends after its restore, so that older copies must stay.
        Call this when all ranks have the state. Collective if any of them has a suspicion."""
        point, order, ranks = self._point, self._order, self._protected.context
        if not self._is_on or not point.step or self._running is not None:
            return False
        if not self._rank_state.was_flagged or not (known := self._of_all()).suspicions:
            self._is_open = order is None
            return False
        # The correction may be an argument of the script, which leaves its code as it is.
        stored = [] if self.history.has_new_arguments else self._stored
        refusal = _refusal_in(stored, point.step, known)
        if any(ranks.reduce([bool(refusal)])):
            self._finding = ConfigError(refusal)
        elif order is not None and order.stage is RecomputationStage.ENDED:
            self._go_on(order)
        elif not self.history.is_deterministic:
            self._problem = _NOT_DETERMINISTIC
        elif known.first_step >= point.step:
            self._problem = self.history.change or _NO_CHECKPOINT
        else:
            self._finding = self._request(known)
        return self._finding is not None

    def _note_changes(self) -> None:
        self._has_changes, checkpoint = True, self._live.checkpoint
        self.history.cut("the protected objects have changed")
        assert checkpoint is not None
        checkpoint.snapshot.metadata.objects[TrainingHistory.NAME] = self.history.state_dict()

    def _read_files(self) -> list[StoredSuspicions]:
        """Take in the suspicions of other processes. Return the files that this code has stored."""
        context, point, earlier_code = self._context, self._point, self.history.earlier_code
        for suspicion in files.read(_path_of(context, CODE.digest)):
            suspicions.found.setdefault(suspicion.name, suspicion)
        if earlier_code and (path := _path_of(context, earlier_code)):
            self._earlier += files.read(path)
        if (
            self._place.rank
            or (checkpoints := StorageSettings.of(context.settings).checkpoints) is None
            or point.kind is not ResumeKind.DURABLE
        ):
            return []
        stored = files.read_stored(checkpoints.directory)
        of_earlier_code = (entry for entry in stored if entry.code == earlier_code)
        self._earlier += [one for entry in of_earlier_code for one in entry.suspicions]
        stored = [entry for entry in stored if entry.code == CODE.digest]
        for suspicion in (one for entry in stored for one in entry.suspicions):
            suspicions.suspect(*suspicion)
        return stored

    def _own(self) -> _Knowledge:
        found = lists.without([*suspicions.found.values(), *self._earlier], suspicions.handled)
        handled = tuple(sorted(suspicions.handled))
        return _Knowledge(found, handled, self.history.first_step, self._has_changes)

    def _of_all(self) -> _Knowledge:
        """Return what the ranks know together. Collective."""
        messages = [encode(self._own())]
        if (group := self._protected.context.peers()) is not None:
            messages = gather_merged(messages[0], group, lambda some: encode(_joined(some)))
        self._earlier = list((known := _joined(messages)).suspicions)
        return known

    def _request(self, known: _Knowledge) -> Recomputation:
        """Return the request to compute the restored step again. Collective."""
        from resilient.core.state.disk.checkpoint_catalog import steps_in

        point = self._point
        place = self._place
        options = StorageSettings.of(self._context.settings).checkpoints
        values, group = checksums.read(self._protected.live), self._protected.context.peers()
        names = checksums.names_of_all(values, group)
        sums = checksums.of_all(values, names, place.rank, group)
        on_disk = steps_in(options.directory) if options and not place.rank else []
        return Recomputation(
            point.step,
            RecomputationStage.REQUESTED,
            known.suspicions[:MAX_IN_PLAN],
            num_sections=self._live.num_sections,
            checksums=tuple(pair for pair in sums if pair[0] not in self.history.clocks),
            mesh=place.sizes,
            first_step=known.first_step,
            has_older_on_disk=any(known.first_step <= step < point.step for step in on_disk),
            may_begin_again=self.history.is_young and not known.first_step,
            skipped=self._protected.extensions[SkippedSteps].steps,
            is_start=point.is_start,
        )

    def begin_training(self, objects: Objects) -> None:
        """Leave the generation if the restore has found a reason, or prepare to compare."""
        running = self._running
        if self._finding is not None:
            self._leave(self._finding)
        self._protected.context.after_disk_checkpoint.append(self._store_in_background)
        if running is None and self._is_open:
            suspicions.listen("recovery", self._note_late)
            for suspicion in self._own().suspicions[:1]:
                self._note_late(suspicion)
        if running is None:
            return
        if running.mesh != self._place.sizes:
            self._end(replace(running, problem="the number of ranks or the mesh has changed"))
        elif self._point.step < running.first_step:
            self._end(replace(running, problem=_NO_CHECKPOINT))
        else:
            self._files.verified_step = running.step
            self._keep_files()

    def _leave(self, finding: Recomputation | ConfigError) -> None:
        """Raise Interrupted or the error. All ranks have the same finding, so only one reports."""
        if self._place.rank == 0:
            self._steps.leave_with(finding)
        self._context.client.wait_abort(self._place.generation, threading.TIMEOUT_MAX)
        self._steps.check()

    def _note_late(self, suspicion: Suspicion) -> None:
        """Let this rank leave before its first vote, so that the next generation can decide."""
        if not self._context.client.is_aborted(self._place.generation):
            late = Recomputation(self._point.step, RecomputationStage.SUSPECTED, (suspicion,))
            self._steps.finding = self._steps.finding or late

    def _store_in_background(self) -> None:
        """Store new suspicions beside a checkpoint, because all nodes may be lost at once."""
        if len(suspicions.found) > self._num_stored:
            self._num_stored = len(suspicions.found)
            start_thread("resilient-suspicions", keep_for_next_start, self._context)

    # ------------------------------------------------------------ in the repeated steps

    def _keep_files(self) -> None:
        """Let the repeated steps replace no file of the script, because their model may be wrong.

        A script that reads such a file again may then find a newer model than the first time.
        """
        skipped = repeated_saves.skip(until=self._skipped_saves)

        def load(below: Any, f: Any, *args: Any, **kwargs: Any) -> Any:
            self._has_read_newer |= (
                isinstance(f, str | os.PathLike) and os.path.abspath(f) in skipped
            )
            return below(f, *args, **kwargs)

        patch(torch, "load", around(load), until=self._skipped_saves)

    def needs_checkpoint(self, step: int) -> bool:
        return self._running is not None

    def after_step(self) -> None:
        if self._problem:
            self._warn()
        if self._running is not None:
            self._has_changes |= self._changes.are_found

    def _warn(self) -> None:
        """Warn of an unverified recovery. This waits for a step, because a job that has no step
        left loses nothing, and because the script may still call `job.mark_handled`."""
        problem, self._problem = self._problem, ""
        if problem and self._place.rank == 0 and (found := self._own().suspicions):
            step = self._order.step if self._order else self._point.step
            warn(
                "unverified recovery",
                f"the job cannot verify that the training continues correctly from step {step}, "
                f"because {problem}. {_list_of(found)}",
            )

    def after_read(self) -> None:
        """Read the committed state, if it is the one to be compared, or comes just before it."""
        running, live = self._running, self._protected.live
        is_due = running is not None and live.has_step(running.step)
        if running is not None and is_due and live.num_sections <= running.num_sections:
            self._values = checksums.read(live)

    def between_steps(self) -> None:
        running, num_sections = self._running, self._live.num_sections
        if running and (self._context.step, num_sections) >= (running.step, running.num_sections):
            self._compare(running)

    def before_optimizer(self, optimizer: Optimizer | None) -> None:
        if self._is_open:  # further suspicions count only for the next recovery
            self._is_open = False
            suspicions.listen("recovery", None)
        if self._running is not None and self._context.step >= self._running.step:
            self._compare(self._running)

    def after_batches(self) -> None:
        self._has_ended_batches = True

    def begin_return(self, *, is_stopped: bool) -> None:
        """Note that the train function has returned, before its last step is committed."""
        if not is_stopped:  # the state has the changes of the code after the loop
            self.history.first_step = self._steps.step + self._steps.is_made + 1

    def end_return(self, *, is_stopped: bool) -> None:
        """Compare, if the train function has returned within the repeated steps. Collective."""
        if (running := self._running) is not None:
            may_be_old_stop = self.ignores_stop()
            (has_stopped,) = self._protected.context.reduce([is_stopped])
            if self._values is not None or not has_stopped:
                self._compare(running)
            else:
                running = replace(running, problem="the script has stopped in the repeated steps")
            if has_stopped and may_be_old_stop:  # or no start would get beyond this step
                self._end(running)
        if self._steps.has_stepped:
            self._warn()

    def _compare(self, running: Recomputation) -> None:
        """Compare the repeated step with the first one, and draw the conclusion. Collective."""
        self._running, expected = None, dict(running.checksums)
        self._skipped_saves.close()
        differing: Checksums = ((_LAST_STEP, self._context.step),)
        if self._values is not None:
            group, rank = self._protected.context.peers(), self._place.rank
            sums = checksums.of_all(self._values, expected, rank, group)
            differing = tuple(
                (name, checksum) for name, checksum in sums if checksum != expected[name]
            )
        if not differing:
            self._refuse_late_reads(running)
            return
        known = self._of_all()
        again = [name for name, checksum in differing if (name, checksum) in running.difference]
        varying = {name for name, _ in differing}.difference(again)
        is_model_steady = varying.isdisjoint((*checksums.OF_MODEL, _LAST_STEP))
        if (problem := self._why_inexact(running, known)) or not known.suspicions:
            self._end(replace(running, problem=problem, is_lasting=problem == _NOT_DETERMINISTIC))
        elif again and is_model_steady:
            reason = (
                f"The job has repeated the steps from {self._point.step} to {running.step} several "
                f"times, and each time got another result for {', '.join(again[:MAX_IN_PLAN])}"
            )
            self._refuse(running, known, reason)
        elif running.num_runs + 1 < MAX_RUNS:
            self._leave(replace(running, num_runs=running.num_runs + 1, difference=differing))
        elif is_model_steady:
            self.history.clocks = sorted({*self.history.clocks, *varying})
        else:
            self._end(replace(running, problem=_NOT_DETERMINISTIC, is_lasting=True))

    def _refuse_late_reads(self, running: Recomputation) -> None:
        """End the job if the equal steps could not show the effect of a lost value. Collective."""
        from resilient.ext.script_checks.carried.late_reads import read_after_batches

        if not self._point.step:
            return
        known = self._of_all()
        names = (
            [] if self._has_ended_batches else [suspicion.name for suspicion in known.suspicions]
        )
        late = names and read_after_batches(names, sys._getframe())
        if any(self._protected.context.reduce([bool(late)])):
            reason = f"The steps collect {', '.join(late) or 'it'} for the code after the batches"
            self._refuse(running, known, reason)

    def _why_inexact(self, running: Recomputation, known: _Knowledge) -> str:
        """Return why the repeated steps may differ although no value is lost, or "".
        Collective."""
        if any(self._protected.context.reduce([self._has_read_newer])):
            return "the repeated steps read a file that they also write"
        if not self._point.step:
            return "the training has given another result when it began again at step 0"
        if running.is_start and known.has_changes:
            return "the settings of the script have changed"
        # Each process then chooses its kernels by their speed, and may choose alike in all runs.
        is_timed = self._device.type == "cuda" and torch.backends.cudnn.benchmark
        return _NOT_DETERMINISTIC if is_timed else ""

    def _end(self, running: Recomputation) -> None:
        """Go on without evidence: from the newest good state, if the disk has it. Collective."""
        self._running, ended = None, replace(running, stage=RecomputationStage.ENDED)
        self._skipped_saves.close()
        if ended.is_saved:
            self._leave(ended)
        self._of_all()
        self._go_on(ended)

    def _go_on(self, ended: Recomputation) -> None:
        self.history.is_deterministic &= not ended.is_lasting
        self._problem = ended.problem

    def _refuse(self, running: Recomputation, known: _Knowledge, reason: str) -> None:
        kept = "With --checkpoint-dir, the corrected script could have continued from this step"
        if running.is_saved:
            kept = f"The corrected script will continue from the checkpoint of step {running.step}"
        elif StorageSettings.of(self._context.settings).checkpoints is not None:
            kept = f"Step {running.step} could not be written to disk"
        text = (
            f"the training depends on a value that a recovery does not restore. {reason}. "
            f"{_list_of(known.suspicions)} {kept}"
        )
        if self._place.rank == 0 and running.is_saved:
            _store(
                self._context, StoredSuspicions(CODE.digest, known.suspicions, text, running.step)
            )
        self._leave(ConfigError(text))

    def close(self) -> None:
        """Remove the hooks that would outlive the call."""
        suspicions.listen("recovery", None)
        self._skipped_saves.close()
        self._rank_state.flag = bool
        self._protected.context.after_disk_checkpoint.clear()


def _list_of(found: tuple[Suspicion, ...]) -> str:
    accept = f'job.mark_handled("{found[0].name}") before job.protect()'
    texts = " ".join(lists.describe(found))
    return f"These values may be lost. {texts} To accept the loss of a value, call {accept}."


def _refusal_in(stored: list[StoredSuspicions], step: int, known: _Knowledge) -> str:
    """Return the error with which the last start has ended, unless the user has acted on it."""
    for entry in stored:
        is_same = lists.without(entry.suspicions, known.handled) == entry.suspicions
        if entry.step == step and is_same and not known.has_changes:
            return entry.refusal
    return ""


# ---------------------------------------------------------------- between calls


def _path_of(context: ProcessContext, code: str) -> str:
    """Return the file of this node with the suspicions of a code version, or ""."""
    training = startup.read_settings().job_number
    return context.node_directory and files.path_on_node(context.node_directory, training, code)


def _store(context: ProcessContext, content: StoredSuspicions) -> None:
    if (
        (checkpoints := StorageSettings.of(context.settings).checkpoints) is not None
        and context.client.notice(MayPersist).allowed
        and content.suspicions
    ):
        with suppress(OSError):  # the write of the checkpoint has failed, too, and has said so
            files.store(checkpoints.directory, content)


def keep_for_next_start(context: ProcessContext) -> None:
    """Store the suspicions of this node in the checkpoint directory. Any thread may call this."""
    if context.step and suspicions.reviewer is None:
        found = [*suspicions.found.values(), *files.read(_path_of(context, CODE.digest))]
        unhandled = lists.without(found, [*suspicions.handled])
        _store(context, StoredSuspicions(CODE.digest, unhandled))


def end_training(context: ProcessContext, rank: int) -> None:
    """Forget the suspicions, because the training has finished."""
    suspicions.clear()
    if (checkpoints := StorageSettings.of(context.settings).checkpoints) is not None and rank == 0:
        files.remove_stored(checkpoints.directory)
