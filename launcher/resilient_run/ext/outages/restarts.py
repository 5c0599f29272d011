"""Lets an unmodified script outlast an outage, if it may be restarted at all.

Its restarts follow after growing back-offs, and do not count against `--max-restarts` for
`Config.outage_timeout_s`, or much less if it has never trained. The job cannot see whether the
script has passed the place of the error. So this time begins anew only after an attempt that counts
as progress (job/script.py).
"""

from resilient.core.protocol.model import Wait
from resilient.ext.outages.messages import OUTAGE_WAIT
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.state import JobState, TermPart
from resilient_run.ext.outages.back_offs import MAX_BACK_OFF_S, back_off_after, in_words, timeout_s


class ScriptOutage(TermPart, frozen=True):
    """The errors of outages since the script has last made progress.

    Attributes:
        text: the newest one, for people.
        until_s: later errors count like any other fault.
        retry_s: when the next attempt may begin.
        has_trained: an attempt has made a step. One that has run for long may have, too.
    """

    text: str = ""
    num_failures: int = 0
    until_s: float = 0.0
    retry_s: float = 0.0
    has_trained: bool = False


def excuse(draft: DecisionDraft, *, has_progressed: bool) -> bool:
    """Begin a back-off if an outage has ended the attempt, and its time is not over."""
    generation, config = draft.state.generation, draft.state.config
    has_run = generation.optimizer_steps or draft.now_s - generation.began_s >= config.start_s
    if has_progressed or (has_run and not draft.state[ScriptOutage].has_trained):
        draft.update(ScriptOutage, num_failures=0, has_trained=True)
    state, now_s = draft.state, draft.now_s
    cause, known = state.root_cause, state[ScriptOutage]
    if not state.recovery.faults or cause is None or cause.error is None or not cause.is_transient:
        return False
    limit_s = timeout_s(config, has_trained=known.has_trained)
    until_s = known.until_s if known.num_failures else now_s + limit_s
    if now_s >= until_s:
        return False
    number = known.num_failures + 1
    retry_s = now_s + back_off_after(number, min(until_s - now_s, MAX_BACK_OFF_S))
    text = in_words(cause.error)
    draft.update(ScriptOutage, text=text, num_failures=number, until_s=until_s, retry_s=retry_s)
    return True


def back_off(state: JobState, now_s: float) -> Wait | None:
    """Return the wait before the next attempt."""
    known = state[ScriptOutage]
    if not known.num_failures or now_s >= known.retry_s:
        return None
    return Wait(OUTAGE_WAIT, f"the next attempt in an outage ({known.text})", known.retry_s)
