"""Compares the first step after each recovery with its original, which shows a lost value.

Theory of operation
-------------------

This step begins with identical weights, and nondeterministic kernels usually disturb only the
backward pass. So its losses and the settings of its optimizers are those of the original, unless
the recovery has lost a value. The ranks compare both before the first optimizer step, when the
checkpoint is still intact, and the learning rates again when the scheduler has stepped.

The original comes into being after its checkpoint. So each rank stores its record a second time,
and the original survives whatever the record survives. A checkpoint on disk gets a file beside it.

**A difference alone proves nothing,** because the forward pass may be noisy. The job repeats the
step in new processes, since an old one may still advance the lost value. If two repetitions agree
bitwise, the job ends with a `ConfigError` and keeps its checkpoint. If two of them disagree, and
both had new processes, the training goes on and does not compare these values again.

A difference cannot be traced to a variable, and a handled one, such as a sum for the log, differs
after nearly every fault. So only those names of `job.mark_handled` excuse a difference that ask for
other numbers by themselves: `REPEATED_STEPS`, cuDNN's dropout, and the data of a protected loader.

On another size, only the settings can be compared. The leader takes the `ConfigError` for a failure
of this size, and returns to the old one; see decisions/faults/sizes.py.
"""

import math
import numbers
import os
import sys
import threading
from collections import deque
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec
import torch
from msgspec.structs import replace
from torch.optim import Optimizer

from resilient.core.loop.call import TrainCall
from resilient.core.loop.extension import CallExtension, Objects
from resilient.core.protocol.model import ResumeKind
from resilient.core.protocol.storage import MayPersist
from resilient.core.state.encoding import encode
from resilient.core.state.fingerprint import digest_of
from resilient.core.state.gather import gather
from resilient.core.state.objects.paths import is_within
from resilient.core.state.verdict import Verdict
from resilient.errors import ConfigError
from resilient.ext.nan.skips import SkippedSteps
from resilient.ext.script_checks.first_step import originals
from resilient.ext.script_checks.first_step.originals import (
    CheckpointNotes,
    Original,
    Settings,
    StoredOriginals,
)
from resilient.ext.script_checks.first_step.readings import (
    StepReadings,
    path_of,
    read_settings,
    wait_for,
)
from resilient.ext.script_checks.first_step.sizes import RatesOnNewSize
from resilient.ext.script_checks.messages import StepRepetition, StepRepetitionPrecautions
from resilient.ext.updates.loading import CODE
from resilient.notices import warn

MAX_RUNS = 3
"""The first run may have had old processes, so it can take two more to tell noise from a loss."""

LOSSES, SETTINGS, RATES = "losses", "settings", "rates"
"""The kinds of values; see `Original`."""

REPEATED_STEPS = "repeated steps"
"""The name with which a script accepts any difference."""

_has_trained = False  # this process has begun the steps of an earlier call


class _Report(NamedTuple):
    """What one rank has found about one kind of value.

    Attributes:
        digest: of its values in this run.
        has_original: it has compared them with an original.
        difference: in words, or "".
        is_inconclusive: see `CheckpointNotes.inconclusive`.
        mesh: that of the values with which it has compared them.
    """

    digest: int
    has_original: bool
    difference: str
    is_inconclusive: bool
    mesh: tuple[int, int, int]


