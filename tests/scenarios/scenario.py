"""Scripts of events and the effects they must have: a small language and its runner.

A file is one scenario. Lines:

    # text                       for people
    config replace=no min_world_size=2
                                 min_world_size is 1 unless it is given; "none": the user has not
                                 set the option
    devices                      each rank trains on a GPU of its own
    world 4                      a node of 4 slots: workers w0..w3 train in generation 0; spares, if
                                 any are configured, are started as w4... (not ready yet)
    fresh 4                      the same node, before any worker is ready
    cluster 3 2                  nodes n0, n1, n2 of 2 slots (incarnations 1, 2, 3): their workers
                                 w0..w5 train in generation 0, which began at 0 s. Where more
                                 nodes are allowed, the last call for them was over then
    @12.5 exited w2 -9 step=40   an event, at that time (default: the time of the last one)
    > kill w0: reason            an effect of the event before; all of them, in order
    = stopping wake=5 (leave)    the state after it: phase, wake time and the name of the wait

Events: see EVENTS below; a worker is w<number> on node n0, w<number>@<node> elsewhere; the
generation is the current plan's unless gen= says otherwise. Whoever leaves a generation holds the
state of step=; or instead nothing ("dirty"), or what live= and copy= say, as STEP or
STEP@GENERATION; of shard=1/3, where that is given. Two short
forms, of members of the plan: `enter`, joined and restored of each; `out n1 step=40`, interrupted
of each that is inside on these nodes (on all, if none is named).

    node n3 2                    a node comes with 2 slots. inc=: its incarnation; without it the
                                 next one, or 0 where only one node is allowed and none has any
    node n1 2 w4@n1/0:ready:g0:s41:live41:copy40@0 w7@n1:starting persisted=40 decorated
                                 it brings workers along: w4 in slot 0, w7 in none. g: the
                                 generation that it is or was in, s: its step, and what it holds
    node n1 2 on=m1 listed needs-repair faults=2 usual=0.5 serves
                                 its machine, with its record; it serves the rendezvous
    cluster 3 2 machines         the nodes run on the machines m0, m1, m2
    command n1                   `resilient drain n1` on node n0. id=: a repeat has the same one
    update new                   `resilient update` with this code; "later": --at-next-fault
    obtained n0                  the node has the code of the update; "not": it cannot get it
    drain 15 node=n1 unfit       the node leaves because of a health check
    held n1                      the node keeps a signal from its script
    kept w0                      this receiver has answered; copy=: with a further copy
    node-left n1                 its agent is gone; "uncertain": only its lease has ended. inc=: of
                                 that incarnation, without it the one that is there
    exited w1 -11 at=train.py:7  it has crashed at this place; "raised": an exception has ended it
    exited w1 -11 abort          it has crashed while it aborted its collectives
    exited w1 -9 ticks=700       an unmodified script has made this many optimizer steps
    asked w0 training=2          its script has come to this training
    config training=2:0:n1:n0    the number of this training, its returns, and its former nodes
    stepped w0 step=1 gb=60      its first step has left a state of this size
    hung w0 w1 stopped=w1        they stand still; w1 since the kernel has stopped it
    waiting w0 w1                each has been in one wait for the learned time; it takes stopped=
    debugged w0                  it is in a debugger
    stopped w0                   a signal has stopped it in its preamble for the learned time
    ready w0 timeout=7200        the script has this timeout; "restored" takes it, too
    stacks 0:load 1:waits:all_reduce 2:stopped
                                 where these ranks are, according to their stacks
    tested n0 n1 !n2             n0 has passed the node test with n1, and has failed it with n2;
                                 device=: the problem of a device; ~n2: it has passed, but has
                                 taken twice as long
    links                        a test of the links pays off; "stayed": the last one has not helped
    slow w1 remedy=new_process   this rank is slow, and the leader has chosen this remedy
    slow w1 followed             this rank was slow on its former node, too
    in-memory n0 36 32@0         steps of which the node has a checkpoint in memory, generations;
                                 it takes shard=, too
    persisted w3 step=40         the answer to persist, and to look; without step=: nothing there,
                                 or not the first shard. "refused": the storage has failed
    failed w0 none damaged=40    the checkpoint of this step is damaged; unreadable=: the storage
                                 has failed
    failed w0 outage step=40     a storage has failed; "exited w0 1 raised outage": in the preamble
    failed w0 poison step=40     its state is not finite; "persisted w0 poison=40": that of a write
    failed w0 wrong=1 step=36    this step has given a NaN, which began on rank 1
    failed w0 outvoted=1 step=36 other devices have got other gradients than rank 1
    failed w0 first step=36      the ranks want to compute this step again; then=, partners= and
                                 "disputed": see `FirstResult`
    failed w0 mismatch step=36   the states of the replicas differ
    failed w0 way=1 step=36      a kept loader needs this way
    failed w0 lost=2 step=36     no node has the record of rank 2 at this step
    exited w0 -11 section        it has crashed in a section
    failed w0 empty step=36      a NameError has followed an empty pass; oldest=: the step on disk
    failed w0 runs=1 step=36     the first step has differed from its original so often
    fixed w0                     its loader allows no other size
    room n0                      the node has memory for spares; "none": it has none

A file is complete: an effect that is not listed fails it. `python -m tests.scenarios.scenario
FILE...` prints files with what happens now; look at every line before you keep it.
"""

