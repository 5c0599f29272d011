"""The node test finds faults of real processes, and blames no machine for its own failures."""

import multiprocessing
import re
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest
import torch.distributed as dist

from resilient.ext.machines.messages import NodeResult
from resilient_run.ext.machines.node_test import NodeFindings, judge
from resilient_run.ext.machines.node_testing.program import CRASHED, _Finding, _wait_for_stage
from tests.ext.machines.components.nodes import open_store, run_test
from tests.support.warm import WarmServer

Run = Callable[..., dict[str, NodeResult]]
FAULTY = {"FAULTY": "1"}
RING = {"a": {0: {}}, "b": {0: FAULTY}, "c": {0: {}}}


@pytest.fixture
def store() -> dist.TCPStore:
    return open_store()


@pytest.fixture
def run(warm: WarmServer, tmp_path: Path, store: dist.TCPStore) -> Run:
    return partial(run_test, warm, tmp_path, store)


def problems(result: NodeResult) -> dict[str, str]:
    return {link.partner: link.problem for link in result.links}


@pytest.mark.slow
def test_healthy_nodes_pass_and_the_store_does_not_grow(run: Run, store: dist.TCPStore) -> None:
    slots = {"a": {0: {}, 2: {}}, "b": {1: {}}, "c": {0: {}}}
    store.set("of the next generation", "")
    num_keys = []
    for number in (9, 10):
        results = run(slots, number=number)
        assert all(
            problems(its) == dict.fromkeys(slots.keys() - {n}, "") for n, its in results.items()
        )
        assert not any(its.problem or its.note for its in results.values())
        num_keys.append(store.num_keys())
    assert num_keys[0] == num_keys[1] and store.check(["of the next generation"])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "evidence"),
    [
        ("wrong product", "local rank 0: .*product.*float32.* 2 of 128"),
        ("ecc error", "local rank 0: CUDA error 214"),
        ("garbles", "with a and c: .*wrong values"),
        ("hangs", "with a and c: "),
    ],
)
def test_a_bad_node_is_found_and_its_partners_pass(run: Run, fault: str, evidence: str) -> None:
    results = run(RING, {"b": fault})
    found = judge(results)
    assert list(found.bad) == ["b"] and re.search(evidence, found.bad["b"])
    assert problems(results["a"])["c"] == problems(results["c"])["a"] == ""


def test_a_missing_interface_fails_the_link(run: Run) -> None:
    found = judge(run({**RING, "b": {0: {"GLOO_SOCKET_IFNAME": "missing0"}}}))
    assert list(found.bad) == ["b"] and found.bad["b"].endswith("for: missing0")


@pytest.mark.slow
@pytest.mark.parametrize(
    "fault",
    ["exclusive", "full for the product", "full for the collective", "crashes", "has a bug"],
)
def test_a_failure_of_the_test_accuses_nobody(run: Run, fault: str) -> None:
    results = run(RING, {"b": fault})
    assert results["b"].note and not results["b"].links and not results["b"].problem
    assert judge(results) == NodeFindings(frozenset("ac"), {})


def test_the_crash_of_one_tester_explains_the_errors_of_the_others(run: Run) -> None:
    results = run({"a": {0: {}}, "b": {0: {}, 1: FAULTY}}, {"b": "crashes"})
    assert not results["b"].links and judge(results) == NodeFindings(frozenset(), {})


def test_a_crash_in_the_next_stage_explains_an_error_in_this_one() -> None:
    (fast, of_fast), (slow, of_slow) = multiprocessing.Pipe(), multiprocessing.Pipe()
    with fast, slow, of_slow:
        with of_fast:
            of_fast.send(_Finding())
        of_slow.send(_Finding("the connection was closed"))
        assert _wait_for_stage([fast, slow], "silence", 1.0, lambda: None).obstacle == CRASHED


def test_nobody_waits_for_a_node_that_has_left(run: Run) -> None:
    results = run(RING, {"b": "gone"})
    assert problems(results["a"]) == {"c": ""} and not results["a"].note


def test_a_standby_node_whose_device_does_not_answer_has_not_passed(run: Run) -> None:
    slots = {"a": {0: {}}, "b": {0: FAULTY}}
    results = run(slots, {"b": "exclusive"}, busy=("a",))
    assert problems(results["b"]) == {"a": ""} and judge(results).good == {"a"}


def test_only_the_standby_node_checks_its_devices_while_the_other_trains(run: Run) -> None:
    slots = {"a": {0: FAULTY}, "b": {0: {}, 1: FAULTY}}
    results = run(slots, dict.fromkeys(slots, "wrong product"), busy=("a",))
    assert problems(results["a"]) == {"b": ""} and problems(results["b"]) == {"a": ""}
    assert not results["a"].problem and results["b"].problem.startswith("local rank 1: ")
