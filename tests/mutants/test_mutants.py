"""The tests of the data plane notice each mistake in mutants.py."""

import ast
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.mutants.mutants import MUTANTS
from tests.mutants.runner import (
    FAILED_AT_OWN_ASSERTION,
    PASSED,
    copy_repository,
    replace_file,
    run_tests,
)
from tests.support.warm import ROOT, WarmServer


@pytest.fixture
def copy(tmp_path: Path) -> Iterator[Path]:
    copy_repository(tmp_path)
    yield tmp_path
    shutil.rmtree(tmp_path)


@pytest.mark.parametrize("name", MUTANTS)
def test_a_mutant_fits_the_product_and_its_killer_exists(name: str) -> None:
    mutant = MUTANTS[name]
    ast.parse(mutant.applied_to((ROOT / mutant.path).read_text()))
    path, _, test = mutant.killer.partition("::")
    assert f"def {test.partition('[')[0]}(" in (ROOT / path).read_text()


@pytest.mark.slow
@pytest.mark.parametrize("name", MUTANTS)
def test_a_mutant_is_killed(name: str, copy: Path, warm: WarmServer) -> None:
    mutant = MUTANTS[name]
    path = copy / mutant.path
    replace_file(path, mutant.applied_to(path.read_text()))
    outcomes, output = run_tests(warm, copy, [mutant.killer])
    assert outcomes == {mutant.killer: FAILED_AT_OWN_ASSERTION}, output


@pytest.mark.slow
def test_the_killers_pass_in_a_copy_without_a_mistake(copy: Path, warm: WarmServer) -> None:
    """Otherwise a killer might fail only because it runs in a copy."""
    killers = sorted({mutant.killer for mutant in MUTANTS.values()})
    outcomes, output = run_tests(warm, copy, killers)
    assert outcomes == dict.fromkeys(killers, PASSED), output


FALSE_KILLERS = """
import pytest
from tests.components.ranks import run_ranks
from tests.support.waiting import wait_until

@pytest.fixture
def broken(): assert False

def asserts(rank): assert rank == 0
def crashes(rank): raise NameError
def waits_in_vain(rank): wait_until(lambda: False, "nothing", timeout_s=0)

def test_asserts(): assert False
@pytest.mark.slow
def test_asserts_slowly(): assert False
def test_asserts_on_a_rank(tmp_path): run_ranks(tmp_path, 2, asserts)

def test_fails_in_its_set_up(broken): pass
def test_crashes(): crashes(0)
def test_crashes_on_a_rank(tmp_path): run_ranks(tmp_path, 1, crashes)
def test_waits_in_vain(): waits_in_vain(0)
def test_waits_in_vain_on_a_rank(tmp_path): run_ranks(tmp_path, 1, waits_in_vain)
def test_is_skipped(): pytest.skip()
"""


@pytest.mark.slow
def test_only_an_assertion_of_the_test_itself_kills(copy: Path, warm: WarmServer) -> None:
    (copy / "tests/test_false.py").write_text(FALSE_KILLERS)
    outcomes, output = run_tests(warm, copy, ["tests/test_false.py"])
    assert len(outcomes) == 9, output
    for test, outcome in outcomes.items():
        assert (outcome == FAILED_AT_OWN_ASSERTION) == ("::test_asserts" in test), output