import re
import sys
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any

from msgspec.structs import fields, replace

from resilient.core.protocol import events as ev
from resilient.core.protocol.messages import extras
from resilient.core.protocol.model import (
    Config,
    ErrorInfo,
    Fault,
    Harm,
    LostRecords,
    Outcome,
    Phase,
    Precautions,
    RankStack,
    Rereading,
    ResumePoint,
    Slot,
    StateCopy,
    Status,
    Worker,
    WorkerReport,
)
from resilient.core.protocol.ranks import from_ranks, from_spans, iterate, spans
from resilient.core.protocol.steps import describe_steps
from resilient.core.protocol.storage import (
    BadCheckpoint,
    BadCopy,
    Persist,
    Persisted,
    ScanCheckpoints,
    StorageInfo,
    StoragePoint,
)
from resilient.ext.machines.messages import (
    ClearMachine,
    CountFault,
    DrainEvidence,
    HealthCheckFailed,
    HealthRestored,
    JoinedMachine,
    JudgeNode,
    LinkResult,
    LinksDoubted,
    ListMachine,
    Machine,
    MoveRanks,
    NameLinks,
    NodeResult,
    NodeTested,
    Remedy,
    RunNodeTest,
    WorkerSlow,
)
from resilient.ext.nan.messages import (
    EmptyPass,
    NanInfo,
    NanPrecautions,
    Poison,
    SkipSteps,
    WrongStep,
)
from resilient.ext.outages.messages import OutageInfo
from resilient.ext.rehearsal.messages import RehearsalExit
from resilient.ext.script_checks.messages import (
    StepRepetition,
    StepRepetitionInfo,
    StepRepetitionPrecautions,
)
from resilient.ext.services.messages import ExcuseRanks
from resilient.ext.trainings.messages import NextJob, Training, TrainingAsked
from resilient.ext.updates.messages import (
    AnnounceUpdate,
    CodeObtained,
    RunsCode,
    Update,
    UpdatePoint,
    UpdateRequested,
)
from resilient.ext.verify.messages import (
    FirstResult,
    Mismatch,
    NextRun,
    Partners,
    VerifyInfo,
    VerifyPrecautions,
)
from resilient_run.core.decisions.job import coordinator
from resilient_run.core.decisions.state import JobState
from resilient_run.ext.machines.inquiry import TestedNodes
from resilient_run.ext.storage.last_write import LastWrite
from resilient_run.ext.updates.messages import CodeHistory
from tests.support.configs import CONFIG_EXTRAS, with_options

NODE = "n0"


# ---------------------------------------------------------------- texts


def show_worker(worker: Worker) -> str:
    return f"w{worker.number}" + ("" if worker.node == NODE else f"@{worker.node}")


def show_workers(workers: tuple[Worker, ...]) -> str:
    return " ".join(show_worker(worker) for worker in workers) or "nobody"


def show_slot(slot: Slot) -> str:
    return f"{slot.node}/{slot.local_rank}"


def show_resume_point(resume_point: ResumePoint) -> str:
    source_ranks = (
        f" from {','.join(map(str, resume_point.source_ranks))}"
        if resume_point.source_ranks
        else ""
    )
    shards = ",".join(map(str, iterate(from_spans(resume_point.lost))))
    lost = f" lost {shards}/{resume_point.num_shards}" if shards else ""
    damaged = show_damaged(StoragePoint.of(resume_point).damaged_steps)
    return f"{resume_point.kind.value} {resume_point.step}{source_ranks}{lost}{damaged}"


