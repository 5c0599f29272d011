"""A kill changes no bit, even if the hosts are ahead of their GPUs. campaign.py has the method."""

import itertools
from collections import Counter
from pathlib import Path

import pytest

from tests.gpu.conftest import only_emulated
from tests.gpu.kills import campaign
from tests.gpu.kills.orders import COPY_EVERY, KillOrder, window_step
from tests.support.forms import nightly, slow
from tests.support.seeds import SEED

pytestmark = [pytest.mark.gpu, only_emulated]

CHECKPOINT, BEFORE, AFTER = "from a checkpoint", "before the step", "after the step"
RESUMED = {
    "ddp log": {
        "ahead": BEFORE,
        "updated": CHECKPOINT,
        "done": AFTER,
        "bad on a survivor": BEFORE,
        "bad on the victim": CHECKPOINT,
        "good only on the victim": BEFORE,
    },
    "fsdp": {"ahead": CHECKPOINT},
    "ddp scaler after": {"ahead": BEFORE, "bad on all": BEFORE, "done": AFTER},
    "ddp shrink": {"ahead": BEFORE},
}
"""For each kind of job and each window, the place at which the job continues. It continues after
the step only if each rank has finished it, and if the victim has left its record."""


def in_windows(out: Path, habits: str, *windows: str, mutant: str = "") -> campaign.KillResult:
    return campaign.run(KillOrder(habits, len(windows), SEED, mutant, windows), out)


@pytest.mark.parametrize("habits", [*list(RESUMED)[:2], *map(slow, list(RESUMED)[2:])])
def test_a_rank_dies_while_the_hosts_are_a_step_ahead(tmp_path, habits):
    windows = RESUMED[habits]
    counts, wrong, error, resumed = in_windows(tmp_path, habits, *windows)
    assert not wrong and not error, error
    places = [
        {0: BEFORE, 1: AFTER}.get(step - window_step(first_step), CHECKPOINT)
        for first_step, step in itertools.pairwise(resumed)
    ]
    assert dict(zip(windows, places, strict=True)) == windows
    assert counts["faults behind a gate"] == counts["kills"] == len(windows)
    assert counts["bad verdicts before the abort"] == 1 and counts["commits taken back"] >= 2
    assert counts["split verdicts"] == sum(
        name.endswith(("victim", "survivor")) for name in windows
    )


def test_a_rank_that_trusts_its_own_word_logs_wrong_parameters(tmp_path):
    """The job repeats this step in any case, because the other ranks have not finished it."""
    result = in_windows(tmp_path, "ddp log", "ahead", mutant="vote")
    assert any(line.endswith("log: bias") for line in result.wrong), result


@pytest.mark.slow
def test_a_missing_gate_costs_steps_but_no_bit(tmp_path):
    result = in_windows(tmp_path, "ddp", "ahead", mutant="gate")
    assert not result.wrong and not result.error and result.resumed == [0, COPY_EVERY], result


@pytest.mark.parametrize(
    ("num_faults", "num_kinds"), [(8, 2), slow(40, None), nightly(1000, None, timeout_s=7200)]
)
def test_ranks_die_at_random_moments(tmp_path, num_faults, num_kinds):
    total = Counter()
    for order in campaign.orders_for(num_faults, SEED, campaign.HABITS[:num_kinds]):
        (out := tmp_path / str(order.seed)).mkdir()
        result = campaign.run(order, out)
        assert not result.wrong and not result.error, f"{order} in {out}: {result.error}"
        total += result.counts
    assert total["kills"] >= num_faults and total["faults behind a gate"], total
    if num_faults >= 1000:  # chance may keep a sample from the rare cases
        assert 2 * total["faults behind a gate"] > num_faults, total
        assert min(total[name] for name in campaign.COUNTS if "counted" not in name) >= 10, total


@pytest.mark.parametrize(
    ("num_faults", "num_kinds"), [(4, 1), slow(24, None), nightly(1000, None, timeout_s=7200)]
)
def test_the_same_holds_with_sparse_commits(tmp_path, num_faults, num_kinds):
    total = Counter()
    for order in campaign.orders_for(num_faults, SEED, campaign.SPARSE_HABITS[:num_kinds]):
        (out := tmp_path / str(order.seed)).mkdir()
        result = campaign.run(order, out)
        assert not result.wrong and not result.error, f"{order} in {out}: {result.error}"
        total += result.counts
    assert total["kills"] >= num_faults and total["faults in counted steps"], total


@pytest.mark.nightly
def test_a_save_that_does_not_wait_for_the_verdict_has_wrong_weights(tmp_path):
    assert campaign.run(KillOrder("sparse ddp foreach saves", 50, SEED, "guard"), tmp_path).wrong


@pytest.mark.nightly
def test_the_same_kills_do_damage_without_the_vote(tmp_path):
    assert campaign.run(KillOrder("ddp log", 50, SEED, "vote"), tmp_path).wrong
