"""The files of a version have the weights of its step, in the layout that other libraries read."""

import re
from pathlib import Path

import pytest

SCRIPT = Path(__file__).with_name("versions_script.py")
KILL = "--inject=kill:rank=1,step=5"


@pytest.mark.slow
def test_the_versions_of_a_mesh_follow_it_to_fewer_ranks(launch):
    run = launch(KILL, "--replace=no", script=SCRIPT, arguments=("mesh",)).wait()
    assert run.code == 0 and run.world_size == 2, run.text()


@pytest.mark.frameworks
@pytest.mark.parametrize("kind", ["llama", "lora"])
def test_transformers_and_peft_load_a_version_from_fsdp(launch, kind):
    run = launch(KILL, script=SCRIPT, arguments=(kind,), num_ranks=2).wait()
    assert run.code == 0 and run.generations == 2, run.text()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "line"),
    [("unequal", "different tensors"), ("copied", "of a copy")],
)
def test_different_tensors_and_copies_are_refused(launch, kind, line):
    run = launch(script=SCRIPT, arguments=(kind,), num_ranks=2).wait()
    assert run.code == 2 and line in run.stderr, run.text()


@pytest.mark.slow
def test_the_files_of_a_replica_that_goes_wrong_get_another_name(launch):
    run = launch(script=SCRIPT, arguments=("drifting",), num_ranks=2).wait()
    assert run.code == 0, run.text()


@pytest.mark.slow
def test_nan_is_not_published_even_if_the_job_ignores_it(launch):
    options = "--on-nan=ignore", "--inject=nan-gradient:rank=0,step=2"
    run = launch(*options, script=SCRIPT, arguments=("poisoned",), num_ranks=2).wait()
    assert run.code == 1 and re.search("weights after step 4 .*not finite", run.stderr), run.text()
