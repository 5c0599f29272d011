"""The coordinator needs no policy, and keeps the state of each one for as long as it should."""

from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from resilient.core import extensions
from resilient.core.protocol.model import Config
from resilient.ext.machines.messages import Machine
from resilient_run.core.decisions.draft import DecisionDraft
from resilient_run.core.decisions.job import coordinator, failover
from resilient_run.core.decisions.policy import installed_policies
from resilient_run.core.decisions.state import Durable
from resilient_run.ext.machines.inquiry import Inquiry
from resilient_run.ext.machines.messages import NodeEvidence
from resilient_run.ext.nan.messages import NanHistory
from tests.scenarios import scenario

SCENARIOS = Path(scenario.__file__).parent


@pytest.fixture
def no_policies(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(extensions, "create", lambda *_: [])
    installed_policies.cache_clear()
    yield
    installed_policies.cache_clear()


@pytest.mark.usefixtures("no_policies")
@pytest.mark.parametrize(
    "name",
    ["deaths/died", "deaths/died_all_in_memory", "deaths/second_fault_restoring", "end/done"],
)
def test_a_job_recovers_and_ends_without_any_policy(name: str) -> None:
    assert not installed_policies(Config()).all
    expected = (SCENARIOS / f"{name}.txt").read_text()
    assert scenario.run(expected).splitlines() == expected.splitlines()


def test_a_new_leader_inherits_only_the_durable_parts() -> None:
    state = coordinator.initial(Config()).updated(NanHistory, num_skips=2)
    archive = failover.archive(state.updated(Inquiry, needs_test=True))
    decoded = msgspec.json.decode(msgspec.json.encode(archive), type=Durable)
    assert decoded.extras == (NanHistory(num_skips=2),)


def test_a_durable_part_is_checked_when_it_is_decoded() -> None:
    with pytest.raises(msgspec.ValidationError, match="num_skips"):
        msgspec.json.decode('{"extras": [{"type": "NanHistory", "num_skips": "2"}]}', type=Durable)


def test_a_decision_does_not_change_the_table_of_the_one_before() -> None:
    first = DecisionDraft(coordinator.initial(Config()), 0.0)
    first.put_entry(NodeEvidence, "machines", "a", Machine("m0"))
    first.put_entry(NodeEvidence, "machines", "b", Machine("m1"))
    second = DecisionDraft(first.state, 0.0)
    second.put_entry(NodeEvidence, "machines", "c", Machine("m2"))
    assert [*first.state[NodeEvidence].machines] == ["a", "b"]
    assert [*second.state[NodeEvidence].machines] == ["a", "b", "c"]
