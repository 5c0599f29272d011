"""A standby node with an empty cache compiles nothing when it takes over."""

from pathlib import Path

import pytest

from tests.ext.rehearsal.jobs.test_rehearsal import (
    SCRIPT,
    calls_of,
    events_of,
    replace_second_node,
)
from tests.jobs.recovery.harness import assert_same_state
from tests.jobs.recovery.nodes import Nodes
from tests.support.waiting import wait_until

COMPILATION_S = 600


def entries_in(cache: Path) -> dict[str, bytes]:
    of_node = ".lock", ".load_ok"  # the second one says that this machine can load a library
    paths = (path for path in cache.rglob("[!.]*") if path.is_file() and path.suffix not in of_node)
    return {str(path.relative_to(cache)): path.read_bytes() for path in paths}


@pytest.mark.slow
@pytest.mark.timeout(2 * COMPILATION_S)
def test_a_standby_node_takes_over_with_the_code_that_others_have_compiled(
    launcher, etcd, unbroken, tmp_path
):
    """The first two nodes share a directory, so that only one of them runs the C++ compiler."""
    shared, own, habit = tmp_path / "shared", tmp_path / "own", "--habit=inductor"
    variables = {"CACHE_OF_NODE": str(shared), "TORCHINDUCTOR_COMPILE_THREADS": "1"}
    variables |= {"TORCHINDUCTOR_CPP_CACHE_PRECOMPILE_HEADERS": "0"}
    job = Nodes(
        launcher, etcd.endpoint, tmp_path / "out", "--hold", habit,
        script=SCRIPT, options=("--nnodes=2:2", "--hang-timeout=off", "--spares=0"),
        environment={**variables, "RESILIENT_RDZV_SECRET": "0123456789abcdef"},
    )  # fmt: skip
    first = job.start()
    wait_until(lambda: "this node leads" in first.stderr, "the election", job.seen)
    job.start()
    wait_until(lambda: events_of(job, "WorkerStepped"), "the job trains", job.seen, COMPILATION_S)
    job.environment["CACHE_OF_NODE"] = str(own)
    standby, compiled = job.start(), entries_in(shared)
    assert any(name.endswith(".so") for name in compiled)
    wait_until(lambda: compiled.keys() <= entries_in(own).keys(), "the cache", job.seen)
    run = replace_second_node(job)
    num_hits, num_misses = next(call["cache"] for call in calls_of(run) if call["rank"] == 1)
    assert num_hits > 0 and num_misses == 0, job.seen()
    assert entries_in(own) == entries_in(shared)  # a new library would have its own path inside
    assert standby.stderr.count("of the job's compiler cache") == 1, job.seen()
    assert_same_state(run, unbroken(habit, script=SCRIPT, num_ranks=2, env=variables))