def show_precautions(precautions: Precautions) -> str:
    text = f"; watches until {NanPrecautions.of(precautions).watch_until}" * bool(
        NanPrecautions.of(precautions).watch_until
    )
    text += f"; copies {NanPrecautions.of(precautions).wrong_step}" * (
        NanPrecautions.of(precautions).wrong_step >= 0
    )
    text += f"; skips {describe_steps(NanPrecautions.of(precautions).skipped)}" * bool(
        NanPrecautions.of(precautions).skipped
    )
    text += f"; way {precautions.way}" * bool(precautions.way)
    text += "; verifies at once" * VerifyPrecautions.of(precautions).verifies_at_once
    text += "; without partners" * (
        VerifyPrecautions.of(precautions).partners is Partners.RANK_BOUND
    )
    if (its := StepRepetitionPrecautions.of(precautions).step_repetition) is not None:
        text += f"; run {its.num_runs + 1} of {its.step}"
    first = VerifyPrecautions.of(precautions).first_result
    text += f"; verifies {first.step}" if first else ""
    text += f" on the {first.then.value}" if first and first.then is not NextRun.LAST else ""
    return text + (", disputed" if first and first.is_disputed else "")


def show_damaged(steps: tuple[int, ...]) -> str:
    return f" damaged {','.join(map(str, steps))}" if steps else ""


def show_fault(fault: Fault | None) -> str:
    if fault is None:
        return "none"
    status = "" if fault.status is None else f" status {fault.status}"
    return f"{fault.kind.value} rank {fault.rank} at {fault.step}{status}"


def show_effect(effect: ev.Effect) -> str:
    """One line; reasons are left out (they are for people, and never parsed)."""
    match effect:
        case ev.OpenStore(generation):
            return f"open-store {generation}"
        case ev.StartWorker(worker, slot, restarts):
            where = "spare" if slot is None else show_slot(slot)
            return f"start {show_worker(worker)} {where}" + (
                f" restart {restarts}" * bool(restarts)
            )
        case ev.PublishPlan(plan):
            ranks = " ".join(f"{m.rank}={show_worker(m.worker)}" for m in plan.members)
            where = show_resume_point(plan.resume_point) + "; new processes" * plan.in_new_processes
            where += f"; renews {show_workers(plan.renewed)}" * bool(plan.renewed)
            where += f"; donors {show_workers(tuple(dict(plan.donors)))}" * bool(plan.donors)
            where += show_precautions(plan.resume_point.precautions)
            where += "; only keeps" * UpdatePoint.of(plan.resume_point).only_keeps
            where += f"; tries {RunsCode.of(plan).code}" * bool(
                UpdatePoint.of(plan.resume_point).probation
            )
            return f"publish {plan.generation}: {ranks}; {where}"
        case ev.AbortGeneration(generation, workers, _):
            return f"abort {generation}: {show_workers(workers)}"
        case ExcuseRanks(generation):
            return f"excuse {generation}"
        case ev.PauseGeneration(generation, workers):
            return f"pause {generation}: {show_workers(workers)}"
        case ev.DumpStacks(workers):
            return f"dump {show_workers(workers)}"
        case ev.TerminateWorker(worker, signum):
            return f"terminate {show_worker(worker)} {signum}"
        case ev.KillWorker(worker, _, after_s):
            return f"kill {show_worker(worker)}" + f" after {after_s:g}" * bool(after_s)
        case ev.ExcludeSlot(slot, _):
            return f"exclude {show_slot(slot)}"
        case ScanCheckpoints(worker, damaged_steps):
            return f"scan-checkpoints {show_worker(worker)}{show_damaged(damaged_steps)}"
        case Persist(worker, step, copies):
            from_memory = any(its.source == "memory" for its in copies)
            how = " from memory" * from_memory + " small state only" * (not copies)
            return f"persist {show_worker(worker)} {step}{how}"
        case ev.Close(workers, outcome):
            how = f" ({outcome.value})" * (outcome is not Outcome.DONE)
            return f"close {show_workers(workers)}{how}"
        case ev.Stop(workers, outcome, _):
            return f"stop {show_workers(workers)} ({outcome.value})"
        case RunNodeTest(busy=busy):
            return f"test {' '.join(sorted(effect.nodes))}" + f" busy={','.join(busy)}" * bool(busy)
        case MoveRanks():
            return "move"
        case NameLinks(text):
            return f"links: {text.partition(',')[0].partition('.')[0]}"
        case SkipSteps(steps):
            return f"skip {describe_steps(steps)}"
        case JudgeNode(node, standing):
            return f"{standing.value} {node}"
        case ListMachine(name):
            return f"list {name}" + " until its repair" * effect.needs_repair
        case ClearMachine(name, with_faults):
            return f"clear {name}" + " and its faults" * with_faults
        case CountFault(name, others, number):
            return f"{'count' if number > 0 else 'take back'} {name}, not {' '.join(others)}"
        case ev.AnswerRelease(name, _, _, refusal):
            return f"answer {name}: {refusal or 'it leaves'}"
        case AnnounceUpdate(update):
            return f"update {update.code}: {update.stage.value}" + ", held up" * bool(
                update.obstacle
            )
        case ev.GiveState(worker, hand_over):
            what = "step" if hand_over.has_shards else "small state of step"
            return f"give {show_worker(worker)}: {what} {hand_over.resume_point.step}"
        case ev.KeepState(worker, _, donors):
            return f"keep {show_worker(worker)}: from {' '.join(f'w{number}' for number in donors)}"
        case ev.NotifyScripts(nodes):
            return f"notify {' '.join(nodes)}"
        case ev.Release(node):
            return f"release {node}"
        case ev.Finish(outcome, cause):
            following = NextJob.of(effect).next_training
            then = f"; next: {following}" if following else ""
            return f"finish {outcome.value}; cause: {show_fault(cause)}{then}"
    raise AssertionError(effect)


