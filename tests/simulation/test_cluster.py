"""A simulated cluster keeps its promises, tells the same story twice, and notices broken ones."""

import dataclasses
import os
import sys
from collections import Counter
from collections.abc import Iterator
from itertools import pairwise
from typing import Any

import pytest
from msgspec import structs

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Outcome, Plan, ResumeKind, ResumePoint
from resilient_run.core.decisions.cluster import leader
from resilient_run.core.decisions.cluster.rules import node_rules
from resilient_run.core.decisions.job import ending, transitions
from resilient_run.core.decisions.members import next_members, waits
from tests.simulation.faults import kinds as fl
from tests.simulation.run import Result, run
from tests.simulation.world.cluster import Cluster
from tests.simulation.world.processes import Process, SimulatedCopy
from tests.simulation.world.state_lineage import ROOT, StateLineage
from tests.support import commands
from tests.support.forms import nightly, slow
from tests.support.seeds import SEED

SEEDS_A_TEST = {1: 250, 2: 200, 3: 150, 4: 80, 5: 60, 8: 30, 12: 20}
"""The number of seeds in a long case, by the number of nodes. A seed of 12 nodes takes as long as
ten of one node, so each case takes about as long as any other."""

NUM_NIGHTLY_CASES = dict.fromkeys(SEEDS_A_TEST, 4) | {8: 12}
FIRST_NEW_SEED = SEED * 100_000 + 50_000
"""The other nightly job of the workflow begins at SEED * 100,000."""


def describe(result: Result, num_nodes: int) -> str:
    assert result.violation is not None
    repeat = f"python -m tests.simulation --seed {result.seed} --nodes {num_nodes} --trace"
    tail = "\n".join(result.trace[-12:])
    return f"{result.violation.checker}: {result.violation.text}\nrepeat: {repeat}\n{tail}"


def calm(seed: int, num_nodes: int, **changes: Any) -> fl.Settings:
    """The seed's cluster, in which all nodes take part and nobody answers late."""
    chosen = fl.plain_settings(seed, num_nodes)
    config = structs.replace(chosen.config, min_nodes=num_nodes, max_nodes=num_nodes)
    chosen = dataclasses.replace(chosen, memory_steps=0, parallel=None)
    return dataclasses.replace(chosen, config=config, sloppy=False, length=30, **changes)


# ---------------------------------------------------------------- runs


@pytest.mark.parametrize("num_nodes", [1, 3])
def test_without_faults_it_trains_to_the_end_in_one_generation(num_nodes: int) -> None:
    result = run(1, num_nodes=num_nodes, faults=[], chosen=calm(1, num_nodes))
    assert result.violation is None, describe(result, num_nodes)
    assert result.outcome is Outcome.DONE
    assert result.num_generations == 1


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(8), slow(range(8, 40)), nightly(range(40, 150))], ids=str)
@pytest.mark.parametrize("parallel", [None, *fl.MESHES[:2]], ids=["whole", "shards", "replicas"])
def test_faults_between_sections_break_no_promise(parallel: Any, seeds: range) -> None:
    for seed in seeds:
        job = {"parallel": parallel, "num_sections": 1 + seed % 2, "memory_steps": seed % 3}
        result = run(seed, chosen=dataclasses.replace(fl.settings(seed, 2), **job))
        assert result.violation is None, (seed, result.violation)


def new_seeds() -> Iterator[Any]:
    """Yield the cases of the night. No two nights share a seed, and none has a fixed seed."""
    first = FIRST_NEW_SEED
    for num_nodes, num_seeds in SEEDS_A_TEST.items():
        for _ in range(NUM_NIGHTLY_CASES[num_nodes]):
            yield nightly(num_nodes, range(first, first + num_seeds), timeout_s=600)
            first += num_seeds


@pytest.mark.slow
@pytest.mark.parametrize(
    ("num_nodes", "seeds"),
    [
        (8, range(25)),
        *((num_nodes, range(12)) for num_nodes in (1, 2, 3)),
        *(slow(num_nodes, range(12, 40)) for num_nodes in (1, 2, 3)),
        *(slow(8, range(first, first + 25)) for first in (25, 50)),
        *(nightly(8, range(first, first + 25)) for first in range(75, 300, 25)),
        *(
            slow(num_nodes, range(10_000, 10_000 + num), timeout_s=600)
            for num_nodes, num in SEEDS_A_TEST.items()
        ),
        *new_seeds(),
    ],
    ids=str,
)
def test_no_promise_breaks(num_nodes: int, seeds: range) -> None:
    failed = []
    outcomes: Counter[Outcome | None] = Counter()
    for seed in seeds:
        result = run(seed, num_nodes=num_nodes)
        outcomes[result.outcome] += 1
        if result.violation is not None:
            failed.append(describe(result, num_nodes))
    assert not failed, f"{len(failed)} of {len(seeds)} seeds failed:\n" + "\n\n".join(failed[:3])
    # A job that ends early meets few faults. Small clusters often do, and new seeds may by chance.
    is_typical = num_nodes == 8 and seeds.start < FIRST_NEW_SEED
    least = len(seeds) // 3 if is_typical else 0
    assert outcomes[Outcome.DONE] > least, f"hardly any run reaches the end: {outcomes}"


