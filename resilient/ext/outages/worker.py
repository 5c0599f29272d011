"""Tells the leader that an error has come from a storage or a connection outside of the job."""

from resilient.core.process import failure
from resilient.core.process.extension import Failure, Origin, WorkerExtension
from resilient.core.protocol.model import ErrorInfo, Harm
from resilient.core.transient_errors import transient_cause_of
from resilient.ext.outages.messages import OutageInfo


class OutagesWorker(WorkerExtension):
    def origin_of(self, error: BaseException) -> Origin:
        return Origin.ENVIRONMENT if transient_cause_of(error) else Origin.PROCESS

    def describe_error(self, info: ErrorInfo, failed: Failure) -> ErrorInfo:
        # While a rank joins, its only connections lead to the other ranks and to the checkpoints.
        is_within_job = failed.is_joining and not failure.is_of_checkpoint(failed.error)
        if failed.harm is not Harm.NONE or is_within_job:
            return info
        return OutageInfo.update(info, outage=transient_cause_of(failed.error))
