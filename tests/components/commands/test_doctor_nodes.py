"""The command line of `resilient doctor --node-test`, and the rows of its table."""

import sys
from pathlib import Path

import pytest

from resilient.ext.machines.messages import LinkResult, NodeResult
from resilient_run.commands import doctor_nodes, tools
from resilient_run.commands.doctor_nodes import NodeAnswer, verdicts


def rows(
    failed: tuple[str, ...] = (),
    ring: str = "abcd",
    num_nodes: int = 4,
    **others: NodeAnswer | None,
) -> list[str]:
    """Return the verdicts on a ring in which these pairs fail. Some nodes give other answers."""
    answers = {}
    for i, node in enumerate(ring):
        partners = sorted({ring[i - 1], ring[(i + 1) % len(ring)]} - {node})
        links = tuple(
            LinkResult(its, "down" * (min(node + its, its + node) in failed)) for its in partners
        )
        if answer := others.get(node, NodeAnswer(node, NodeResult(links), ())):
            answers[node] = answer
    return [row.verdict.value for row in verdicts(ring, answers, num_nodes)]


def test_only_a_node_that_was_tested_completely_is_ok() -> None:
    links = LinkResult("a"), LinkResult("c")
    assert rows() == ["ok"] * 4
    assert rows(("ab", "bc")) == ["ok", "exclude", "ok", "ok"]
    assert rows(("ab",)) == ["warn", "warn", "ok", "ok"]
    assert rows(("ab",), "ab", 2) == ["unknown"] * 2
    assert rows(b=None) == ["ok", "unknown", "ok", "ok"]
    assert rows(b=NodeAnswer("b", NodeResult(links, note="a GPU is full"), ()))[1] == "unknown"
    assert rows(b=NodeAnswer("b", NodeResult(links), ("gpu.ecc",)))[1] == "exclude"
    assert rows(num_nodes=5) == ["ok"] * 4 + ["unknown"]
    assert rows(ring="a") == ["unknown"] * 2


def test_the_command_passes_its_options_on(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.execv", lambda path, command: sys.exit(command))
    with pytest.raises(SystemExit) as executed:
        tools.main(["doctor", "--json", "--checkpoint-dir=d", "--node-test", "--nnodes", "3"])
    options = ["--checkpoint-dir=d", "--json", "--nnodes", "3"]
    assert executed.value.code == [sys.executable, "-m", doctor_nodes.__name__, *options]


@pytest.mark.parametrize(
    ("arguments", "advice"), [([], "run it under srun"), ([__file__], "takes no script")]
)
def test_a_mistake_gets_one_line(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, arguments: list[str], advice: str
) -> None:
    assert doctor_nodes.main([f"--log-dir={tmp_path}", *arguments]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert advice in line