def test_a_node_that_is_lost_is_survived() -> None:
    fault = fl.InjectedFault("power", 12.0, node=2, duration_s=400.0)
    chosen = calm(3, 3)
    config = structs.replace(chosen.config, min_nodes=2, min_world_size=1)
    chosen = dataclasses.replace(chosen, config=config, length=None)
    result = run(3, num_nodes=3, faults=[fault], chosen=chosen)
    assert result.violation is None, describe(result, 3)
    assert result.outcome is Outcome.DONE
    assert result.num_generations >= 2


# ---------------------------------------------------------------- the same story twice


@pytest.mark.slow
def test_a_seed_tells_the_same_story_whatever_the_hash_seed() -> None:
    code = (
        "from tests.simulation.run import run\n"
        "for seed in range(6): print(run(seed, num_nodes=4).trace_hash)\n"
    )
    told = [
        commands.run(
            [sys.executable, "-c", code],
            env={
                **os.environ,
                "PYTHONHASHSEED": hash_seed,
                "PYTHONPATH": os.pathsep.join(sys.path),
            },
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for hash_seed in ("1", "2")
    ]
    assert len(set(told[0].split())) == 6 and told[0] == told[1]


def test_faults_are_plain_data_and_may_be_left_out() -> None:
    jobs = ((seed, fl.settings(seed, 8)) for seed in range(50))
    plain = (seed for seed, job in jobs if not (job.memory_steps or job.config.is_durable))
    seed = next(seed for seed in plain if len(fl.draw(seed, 8)) > 6)
    whole = run(seed)
    assert whole.faults == fl.draw(seed, 8)
    assert run(seed, faults=whole.faults).trace_hash == whole.trace_hash
    fewer = run(seed, faults=whole.faults[::2])
    assert fewer.faults == whole.faults[::2]


def test_the_swarm_has_every_kind_of_fault_and_every_trigger() -> None:
    faults = [fault for seed in range(200) for fault in fl.draw_all(seed, fl.settings(seed, 8))]
    kinds = {*fl.KINDS, *fl.RARE_KINDS, *fl.ENDING_KINDS, *fl.DISK_KINDS, "wipe"}
    assert {fault.kind for fault in faults} == kinds
    assert {fault.when for fault in faults} == {"", *fl.PHASES}
    assert all(0 < fault.at_s < fl.HURT_S for fault in faults)


# ---------------------------------------------------------------- broken promises are noticed


def broken(result: Result) -> str | None:
    """The checker that has spoken."""
    return result.violation.checker if result.violation is not None else None


CRASHES = [fl.InjectedFault("crash", 10.0 + 7 * i, node=i, slot=0, arg=-9) for i in range(3)]


def test_a_resume_point_that_forgets_a_step_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    newest_resume_point: Any = next_members.newest_resume_point

    def older(*args: Any, **kwargs: Any) -> ResumePoint | None:
        resume_point = newest_resume_point(*args, **kwargs)
        if (
            resume_point is not None
            and resume_point.kind is ResumeKind.MEMORY
            and resume_point.step > 1
        ):
            return structs.replace(resume_point, step=resume_point.step - 1)
        return resume_point

    monkeypatch.setattr(next_members, "newest_resume_point", older)
    chosen = calm(3, 3, memory_steps=1)
    assert broken(run(3, num_nodes=3, faults=CRASHES, chosen=chosen)) == "resume_point"


@pytest.mark.slow
def test_a_node_that_enters_without_a_lease_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_rules, "may_enter", lambda state, now_s: True)
    jobs = (fl.settings(seed, 4) for seed in range(20))
    assert "lease" in (broken(run(seed, chosen=job)) for seed, job in enumerate(jobs))


def test_two_worlds_at_once_are_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    """All nodes of a generation are cut off from the store, and go on among themselves."""
    chosen = calm(5, 4, step_s=1.0, checkpoint_steps=7, spread=0.0)
    config = structs.replace(
        chosen.config, min_nodes=1, max_nodes=2, is_durable=True, orphan_timeout_s=60.0
    )
    chosen = dataclasses.replace(chosen, config=config, length=None)
    faults = [fl.InjectedFault("orphans", 40.0, duration_s=100.0)]
    honest = run(5, num_nodes=4, faults=faults, chosen=chosen)
    assert honest.violation is None, describe(honest, 4)
    assert honest.num_generations >= 2
    monkeypatch.setattr(waits, "for_orphans", lambda state, now_s: None)
    assert broken(run(5, num_nodes=4, faults=faults, chosen=chosen)) == "two worlds"


