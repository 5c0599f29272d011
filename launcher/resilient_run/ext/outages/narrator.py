"""Tells the user for the end of which outage the job waits."""

from collections.abc import Iterator

from resilient.ext.outages.messages import OUTAGE_WAIT
from resilient_run.core.decisions.state import JobState
from resilient_run.ext.outages.back_offs import timeout_s
from resilient_run.ext.outages.messages import OutageState
from resilient_run.ext.outages.policy import limit_s
from resilient_run.ext.outages.restarts import ScriptOutage
from resilient_run.output.narrator import Narrator


class OutageNarrator(Narrator):
    def __init__(self) -> None:
        self._awaited_outage = ""  # the kind of error of the last line about the current outage

    @property
    def is_retrying(self) -> bool:
        return bool(self._awaited_outage)

    def tell(self, before: JobState, after: JobState, now_s: float) -> Iterator[str]:
        """Say what the job waits for. Further attempts get no line unless the error changes."""
        if before[ScriptOutage].until_s != (of_script := after[ScriptOutage]).until_s:
            why = _why(after, timeout_s(after.config, has_trained=of_script.has_trained))
            yield (
                f"waiting for the end of an outage ({of_script.text}). The script is restarted for "
                f"{of_script.until_s - now_s:.0f} s ({why}), whatever --max-restarts is"
            )
        if (outage := after[OutageState].outage) is None:
            self._awaited_outage = ""
            return
        kind = outage.text.partition(": ")[0]  # the rest may name another file each time
        if after.waits_for(OUTAGE_WAIT) and kind != self._awaited_outage:
            self._awaited_outage = kind
            whole_s = limit_s(after, outage)
            yield (
                f"waiting for the end of an outage ({outage.text}). The job keeps its state in "
                f"memory, and tries again for {whole_s - outage.waited_s:.0f} s "
                f"({_why(after, whole_s)})"
            )


def _why(state: JobState, whole_s: float) -> str:
    is_early = whole_s < state.config.outage_timeout_s
    return "it has made no step yet" if is_early else "--outage-timeout"