class FirstSteps(CallExtension):
    """The first steps after the checkpoints of one call of the train function."""

    def __init__(self, call: TrainCall) -> None:
        self._call, self._context, self._steps = call, call.context, call.steps
        self._place, self._protected = call.generation_context, call.context.protected
        self._optimizers: dict[str, Optimizer] = {}
        self._script = self._device = ""
        self._excuses = [REPEATED_STEPS, "rnn_dropout"]
        self._is_new_process = not _has_trained
        self._inconclusive = frozenset[str]()
        self._restored: CheckpointNotes | None = None  # of the resume point, until its first step
        self._new_size: RatesOnNewSize | None = None
        # The first step after the newest checkpoint, until its values are stored.
        self._readings: StepReadings | None = None
        self._verdict: Verdict | None = None
        self._step = self._updated_step = -1
        self._last_rates: deque[Any] = deque(maxlen=2)

    def begin_training(self, objects: Objects) -> None:
        global _has_trained
        _has_trained, device, point = True, self._call.device, self._place.resume_point
        self._optimizers = {k: one for k, one in objects.items() if isinstance(one, Optimizer)}
        self._excuses += (hooks.name for hooks in self._call.loaders.protected)
        arguments = [word for word in sys.argv[1:] if _is_setting(word)]
        self._script = f"{CODE.digest} {digest_of(ascii(arguments).encode())}"
        self._device = f"{_kind_of(device)} {torch.__version__}"
        self._protected.rank_state.before_record.append(self._describe_checkpoint)
        if point.kind is ResumeKind.INITIAL or not point.step:
            return
        self._restored = notes = self._notes
        if notes.code == CODE.digest:
            self._inconclusive = notes.inconclusive
        if point.kind is ResumeKind.DURABLE and (original := self._read_file(notes)):
            self._restored = replace(notes, original=original)
            self._protected.records.amend(point.step, encode(self._restored))  # for a repetition
        if notes.code == CODE.digest and notes.mesh != (mesh := self._place.sizes):
            self._new_size = RatesOnNewSize(notes, mesh, self._optimizers, objects.values())
        self._begin_readings()

    # ------------------------------------------------------------ the hooks of the steps

    def after_read(self) -> None:
        if self._restored is None:
            self._store()
            self._begin_readings()

    def before_optimizer(self, optimizer: Optimizer | None) -> None:
        step = self._context.step
        if step == self._updated_step or self._call.epochs.repeats_code:
            return
        self._updated_step = step
        groups = (one.param_groups for one in self._optimizers.values())
        self._last_rates.append([[group.get("lr") for group in some] for some in groups])
        if (readings := self._readings) is None:
            return
        if step != self._step:  # the vote of this step has waited for the one before
            self._store()
            return
        readings.end_losses()
        readings.settings = read_settings(self._optimizers)
        self._verdict = self._steps.votes.verdict
        if self._restored is not None:
            self._compare(self._restored, LOSSES, SETTINGS)

    def before_step_end(self) -> None:
        readings = self._readings
        if readings is not None and readings.settings is not None and readings.rates is None:
            readings.rates = read_settings(self._optimizers, only_rates=True)
            if self._restored is not None:
                self._compare(self._restored, RATES)
        self._restored = None
        if self._call.device.type == "cpu":
            self._store()

    def close(self) -> None:
        """Keep what a survivor has seen of the interrupted step, if its values are right."""
        readings, verdict, self._verdict = self._readings, self._verdict, None
        self._optimizers, self._new_size = {}, None
        if readings is None:
            return
        readings.end_losses()
        if self._restored is None and not self._protected.result.is_returning:
            with suppress(RuntimeError):  # the device is lost
                may_be_wrong = self._call.device.type != "cpu" and self._place.world_size > 1
                is_right = not may_be_wrong or (verdict is not None and verdict.poll())
                if is_right and readings.losses and readings.have_arrived:
                    self._amend(self._as_original(readings))
        self._readings = None

    # ------------------------------------------------------------ keeping the original

    @property
    def _notes(self) -> CheckpointNotes:
        """Those of the newest checkpoint. A checkpoint of an earlier release has none."""
        data = self._protected.records.checkpoint.next_step
        return msgspec.msgpack.decode(data, type=CheckpointNotes) if data else CheckpointNotes()

    def _describe_checkpoint(self) -> None:
        disk, place = self._protected.disk, self._place
        notes = self._restored or CheckpointNotes(
            f"{disk and disk.start_id} {place.generation} {self._protected.live.num_sections}",
            CODE.digest,
            place.sizes,
            tuple(map(self._named, self._last_rates)),
            self._inconclusive,
        )
        self._protected.rank_state.next_step = encode(notes)

    def _named(self, rates: list[list[Any]]) -> Settings:
        """Return the rates of a step by name. A tensor has been overwritten since."""
        return {
            path_of(name, index, "lr"): float(rate)
            for name, of_groups in zip(self._optimizers, rates, strict=True)
            for index, rate in enumerate(of_groups)
            if isinstance(rate, numbers.Real)
        }

    def _begin_readings(self) -> None:
        epochs, steps, thread = self._call.epochs, self._steps, threading.get_ident()
        num_updates = steps.num_updates

        def is_counted() -> bool:
            is_first = steps.num_updates == num_updates
            return is_first and threading.get_ident() == thread and not epochs.repeats_code

        self._readings = StepReadings(self._call.device, is_counted)
        self._step, self._verdict = self._context.step, None

    def _as_original(self, readings: StepReadings) -> Original | None:
        if self._step in self._protected.extensions[SkippedSteps]:  # it has got another batch
            return None
        losses = tuple(reading.wait() for reading in readings.losses)
        values = losses, wait_for(readings.settings), wait_for(readings.rates)
        return Original(self._script, self._device, self._place.rank, self._place.sizes, *values)

    def _store(self) -> None:
        """Let the values of a complete step travel with its checkpoint. Collective if that is on
        disk, which costs far more."""
        readings, self._readings = self._readings, None
        if readings is None:
            return
        readings.end_losses()
        if readings.rates is None:
            return
        self._amend(original := self._as_original(readings))
        point, disk = self._place.resume_point, self._steps.checkpoints.disk
        is_loaded = point.kind is ResumeKind.DURABLE and self._step == point.step
        if disk is not None and (is_loaded or disk.written_step == self._step):
            self._write_file(original)

    def _amend(self, original: Original | None) -> None:
        notes = replace(self._notes, original=original, inconclusive=self._inconclusive)
        self._protected.records.amend(self._step, encode(notes))

    def _write_file(self, own: Original | None) -> None:
        if own is not None and self._place.rank:
            own = replace(own, settings={}, rates={})
        of_ranks = self._of_all(own, Original | None)
        disk = self._protected.disk
        if disk and not self._place.rank and self._context.client.notice(MayPersist).allowed:
            content = StoredOriginals(self._notes.checkpoint, tuple(of_ranks))
            disk.write_next_step(self._step, encode(content))

    def _read_file(self, notes: CheckpointNotes) -> Original | None:
        """Return this rank's original from the file, or on another mesh that of rank 0."""
        assert self._protected.disk is not None
        data = self._protected.disk.read_next_step(self._place.resume_point.step)
        with suppress(msgspec.MsgspecError):
            stored = msgspec.msgpack.decode(data, type=StoredOriginals)
            if stored.checkpoint == notes.checkpoint and stored.originals:
                is_same_size = len(stored.originals) == self._place.world_size
                return stored.originals[self._place.rank if is_same_size else 0]
        return None

    def _of_all(self, own: Any, kind: Any) -> list[Any]:
        """Return the value of each rank. Collective."""
        if (group := self._protected.context.peers()) is None:
            return [own]
        return [msgspec.msgpack.decode(data, type=kind) for data in gather(encode(own), group)]

    # ------------------------------------------------------------ comparing

    def _compare(self, notes: CheckpointNotes, *kinds: str) -> None:
        """Compare these values of the first step, and return if the training goes on. Collective.

        Raises:
            Interrupted: the job repeats the step.
            ConfigError: two repetitions have agreed.
        """
        self._steps.votes.settle()  # an aborted collective may have left any values
        own = [self._report(notes, kind) for kind in kinds], self._is_new_process
        of_ranks = self._of_all(own, tuple[list[_Report], bool])
        digests, differences = {}, {}
        for index, kind in enumerate(kinds):
            reports = [of_kinds[index] for of_kinds, _ in of_ranks]
            witnesses = [report for report in reports if report.has_original] or reports
            found = next((report for report in witnesses if report.difference), None)
            if found and not any(report.is_inconclusive for report in reports):
                differences[kind] = found
                digests[kind] = digest_of(encode([report.digest for report in reports]))
        if not differences:
            return
        point, are_new = self._place.resume_point, all(is_new for _, is_new in of_ranks)
        last = StepRepetitionPrecautions.of(point.precautions).step_repetition
        if last is None or last.step != point.step:
            last = StepRepetition(point.step, 0)
        if agreeing := [kind for kind in digests if (kind, digests[kind]) in last.digests]:
            self._conclude(differences[agreeing[-1]])
        elif last.num_runs + 1 < MAX_RUNS and not (are_new and last.is_of_new_processes):
            self._leave(StepRepetition(point.step, last.num_runs + 1, (*digests.items(),), are_new))
        self._inconclusive = self._inconclusive.union(differences)

    def _report(self, notes: CheckpointNotes, kind: str) -> _Report:
        readings, rank, original = self._readings, self._place.rank, self._usable(notes.original)
        assert readings is not None
        mesh = original.mesh if original else notes.mesh
        is_resized = mesh != self._place.sizes
        if kind == LOSSES:
            before = original.losses if original and self._has_same_inputs(original) else ()
            losses = [reading.wait() for reading in readings.losses]
            pair = originals.differing_loss(before, losses, readings.tolerance)
            changes, values = {f"the loss of rank {rank}": pair} if pair else {}, encode(losses)
            has_original = bool(before)
        else:
            at_optimizer = wait_for(readings.settings)
            now = at_optimizer if kind == SETTINGS else wait_for(readings.rates)
            old = {} if not original else original.settings if kind == SETTINGS else original.rates
            changes, has_original = originals.differing_settings(old, now), bool(old)
            if is_resized and (new_size := self._new_size) is not None:
                changes |= new_size.before_batches(*self._call.epochs.repeated_rates)
                if not has_original:
                    changes |= new_size.in_step(now, at_optimizer if kind == RATES else None)
            if is_resized:
                handled = self._call.handled_names
                changes = {k: pair for k, pair in changes.items() if not is_within(k, handled)}
            values = encode(changes)
        texts = (f"{name} is {new:.7g} and was {was:.7g}" for name, (was, new) in changes.items())
        is_inconclusive = kind in self._inconclusive and not is_resized
        return _Report(digest_of(values), has_original, next(texts, ""), is_inconclusive, mesh)

    def _usable(self, original: Original | None) -> Original | None:
        """Return the original, unless the step may rightly differ from it."""
        place, precautions = self._place, self._place.resume_point.precautions
        if original is None or original.script != self._script or self._protected.changes.are_found:
            return None
        if precautions.goes_back or precautions.is_watched(self._step):  # it may be the wrong one
            return None
        if self._step in self._protected.extensions[SkippedSteps]:
            return None
        if original.mesh == place.sizes:
            return original if original.rank == place.rank else None
        # Each stage of a pipeline has its own parameter groups.
        return original if original.mesh[0] == place.sizes[0] == 1 else None

    def _has_same_inputs(self, original: Original) -> bool:
        """Return whether the losses are comparable. `--verify-every` gives a rank the batches of
        another one, and compares the gradients itself."""
        is_same_place = (original.device, original.mesh) == (self._device, self._place.sizes)
        return is_same_place and not self._protected.context.verify_every

    def _conclude(self, report: _Report) -> None:
        """Act on a difference that two repetitions have shown. Collective."""
        step, place, difference, mesh = self._step, self._place, report.difference, report.mesh
        if mesh != place.sizes:
            optimizer = difference.partition(".param_groups")[0]
            self._leave(
                ConfigError(
                    f"the number of ranks changes the training: in step {step}, {difference} "
                    f"before the world size went from {math.prod(mesh)} to {place.world_size}. The "
                    "global batch stays the same, so compute this value from job.first_world_size, "
                    "or keep the old size. If you want the change, call "
                    f'job.mark_handled("{optimizer}")'
                )
            )
        problem = (
            "the training depends on a value that a recovery does not restore: in two repetitions "
            f"of step {step}, {difference} before the fault"
        )
        is_accepted = any(is_within(name, self._excuses) for name in self._call.handled_names)
        if not any(self._protected.context.reduce([is_accepted])):
            self._leave(
                ConfigError(
                    f"{problem}. Look for state in a library, in native code, in a file, or in a "
                    "variable that you have marked as handled, and pass an object that saves it to "
                    "job.protect(). To accept the loss, or a change that you have made, call "
                    f'job.mark_handled("{REPEATED_STEPS}")'
                )
            )
        if not place.rank:
            warn("lost value", f"{problem}. The job goes on because of job.mark_handled()")

    def _leave(self, finding: StepRepetition | ConfigError) -> None:
        """Raise Interrupted or the error. All ranks have the same finding, so only one reports."""
        self._steps.votes.wait_for_all()  # an abort must not end the gather of a slower rank
        if self._place.rank == 0:
            self._steps.leave_with(finding)
        self._context.client.wait_abort(self._place.generation, threading.TIMEOUT_MAX)
        self._steps.check()


def _is_setting(argument: str) -> bool:
    """Return whether an argument may change the training. Many job scripts give each start another
    directory for its output."""
    if argument.startswith(("--local-rank=", "--local_rank=")):
        return False
    return "/" not in argument or os.path.isfile(argument.rpartition("=")[2])


def _kind_of(device: torch.device) -> str:
    if device.type == "cpu":
        return f"{torch.backends.cpu.get_cpu_capability()} {torch.get_num_threads()}"
    return torch.cuda.get_device_name(device)