def show_effects(effects: tuple[ev.Effect, ...]) -> list[str]:
    """The lines that start the workers of an announced plan show this plan, too."""
    return [show_effect(effect) for effect in effects if not isinstance(effect, ev.AnnouncePlan)]


def describe(state: JobState, wake_s: float | None) -> str:
    wake = "never" if wake_s is None else f"{wake_s:g}"
    wait = "" if state.wait is None else f" ({state.wait.kind})"
    return f"{state.phase.value} wake={wake}{wait}"


# ---------------------------------------------------------------- events


@dataclass
class Line:
    """One event as it was written: positional words and key=value words."""

    name: str
    words: list[str]
    options: dict[str, str] = field(default_factory=dict)

    def worker(self) -> Worker:
        return parse_worker(self.words[0])

    def number(self, name: str, default: int | None = None) -> Any:
        value = self.options.get(name)
        return default if value is None else int(value)


def parse_worker(word: str) -> Worker:
    number, _, node = word.removeprefix("w").partition("@")
    return Worker(node or NODE, int(number))


def parse_slot(word: str) -> Slot:
    node, _, local_rank = word.partition("/")
    return Slot(node, int(local_rank))


def _generation(line: Line, state: JobState) -> int:
    current = state.plan.generation if state.plan else -1
    return line.number("gen", current)


def parse_state_copy(source: str, word: str) -> StateCopy:
    """STEP or STEP@GENERATION."""
    step, _, generation = word.partition("@")
    return StateCopy(int(step), source, int(generation or -1))


def parse_report(word: str) -> WorkerReport:
    """w4@n1/0:ready:g0:s41:live41:copy40@0, and parts of it."""
    name, status, *parts = word.split(":")
    name, _, local_rank = name.partition("/")
    worker = parse_worker(name)
    slot = Slot(worker.node, int(local_rank)) if local_rank else None
    numbers = {"g": -1, "s": 0}
    state_copies = []
    for part in parts:
        match = re.fullmatch(r"(g|s|live|copy)(\d+(?:@\d+)?)", part)
        assert match, part
        if match[1] in numbers:
            numbers[match[1]] = int(match[2])
        else:
            state_copies.append(parse_state_copy(match[1], match[2]))
    held = tuple(state_copy.of(numbers["g"]) for state_copy in state_copies)
    return WorkerReport(worker, Status(status), slot, numbers["g"], numbers["s"], held)


