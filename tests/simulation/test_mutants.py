"""The simulator's checkers bite: each mistake that is put into the decisions is found."""

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.simulation.mutants import MAX_SEEDS, MUTANTS, find
from tests.simulation.run import run
from tests.support.references import References

MIN_MUTATIONS = 86
MIN_CHECKERS = 23


@pytest.fixture
def checker_of(references: References) -> Callable[[str], str]:
    """Return a function that returns the checker that finds a mutant, or "". It searches once."""

    def get(name: str) -> str:
        def make(out: Path) -> None:
            found = find(name)
            (out / "checker").write_text("" if found is None else found.checker)

        return (references((__name__, name), make) / "checker").read_text()

    return get


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", MUTANTS)
def test_a_mistake_is_found(checker_of: Callable[[str], str], name: str) -> None:
    assert checker_of(name), f"{MAX_SEEDS} seeds did not notice: {MUTANTS[name].mistake}"


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_many_promises_find_something(checker_of: Callable[[str], str]) -> None:
    found = [checker for checker in map(checker_of, MUTANTS) if checker]
    assert len(found) >= MIN_MUTATIONS
    checkers = set(found) - {"exception"}
    assert len(checkers) >= MIN_CHECKERS, f"the same few find everything: {sorted(checkers)}"


def test_a_mutation_is_gone_afterwards() -> None:
    mutant = MUTANTS["waits without a bound"]
    before = run(0, num_nodes=1)
    assert before.violation is None, before.violation
    with mutant.applied():
        assert run(0, num_nodes=1).violation is not None
    assert run(0, num_nodes=1).trace_hash == before.trace_hash
