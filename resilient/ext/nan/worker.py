"""Explains the NameError of a script whose loop has had no step, because all were skipped."""

from resilient.core.process.extension import Failure, WorkerExtension
from resilient.core.protocol.model import ErrorInfo
from resilient.core.protocol.storage import StorageSettings
from resilient.ext.nan.messages import NanInfo


class NanWorker(WorkerExtension):
    def describe_error(self, info: ErrorInfo, failed: Failure) -> ErrorInfo:
        call, context = failed.call, self.context
        if isinstance(failed.error, NameError) and call and call.steps.follows_empty_pass:
            from resilient.ext.nan import roll_backs

            empty = roll_backs.describe_empty_pass(
                context.protected, StorageSettings.of(context.settings).checkpoints
            )
            return NanInfo.update(info, empty_pass=empty)
        return info