def _state_copies(line: Line, step: int) -> tuple[StateCopy, ...]:
    """The state of that step, unless the line says otherwise."""
    return _of_shard(line, _copies(line, step))


def _of_shard(line: Line, state_copies: Iterable[StateCopy]) -> tuple[StateCopy, ...]:
    shard, _, num_shards = line.options.get("shard", "0/1").partition("/")
    part = {"shard": int(shard), "num_shards": int(num_shards)}
    part["sharding_id"] = int("shard" in line.options)
    return tuple(replace(state_copy, **part) for state_copy in state_copies)


def _copies(line: Line, step: int) -> tuple[StateCopy, ...]:
    said = [source for source in ("live", "copy") if source in line.options]
    if said:
        return tuple(parse_state_copy(source, line.options[source]) for source in said)
    if "none" in line.words or "dirty" in line.words:
        return ()
    return (StateCopy(step, "live"),)


def _kept(line: Line, state: JobState) -> ev.StateKept:
    assert state.plan is not None
    worker = parse_worker(line.words[0])
    known = state.worker(worker)
    assert known is not None
    copies = (
        *known.state_copies,
        *(_of_shard(line, _copies(line, 0)) if "copy" in line.options else ()),
    )
    return ev.StateKept(worker, state.plan.generation, copies)


def _error(line: Line) -> ErrorInfo:
    if "poison" in line.words:
        return ErrorInfo(
            "", "", extras=extras(NanInfo(anomaly=Poison(line.number("step"), "weight")))
        )
    if (rank := line.number("wrong")) is not None:
        return ErrorInfo(
            "",
            "",
            extras=extras(
                NanInfo(anomaly=WrongStep(line.number("step"), ((rank, rank),), "weight"))
            ),
        )
    if "outvoted" in line.options:
        ranks = spans(from_ranks(map(int, line.options["outvoted"].split(","))))
        wrong = WrongStep(line.number("step"), ranks, "weight", True, is_outvoted=True)
        return ErrorInfo("", "", extras=extras(NanInfo(anomaly=wrong)))
    if "first" in line.words:
        first = FirstResult(
            line.number("step"),
            (1, 1, 1),
            0,
            NextRun[line.options.get("then", "last").upper()],
            partners=Partners(line.options["partners"]) if "partners" in line.options else None,
            is_disputed="disputed" in line.words,
        )
        return ErrorInfo("", "", extras=extras(VerifyInfo(first_result=first)))
    if "mismatch" in line.words:
        return ErrorInfo(
            "", "", extras=extras(VerifyInfo(mismatch=Mismatch(line.number("step"), "weight")))
        )
    if way := line.number("way"):
        return ErrorInfo("", "", rereading=Rereading(line.number("step"), way, "other batches"))
    if (lost := line.number("lost")) is not None:
        return ErrorInfo("", "", lost_records=LostRecords(line.number("step", 0), ((lost, lost),)))
    if "empty" in line.words:
        empty = EmptyPass(line.number("oldest"))
        return ErrorInfo(
            "builtins.NameError", "train.py:7", extras=extras(NanInfo(empty_pass=empty))
        )
    name = line.options.get("error", "builtins.ValueError")
    harm = Harm[line.options.get("harm", "none").upper()]
    where = line.options.get("at", "train.py:7")
    step = line.number("damaged") or line.number("unreadable")
    bad = BadCheckpoint(step, "bad", "damaged" in line.options) if step else None
    reentered = "reentered" in line.words
    return ErrorInfo(
        name,
        where,
        "",
        harm,
        reentered,
        extras=extras(StorageInfo(checkpoint=bad), OutageInfo(outage=_outage(line))),
    )


def _repetition(line: Line) -> ErrorInfo:
    found = StepRepetition(line.number("step"), line.number("runs"))
    return ErrorInfo("", "", extras=extras(StepRepetitionInfo(found)))


def _outage(line: Line) -> str:
    return "OSError: stale" * ("outage" in line.words)


def _leaving(cls: type[Any]) -> Callable[[Line, JobState], ev.Event]:
    def make(line: Line, state: JobState) -> ev.Event:
        step = line.number("step", 0)
        more: dict[str, Any] = {}
        if cls is ev.WorkerFailed:
            error = _repetition(line) if "runs" in line.options else _error(line)
            more |= {"error": error, "in_collective": "collective" in line.words}
        event: ev.Event = cls(
            worker=line.worker(),
            generation=_generation(line, state),
            step=step,
            state_copies=_state_copies(line, step),
            durable_step=line.number("persisted"),
            **more,
        )
        return event

    return make