def test_a_job_that_hangs_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leader, "_write_if_due", lambda turn: None)
    assert broken(run(1, num_nodes=2, faults=[], chosen=calm(1, 2))) == "liveness"


def test_a_job_that_gives_up_too_early_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    def give_up(draft: Any, *args: Any) -> None:
        ending.end(draft, Outcome.UNRECOVERABLE, "no patience")

    monkeypatch.setattr(transitions, "_decide", give_up)
    assert broken(run(3, num_nodes=3, faults=CRASHES, chosen=calm(3, 3))) == "legitimate end"


def test_an_error_of_the_core_is_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    def raises(*args: Any) -> None:
        raise ZeroDivisionError("of ours")

    monkeypatch.setattr(transitions, "_decide", raises)
    result = run(3, num_nodes=3, faults=CRASHES, chosen=calm(3, 3))
    assert broken(result) == "exception"
    assert result.violation is not None and "of ours" in result.violation.text


# ---------------------------------------------------------------- the tree of states


def test_states_are_equal_when_their_history_is() -> None:
    lineage = StateLineage()
    one = lineage.commit(ROOT, 0)
    assert lineage.commit(ROOT, 0) == one
    assert lineage.commit(ROOT, 1) != one
    two = lineage.commit(one, 0)
    other = lineage.commit(one, 1)
    assert lineage.steps[two] == lineage.steps[other] == 2


def test_ancestors_across_generations() -> None:
    lineage = StateLineage()

    def chain(start: int, generation: int, length: int) -> list[int]:
        nodes = [start]
        for _ in range(length):
            nodes.append(lineage.commit(nodes[-1], generation))
        return nodes

    first = chain(ROOT, 0, 10)
    second = chain(first[7], 1, 5)  # what came after 7 in generation 0 is abandoned
    third = chain(second[2], 2, 4)
    ancestors = {*first[:8], *second[:3], *third}
    for one in sorted({*first, *second, *third}):
        assert lineage.is_ancestor(one, third[-1]) is (one in ancestors)
        assert lineage.is_ancestor(third[-1], one) is (one == third[-1])
    assert lineage.is_ancestor(ROOT, ROOT)


@pytest.mark.slow
@pytest.mark.parametrize("case", [(62, 3, 1), (64, 4, 10), (37, 3, 4), (24, 2, 10)], ids=str)
def test_a_job_with_memory_checkpoints_does_not_end_needlessly(case: tuple[int, int, int]) -> None:
    seed, num_nodes, every = case
    chosen = fl.plain_settings(seed, num_nodes)
    chosen = dataclasses.replace(chosen, memory_steps=every, parallel=None)
    faults = fl.draw_all(seed, chosen, with_disk=False)
    assert run(seed, num_nodes=num_nodes, faults=faults, chosen=chosen).violation is None


# ---------------------------------------------------------------- a loader that fixes the size


class AsFixed:
    """The cluster for the checks of the outcome, because a fixed job may end with more nodes."""

    def __init__(self, cluster: Cluster, plan: Plan) -> None:
        config = cluster.settings.config.fixed_to(plan)
        self._cluster, self.settings = cluster, dataclasses.replace(cluster.settings, config=config)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._cluster, name)


@pytest.mark.slow
def test_no_plan_has_another_size_or_mesh(monkeypatch: pytest.MonkeyPatch) -> None:
    restored, plans_of_jobs = Process.restored, {}

    def report(process: Process, copy: SimulatedCopy) -> None:
        cluster = process.cluster
        plan = plans_of_jobs.setdefault(cluster, cluster.checks.plans)[process.generation]
        if not plan.resume_point.precautions.keeps_size:
            process.say(ev.SizeFixed(process.worker, process.generation))
            cluster.checks.outcome_checks.cluster = AsFixed(cluster, plan)
            cluster.checks.outcome_checks.count_nodes()
        restored(process, copy)

    monkeypatch.setattr(Process, "restored", report)
    for seed in range(80, 92):
        result = run(seed, num_nodes=4)
        assert result.violation is None, describe(result, 4)
    pairs = [pair for plans in plans_of_jobs.values() for pair in pairwise(plans.values())]
    fixed = [(old, new) for old, new in pairs if new.resume_point.precautions.keeps_size]
    assert len(fixed) > len(pairs) / 2
    for old, new in fixed:
        assert old.world_size == new.world_size and old.mesh in (None, new.mesh)
