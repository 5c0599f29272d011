"""The node test over NCCL, on full GPUs, and beside a node that trains."""

from pathlib import Path

import pytest

from resilient_run.ext.machines.node_test import NodeFindings, judge
from tests.ext.machines.components.nodes import open_store, run_test
from tests.gpu import emulator
from tests.gpu.conftest import Figure, needs_gpus, only_emulated
from tests.support.warm import WarmServer

pytestmark = pytest.mark.gpu


@needs_gpus(3)
def test_nodes_of_different_sizes_pass(
    warm: WarmServer, tmp_path: Path, emulated_gpus: str | None, figure: Figure
) -> None:
    results = run_test(warm, tmp_path, open_store(), {"a": {0: {}, 1: {}}, "b": {2: {}}})
    assert judge(results) == NodeFindings(frozenset("ab"), {}) and not any(
        its.note for its in results.values()
    )
    (link,) = results["a"].links
    assert link.on_devices
    figure("the all-reduces of a node test", link.time_s, "s")
    if emulated_gpus:
        usages = [usage for _, usage in emulator.usages(emulated_gpus) if usage.nccl_bytes]
        assert sorted(list(usage.has_context).index(True) for usage in usages) == [0, 1, 2]


@only_emulated
@pytest.mark.parametrize(("memory_mib", "place"), [(8, "local rank 1"), (30, "the link to a")])
def test_a_full_gpu_is_not_tested(
    warm: WarmServer, tmp_path: Path, memory_mib: int, place: str
) -> None:
    slots = {"a": {0: {}}, "b": {1: {"EMULATOR_MEMORY_MIB": str(memory_mib)}}}
    results = run_test(warm, tmp_path, open_store(), slots)
    assert results["b"].note.startswith(place) and "memory" in results["b"].note
    assert not any(its.links or its.problem for its in results.values())


@only_emulated
def test_the_gpus_of_a_busy_node_are_left_alone(
    warm: WarmServer, tmp_path: Path, emulated_gpus: str
) -> None:
    results = run_test(warm, tmp_path, open_store(), {"a": {0: {}}, "b": {1: {}}}, busy=("a",))
    assert judge(results).good == {"a", "b"} and not results["b"].links[0].on_devices
    usages = [usage for _, usage in emulator.usages(emulated_gpus) if any(usage.has_context)]
    assert [list(usage.has_context).index(True) for usage in usages] == [1]
