"""Handles the reports of workers that are well."""

from collections.abc import Sequence

from resilient.core.protocol import events as ev
from resilient.core.protocol.mesh.parallel import Parallel
from resilient.core.protocol.model import (
    Phase,
    Status,
)
from resilient.core.protocol.ranks import (
    from_spans,
)
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.faults.progress import count_step
from resilient_run.core.decisions.job.handlers.ranks import (
    Leaving,
    Reporters,
    note_leaving,
    of_ranks,
    rank_bit,
)
from resilient_run.core.decisions.job.orders import (
    staff,
)
from resilient_run.core.decisions.policy import (
    AtOnce,
    tell,
)


def on_left_closed(draft: DecisionDraft, event: Leaving | ev.Alike) -> None:
    """Note that these ranks have left the last generation, so that the end of the job need not wait
    for them."""
    if isinstance(event, ev.Alike):
        generation, out = event.event.generation, from_spans(event.ranks)
    else:
        generation, out = event.generation, rank_bit(draft, event.worker)
    if draft.state.is_current(generation):
        draft.cannot_train(out)


@AtOnce
def on_ready(draft: DecisionDraft, events: Sequence[ev.WorkerReady]) -> None:
    """Note that workers have reached the train function. The first one shows that the script has
    one."""
    living, ready = draft.state.living_among(event.worker for event in events), []
    for event in events:
        known = living.pop(event.worker, None)
        if known is None or known.status is not Status.STARTING:
            continue
        draft.know(durable_step=event.durable_step)
        ask_for_mesh(draft, event.parallel)
        _note_timeout(draft, event.timeout_s)
        tell(draft, event)
        if event.worker in draft.state.unranked:
            draft.change(event.worker, status=Status.READY)
        ready.append(event.worker)
    if not ready:
        return
    draft.put(draft.bits(ready), Status.READY)
    if draft.state.phase is Phase.FORMING and not draft.state.managed:
        draft.set(managed=True)
        draft.why("the script has a train function")


def _note_timeout(draft: DecisionDraft, timeout_s: float) -> None:
    if timeout_s > draft.state.script_timeout_s:
        draft.set(script_timeout_s=timeout_s)


def ask_for_mesh(draft: DecisionDraft, parallel: Parallel | None) -> None:
    """Keep the meshes that the first worker asks for. After the first plan, the mesh options are
    fixed."""
    plan = draft.state.plan
    if draft.state.parallel is None and (plan is None or not plan.first_world_size):
        draft.set(parallel=parallel)


def on_size_fixed(draft: DecisionDraft, event: ev.SizeFixed) -> None:
    """Continue as a job of a fixed size, whatever the options allow."""
    state = draft.state
    if state.plan is None or state.keeps_size or not state.is_current(event.generation):
        return
    tell(draft, event)
    draft.set(keeps_size=True, config=state.config.fixed_to(state.plan))
    what = "mesh" if state.plan.mesh else "size"
    draft.why(f"the job keeps its {what}" + (event.why and f", because {event.why}"))
    if state.phase is Phase.RUNNING:
        staff(draft)


@of_ranks
def on_joined(draft: DecisionDraft, event: ev.WorkerJoined, who: Reporters) -> None:
    draft.put(who.ranks & draft.state.roster.entered, Status.JOINED)
    draft.set(footprint=draft.state.footprint.with_device(event.has_device))


@of_ranks
def on_restored(draft: DecisionDraft, event: ev.WorkerRestored, who: Reporters) -> None:
    draft.put(who.ranks & draft.state.roster.inside, Status.RESTORED)
    draft.set(has_own_checkpoints=event.has_own_checkpoints)
    _note_timeout(draft, event.timeout_s)


@of_ranks
def on_stepped(draft: DecisionDraft, event: ev.WorkerStepped, who: Reporters) -> None:
    """Note a step that the generation has committed."""
    draft.know(event.step)
    count_step(draft, event.step)
    draft.set(footprint=draft.state.footprint.with_state(event.state_bytes))


@of_ranks
def on_finished(draft: DecisionDraft, event: ev.WorkerFinished, who: Reporters) -> None:
    if note_leaving(draft, event, who, Status.FINISHED):
        draft.set_generation(finished_step=max(draft.state.generation.finished_step, event.step))
