"""A kill changes no bit, even if the hosts are ahead of their GPUs. campaign.py has the method."""

from collections import Counter
from pathlib import Path

import pytest

from tests.gpu.conftest import only_emulated
from tests.gpu.kills import campaign
from tests.gpu.kills.orders import KillOrder, window_step
from tests.support.forms import nightly, slow
from tests.support.seeds import SEED

pytestmark = [pytest.mark.gpu, only_emulated]

WINDOWS = {
    "ddp log": (
        "ahead",
        "done",
        "bad on a survivor",
        "bad on the victim",
        "good only on the victim",
    ),
    "fsdp": ("ahead",),
    "ddp scaler after": ("ahead", "bad on all", "done"),
    "ddp shrink": ("ahead",),
}
"""The windows in which each kind of job loses a rank."""


def in_windows(out: Path, habits: str, *windows: str, mutant: str = "") -> campaign.KillResult:
    return campaign.run(KillOrder(habits, len(windows), SEED, mutant, windows), out)


@pytest.mark.parametrize("habits", [*list(WINDOWS)[:2], *map(slow, list(WINDOWS)[2:])])
def test_a_rank_dies_while_the_hosts_are_a_step_ahead(tmp_path, habits):
    windows = WINDOWS[habits]
    counts, wrong, error, resumed = in_windows(tmp_path, habits, *windows)
    assert not wrong and not error, error
    for number in range(len(windows)):  # each fault returns to a checkpoint of its own generation
        assert resumed[number] < resumed[number + 1] <= window_step(number), resumed
    assert counts["faults after counted steps"] == counts["kills"] == len(windows)
    assert counts["bad verdicts before the abort"] == 1
    assert counts["split verdicts"] == sum(
        name.endswith(("victim", "survivor")) for name in windows
    )


def test_a_rank_that_trusts_its_own_word_logs_wrong_parameters(tmp_path):
    result = in_windows(tmp_path, "ddp log", "ahead", mutant="vote")
    assert any(line.endswith("log: bias") for line in result.wrong), result


@pytest.mark.parametrize("commits", campaign.COMMITS)
@pytest.mark.parametrize(
    ("num_faults", "num_kinds"), [(8, 2), slow(28, None), nightly(1000, None, timeout_s=7200)]
)
def test_ranks_die_at_random_moments(tmp_path, num_faults, num_kinds, commits):
    total, habits = Counter(), campaign.with_commits(campaign.HABITS[:num_kinds], [commits])
    for order in campaign.orders_for(num_faults, SEED, habits):
        (out := tmp_path / str(order.seed)).mkdir()
        result = campaign.run(order, out)
        assert not result.wrong and not result.error, f"{order} in {out}: {result.error}"
        total += result.counts
    assert total["kills"] >= num_faults, total
    assert commits == "all" or total["faults after counted steps"], total
    if num_faults >= 1000:  # chance may keep a sample from the rare cases
        assert min(total[name] for name in campaign.COUNTS) >= 10, total


@pytest.mark.nightly
def test_a_save_that_does_not_wait_for_the_verdict_has_wrong_weights(tmp_path):
    assert campaign.run(KillOrder("ddp foreach saves", 50, SEED, "guard"), tmp_path).wrong


@pytest.mark.nightly
def test_the_same_kills_do_damage_without_the_vote(tmp_path):
    assert campaign.run(KillOrder("ddp log", 50, SEED, "vote"), tmp_path).wrong
