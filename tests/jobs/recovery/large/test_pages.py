"""The commands of the pages run, `resilient check` passes, and a restart imports nothing again."""

import re

import pytest

from tests.jobs.recovery.documents.test_examples import blocks_of, run_command
from tests.jobs.recovery.large.runs import LIMIT_S, MARKS
from tests.support.warm import ROOT

pytestmark = [*MARKS, pytest.mark.nightly]

RESTARTS = """
import importlib, sys
name, had = sys.argv[1], set(sys.modules)
importlib.import_module(name)
import torch
weight = torch.ones(1, device="cuda", requires_grad=True)
weight.sum().backward()
torch.optim.SGD([weight]).step()
print("imported:", sorted(sys.modules.keys() - had)[:9])
sys.exit(name not in had)  # the zygote imports the framework in the meantime
"""


@pytest.mark.parametrize("page", ["torchtitan", "deepspeed"])
def test_the_first_command_of_a_page_loses_a_rank(tmp_path, page):
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    output = run_command(blocks_of(f"docs/frameworks/{page}.md")[0], tmp_path, LIMIT_S)
    assert "rank 1 died" in output and re.search(r"done: \d\d steps", output), output


@pytest.mark.parametrize(
    "program",
    [
        f"{ROOT}/examples/deepspeed_loop.py",
        "-m resilient.torchtitan --module=examples.titan_config --config=small_llama",
    ],
    ids=["deepspeed", "torchtitan"],
)
def test_a_check_passes_through_the_adapter(tmp_path, program):
    output = run_command(
        f"resilient check --nproc-per-node=2 --steps=4 {program}", tmp_path, LIMIT_S
    )
    assert output.count("bitwise identical") == 5 and "All runs match" in output, output


@pytest.mark.parametrize("module", ["torchtitan.train", "deepspeed"])
def test_the_restart_of_an_unmodified_script_imports_nothing(tmp_path, module):
    (tmp_path / "script.py").write_text(RESTARTS)
    output = run_command(f"resilient-run --max-restarts=6 script.py {module}", tmp_path, LIMIT_S)
    first, *_, last = re.findall(r"^imported: (.*)", output, re.M)
    assert first != last == "[]", output