def _exited(line: Line, state: JobState) -> ev.Event:
    steps = line.number("step", 0), line.number("persisted")
    place = line.options.get("at", "")
    error = ErrorInfo("builtins.OSError", place, extras=extras(OutageInfo(outage=_outage(line))))
    error = error if "raised" in line.words else None
    return ev.WorkerExited(
        line.worker(),
        int(line.words[1]),
        *steps,
        place=place,
        error=error,
        in_section="section" in line.words,
        in_abort="abort" in line.words,
        with_zygote="zygote" in line.words,
        optimizer_steps=line.number("ticks"),
        extras=extras(RehearsalExit(in_rehearsal="rehearsal" in line.words)),
    )


def _persisted(line: Line, state: JobState) -> ev.Event:
    """Return the answer to the newest attempt to write, or else to a look at the disk."""
    attempt = state[LastWrite].attempt
    if step := line.number("poison"):
        return Persisted(line.worker(), None, "bad", attempt, BadCopy(step, "weight"))
    note = "disk full" if "refused" in line.words else ""
    return Persisted(line.worker(), line.number("step"), note, attempt)


def _hung(line: Line, state: JobState) -> ev.Event:
    workers = tuple(parse_worker(word) for word in line.words)
    stopped = tuple(
        parse_worker(word) for word in line.options.get("stopped", "").split(",") if word
    )
    step = line.number("step", 0)
    return ev.WorkersHung(_generation(line, state), workers, step, age_s=0.0, stopped=stopped)


def _waiting(line: Line, state: JobState) -> ev.Event:
    hung = _hung(line, state)
    return ev.WorkersStill(hung.generation, hung.workers, hung.step, stopped=hung.stopped)


def _update(line: Line, state: JobState) -> ev.Event:
    revision = line.number(
        "revision", update.revision if (update := state[CodeHistory].newest) else 0
    )
    options = "later" in line.words, 20, 100.0
    return UpdateRequested(Update(revision, line.words[0], NODE, *options, revision))


def _stacks(line: Line, state: JobState) -> ev.Event:
    stacks = []
    for word in line.words:
        rank, *how, function = word.split(":")
        if function == "stopped":
            stacks.append(RankStack(int(rank), state="stopped (SIGSTOP)"))
        else:
            stacks.append(RankStack(int(rank), function, "train.py:7", waits=how == ["waits"]))
    return ev.StacksRead(_generation(line, state), tuple(stacks))


def _node(line: Line, state: JobState) -> ev.Event:
    node, num_slots, *words = line.words
    has_rendezvous = state.config.max_nodes > 1 or any(state.incarnations.values())
    next_one = max(state.incarnations.values(), default=0) + 1 if has_rendezvous else 0
    return ev.NodeJoined(
        node,
        int(num_slots),
        line.number("inc", next_one),
        tuple(parse_report(word) for word in words if ":" in word),
        durable_step=line.number("persisted"),
        managed="managed" in words,
        serves="serves" in words,
        extras=extras(
            JoinedMachine(
                machine=(
                    Machine(
                        line.options.get("on", ""),
                        "it was broken" * ("listed" in words),
                        line.number("faults", 0),
                        float(line.options.get("usual", 0)),
                        "needs-repair" in words,
                    )
                )
            )
        ),
    )


def _in_memory(line: Line, state: JobState) -> ev.Event:
    found = (word.partition("@") for word in line.words[1:])
    held = (StateCopy(int(step), "memory", int(generation or 0)) for step, _, generation in found)
    return ev.CheckpointsInMemory(line.words[0], _of_shard(line, held))


def _tested(line: Line, state: JobState) -> ev.Event:
    assert state[TestedNodes].test is not None
    node, *partners = line.words
    links = (
        LinkResult(word.lstrip("!~"), "no route" * (word[0] == "!"), 1.0 + (word[0] == "~"))
        for word in partners
    )
    result = NodeResult(tuple(links), line.options.get("device", ""))
    return NodeTested(node, state[TestedNodes].test.number, result)


def _node_left(line: Line, state: JobState) -> ev.Event:
    node = line.words[0]
    incarnation = line.number("inc", state.incarnations.get(node, 0))
    return ev.NodeLeft(node, "", incarnation, "uncertain" not in line.words)


