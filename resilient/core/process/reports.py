"""Tells the agent how a generation has ended on this rank.

After a fault, the report comes before the clean-up, because the leader can decide only when it has
all reports.
"""

import dataclasses
import sys
import time
from typing import NoReturn

from msgspec.structs import replace

from resilient.core.devices.device import chain, harm_of
from resilient.core.loop.batch_hooks import bad_batch_of
from resilient.core.loop.call import TrainCall
from resilient.core.loop.context import ProcessContext
from resilient.core.process import exits, failure
from resilient.core.process.agent_client import OWN_SIGNAL_S
from resilient.core.process.extension import Failure, Origin, WorkerExtension
from resilient.core.protocol import events as ev
from resilient.core.protocol import wire
from resilient.core.protocol.activity import Activity
from resilient.core.protocol.model import BadBatch, ErrorInfo, Harm, RankFinding, StateCopy
from resilient.core.protocol.storage import BadCheckpoint, StorageInfo
from resilient.core.state.small_state.rank_state import RecordsLost
from resilient.errors import CheckpointCorrupt, CheckpointError, ConfigError


class Reporter:
    """Sends the one report with which a worker answers the order to enter a generation."""

    def __init__(self, context: ProcessContext, generation: int) -> None:
        self._context, self._client, self._generation = context, context.client, generation
        self._extensions = context.extensions.all(WorkerExtension)

    def report_return(self) -> None:
        """Report that the train function has returned."""
        context = self._context
        context.protected.finish_copies()
        copies = context.protected.state_copies()
        context.protected.records.end_sending()
        durable = self._durable_step()
        context.page.act(Activity.FINISHED)
        self._client.send(
            ev.WorkerFinished(wire.SELF, self._generation, context.step, copies, durable)
        )

    def report_failure(self, failed: Failure, *, may_retry: bool) -> bool:
        """Report the error that has ended the generation. End the process if its device is lost.

        Args:
            may_retry: a new process may not raise the error.

        Returns:
            Whether the error is the script's own, and no result of an abort or of a collective.
        """
        context, error, call = self._context, failed.error, failed.call
        batch = None
        if call is not None and failed.origin is not Origin.OTHER_PROGRAM:
            batch = bad_batch_of(error, call.steps)
        if failed.harm in (Harm.CONTEXT, Harm.HARDWARE):
            self._end_process(self._describe(failed, batch=batch), error)
        if failed.harm is Harm.MEMORY:
            failure.clear(error)  # the next line needs some memory
        copies = self._find_state_copies(call)
        context.protected.records.end_sending()
        for extension in self._extensions:
            extension.reached("stopping")
        is_own = False
        report: ev.WorkerFailed | ev.WorkerInterrupted
        if call is not None and (info := self._finding_of(call, failed)):
            report = self._failed(
                info, () if info.finding and info.finding.spoils_state else copies
            )
        elif self._client.is_aborted(self._generation) or self._follows_from_sigterm(failed):
            report = ev.WorkerInterrupted(
                wire.SELF, self._generation, context.step, copies, self._durable_step()
            )
        else:
            failure.strip_own_frames(error)
            is_own = failed.harm is not Harm.NONE or not is_in_collective(
                error, call, failed.origin
            )
            info = self._describe(
                failed,
                reentered=may_retry and is_own,
                batch=batch if is_own else None,
            )
            report = replace(self._failed(info, copies), in_collective=not is_own)
        self._client.send(report)
        context.page.act(Activity.WAITING)
        return is_own

    def _follows_from_sigterm(self, failed: Failure) -> bool:
        """Return whether SIGTERM to all processes explains the error. The signal ends the children
        of the script, and the data workers a little later, so their absence is no fault."""
        client, loaders = self._client, sys.modules.get("resilient.core.torch_private.data_loader")
        if loaders and any(isinstance(one, loaders.DataWorkerDied) for one in chain(failed.error)):
            until_s = time.monotonic() + OWN_SIGNAL_S  # the data worker may have got it first
            while not client.got_sigterm and time.monotonic() < until_s:
                time.sleep(0.01)
            return client.got_sigterm
        # After a notice, the error may be one of the code with which the script reacts.
        is_plain = failed.harm is Harm.NONE and not isinstance(failed.error, ConfigError)
        return is_plain and client.got_sigterm and not client.has_stop_notice

    def _failed(self, info: ErrorInfo, copies: tuple[StateCopy, ...]) -> ev.WorkerFailed:
        step, durable = self._context.step, self._durable_step()
        return ev.WorkerFailed(wire.SELF, self._generation, step, info, False, copies, durable)

    def _durable_step(self) -> int | None:
        """Return the step of the newest complete checkpoint that is known."""
        return self._client.page.read().durable_step

    def _describe(
        self, failed: Failure, *, reentered: bool = False, batch: BadBatch | None = None
    ) -> ErrorInfo:
        info = failure.describe(failed.error, failed.harm, reentered=reentered, batch=batch)
        for extension in self._extensions:
            info = extension.describe_error(info, failed)
        error, has_disk = failed.error, self._context.protected.disk is not None
        if has_disk and isinstance(error, CheckpointError) and error.is_on_disk:
            problem, is_damaged = failure.short_text(error), isinstance(error, CheckpointCorrupt)
            checkpoint = BadCheckpoint(error.step or 0, problem, is_damaged)
            info = StorageInfo.update(info, checkpoint=checkpoint)
        return info

    def _finding_of(self, call: TrainCall, failed: Failure) -> ErrorInfo | None:
        """Return what this rank has found, if this is why the call has ended."""
        error = failed.error
        if isinstance(error, RecordsLost):
            return error.request.as_error()
        steps, finding = call.steps, call.steps.finding
        cause = steps.votes.cause_of_abort
        if finding is None and cause is not None:
            info = self._describe(dataclasses.replace(failed, error=cause, harm=Harm.NONE))
            return replace(info, frame=failure.describe(error).frame)
        is_own = failed.harm is Harm.NONE and not self._client.is_aborted(self._generation)
        is_of_step = finding is None and is_own and steps.is_protected
        if is_of_step and not is_in_collective(error, call, failed.origin):
            explanations = (extension.explain_error(error) for extension in call.extensions)
            finding = next((found for found in explanations if found is not None), None)
        return finding.as_error() if isinstance(finding, RankFinding) else None

    def _find_state_copies(self, call: TrainCall | None) -> tuple[StateCopy, ...]:
        """Return the copies of the state that this process has after a fault.

        This reads the state, so it can meet an error of the device.
        """
        try:
            if call is not None:
                call.steps.lines.write(waits=True)
            return self._context.protected.state_copies()
        except RuntimeError as error:
            harm = harm_of(error, self._context.device)
            if harm is Harm.NONE:
                raise
            if harm is not Harm.MEMORY:
                self._end_process(failure.describe(error, harm), error)
            return ()

    def _end_process(self, info: ErrorInfo, error: BaseException) -> NoReturn:
        """Report the error, and end this process, because its device is lost.

        The device answers every further call with an error. So the state on the device cannot be
        read any more, and the process groups cannot be destroyed.
        """
        context = self._context
        report = self._failed(info, ())
        context.protected.records.end_sending()
        self._client.send(report)
        exits.show_traceback(error)
        exits.give_up_rank(f"the device is lost ({info.harm.value})")


def is_in_collective(error: BaseException, call: TrainCall | None, origin: Origin) -> bool:
    """Return whether a failed collective of this job has caused the error."""
    has_lost_connection = call is not None and call.steps.has_lost_connection
    return origin is not Origin.OTHER_PROGRAM and failure.is_in_collective(
        error, has_lost_connection
    )