EVENTS: dict[str, Callable[[Line, JobState], ev.Event]] = {
    "node": _node,
    "node-left": _node_left,
    "in-memory": _in_memory,
    "store": lambda line, _: ev.StoreOpened(int(line.words[0]), "127.0.0.1", 1),
    "ready": lambda line, _: ev.WorkerReady(
        line.worker(), line.number("persisted"), timeout_s=line.number("timeout", 0)
    ),
    "joined": lambda line, state: ev.WorkerJoined(line.worker(), _generation(line, state)),
    "restored": lambda line, state: ev.WorkerRestored(
        line.worker(), _generation(line, state), timeout_s=line.number("timeout", 0)
    ),
    "stepped": lambda line, state: ev.WorkerStepped(
        line.worker(), _generation(line, state), line.number("step"), line.number("gb", 0) * 10**9
    ),
    "fixed": lambda line, state: ev.SizeFixed(line.worker(), _generation(line, state)),
    "interrupted": _leaving(ev.WorkerInterrupted),
    "failed": _leaving(ev.WorkerFailed),
    "finished": _leaving(ev.WorkerFinished),
    "exited": _exited,
    "hung": _hung,
    "waiting": _waiting,
    "debugged": lambda line, state: ev.WorkersStill(
        _generation(line, state), (), debugged=(line.worker(),)
    ),
    "stopped": lambda line, state: ev.WorkersStill(
        _generation(line, state), (), stopped=(line.worker(),)
    ),
    "stacks": _stacks,
    "slow": lambda line, state: WorkerSlow(
        line.worker(),
        _generation(line, state),
        remedy=Remedy[line.options["remedy"].upper()] if "remedy" in line.options else None,
        has_followed="followed" in line.words,
    ),
    "links": lambda line, state: LinksDoubted(
        _generation(line, state), "slow", has_stayed="stayed" in line.words
    ),
    "asked": lambda line, _: TrainingAsked(line.worker(), line.number("training", 2), "why"),
    "pace": lambda line, _: ev.PaceMeasured(float(line.words[0])),
    "room": lambda line, _: ev.RoomForSpares(line.words[0], "none" not in line.words),
    "health": lambda line, _: HealthCheckFailed(parse_slot(line.words[0]), "bad"),
    "clean": lambda line, _: HealthRestored(parse_slot(line.words[0])),
    "tested": _tested,
    "persisted": _persisted,
    "drain": lambda line, _: ev.DrainRequested(
        int(line.words[0]) if line.words else 15,
        "force" in line.words,
        line.options.get("node", ""),
        float(line.options.get("spent", 0)),
        extras(DrainEvidence("bad" * ("unfit" in line.words))),
    ),
    "held": lambda line, _: ev.SignalHeld(line.words[0]),
    "kept": _kept,
    "command": lambda line, _: ev.ReleaseRequested(line.words[0], NODE, line.number("id", 0)),
    "update": _update,
    "obtained": lambda line, state: CodeObtained(
        line.words[0],
        update.token if (update := state[CodeHistory].newest) else 0,
        "no file" * ("not" in line.words),
    ),
    "time": lambda line, _: ev.TimePassed(),
}


def parse_config(words: list[str]) -> Config:
    values: dict[str, Any] = {}
    types = {f.name: f.type for holder in (Config, *CONFIG_EXTRAS) for f in fields(holder)}
    for word in words:
        name, _, value = word.partition("=")
        kind = types[name]
        if kind is bool:
            values[name] = value == "yes"
        elif kind is Training:  # NUMBER:RETURNS:NODE:NODE...
            number, num_returns, *nodes = value.split(":")
            values[name] = Training(int(number), tuple(nodes), int(num_returns))
        else:
            values[name] = (
                None if value == "none" else (float if name.endswith("_s") else int)(value)
            )
    return with_options(Config(), **values)


# ---------------------------------------------------------------- running


class Scenario:
    """One run. Feed it lines; it gives back what happened, as lines."""

    def __init__(self) -> None:
        self.state = coordinator.initial(Config())
        self.now_s = 0.0
        self.wake_s: float | None = None
        self.has_devices = False

    def feed(self, event: ev.Event) -> list[str]:
        decision = coordinator.step(self.state, event, self.now_s)
        assert decision.reason
        self.state, self.wake_s = decision.state, decision.wake_s
        return show_effects(decision.effects)

    def line(self, text: str) -> list[str]:
        """Carries out one line that is neither comment nor expectation."""
        words = text.split()
        if words[0].startswith("@"):
            self.now_s = float(words.pop(0)[1:])
        name, rest = words[0], words[1:]
        options = dict(word.split("=", 1) for word in rest if "=" in word)
        line = Line(name, [word for word in rest if "=" not in word], options)
        if name == "config":
            self.state = coordinator.initial(parse_config(rest))
            return []
        if name == "devices":
            self.has_devices = True
            return []
        if name == "fresh":
            return self._fresh(int(rest[0]))
        if name == "world":
            return self._world(int(rest[0]))
        if name == "cluster":
            return self._cluster(int(rest[0]), int(rest[1]), "machines" in rest)
        if name == "enter":
            return self._enter()
        if name == "out":
            return self._out(line)
        return self.feed(EVENTS[name](line, self.state))

    def _fresh(self, num_slots: int) -> list[str]:
        effects = self.feed(ev.NodeJoined(NODE, num_slots))
        return effects + self.feed(ev.StoreOpened(0, "127.0.0.1", 1))

    def _world(self, num_slots: int) -> list[str]:
        """Brings it up; its effects are those of forming.txt and are not repeated."""
        self._fresh(num_slots)
        for number in range(num_slots):
            self.feed(ev.WorkerReady(Worker(NODE, number)))
        self._enter()
        self.feed(ev.StoreOpened(1, "127.0.0.1", 1))
        assert self.state.phase is Phase.RUNNING
        return []

    def _cluster(self, num_nodes: int, num_slots: int, has_machines: bool) -> list[str]:
        """As _world; the effects are those of nodes_last_call.txt."""
        config = self.state.config
        self.state = coordinator.initial(
            replace(config, max_nodes=max(num_nodes, config.max_nodes))
        )
        self.now_s = -config.last_call_s
        for index in range(num_nodes):
            machine = Machine(f"m{index}" * has_machines)
            self.feed(
                ev.NodeJoined(
                    f"n{index}", num_slots, index + 1, extras=extras(JoinedMachine(machine=machine))
                )
            )
        self.feed(ev.StoreOpened(0, "127.0.0.1", 1))
        self.now_s = 0.0
        self.feed(ev.TimePassed())
        assert self.state.plan is not None
        for member in self.state.plan.members:
            self.feed(ev.WorkerReady(member.worker))
        self._enter()
        self.feed(ev.StoreOpened(1, "127.0.0.1", 1))
        assert self.state.phase is Phase.RUNNING
        return []

    def _out(self, line: Line) -> list[str]:
        plan, step = self.state.plan, line.number("step", 0)
        assert plan is not None
        inside = self.state.roster.inside
        nodes = line.words or [member.slot.node for member in plan.members]
        effects = []
        for rank in iterate(inside):
            worker = plan.members[rank].worker
            if worker.node in nodes:
                told = ev.WorkerInterrupted(
                    worker,
                    plan.generation,
                    step,
                    _state_copies(line, step),
                    line.number("persisted"),
                )
                effects += self.feed(told)
        return effects

    def _enter(self) -> list[str]:
        assert self.state.plan is not None
        effects = []
        for member in self.state.plan.members:
            generation = self.state.plan.generation
            effects += self.feed(ev.WorkerJoined(member.worker, generation, self.has_devices))
            effects += self.feed(ev.WorkerRestored(member.worker, generation))
        return effects


def run(text: str) -> str:
    """The file with what happens now in place of what was expected."""
    return "\n".join(_run(text.splitlines())) + "\n"


def _run(lines: list[str]) -> Iterator[str]:
    scenario = Scenario()
    for line in lines:
        stripped = line.split("#")[0].strip()
        if stripped.startswith((">", "=")):
            continue
        yield line.rstrip()
        if not stripped:
            continue
        for effect in scenario.line(stripped):
            yield f"  > {effect}"
        if stripped.split()[0] not in ("config", "devices"):
            yield f"  = {describe(scenario.state, scenario.wake_s)}"


if __name__ == "__main__":
    for path in sys.argv[1:]:
        with open(path) as file:
            print(run(file.read()), end="")
