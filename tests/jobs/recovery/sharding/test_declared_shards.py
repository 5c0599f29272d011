"""A `Shard` and new processes, with the tiny framework of docs/frameworks/adapters.md."""

import re

import pytest

from tests.jobs.recovery.documents.test_examples import first_program, run_command
from tests.support.torchrun import torchrun

PAGE = first_program("docs/frameworks/adapters.md")
WITH_GLOBALS = (
    PAGE[: PAGE.index("@resilient.train")]
    + """
import os, sys
calls = []

def main(job):
    calls.append(None)
    torch.manual_seed(0)
    engine = Engine()
    torch.manual_seed(dist.get_rank())
    job and job.protect(engine=EngineShard(engine))
    for _ in range(job.step if job else 0, 12):
        engine.step(torch.randn(4, 8) * len(calls))
        job and job.commit()
    os.write(1, f"weights {engine.model.weight.tolist()}\\n".encode())

if "--plain" in sys.argv:
    dist.init_process_group("gloo")
    main(None)
else:
    resilient.train(main)()
"""
)


def test_no_global_variable_outlives_a_call_and_the_state_does(launcher, launch):
    script = launcher.script(WITH_GLOBALS)
    faults = "raise:rank=0,step=5", "kill:rank=1,step=9", "kill:rank=0,generation=2,at=restoring"
    options = "--new-processes", "--memory-checkpoint-every=4"
    run = launch(
        *options, *(f"--inject={its}" for its in faults), script=script, num_ranks=2
    ).wait()
    assert run.code == 0 and not run.missed, run.text()
    assert run.stdout.splitlines() == torchrun(script, "--plain").splitlines()[-2:]
    assert run.generations == 4, run.text()
    assert run.plans()[-1].resume_point.step >= 4


def test_a_shard_is_refused_if_the_job_may_shrink(launcher, launch):
    run = launch("--replace=no", script=launcher.script(PAGE), num_ranks=2).wait()
    assert run.code == 2 and "remove --replace no" in run.stderr, run.text()


def test_a_commit_before_the_optimizer_step_ends_no_step(launcher, launch):
    early = PAGE.replace("        engine.step(", "        job.commit()\n        engine.step(")
    run = launch(script=launcher.script(early), num_ranks=2).wait()
    assert run.code == 0 and "warning" not in run.stderr, run.text()


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_check_finds_an_incomplete_adapter(tmp_path):
    (tmp_path / "train.py").write_text(PAGE.replace("def restored", "def forgotten"))
    output = run_command("! resilient check --nproc-per-node 2 train.py", tmp_path, 600)
    assert re.search(r"torchrun +bitwise identical\nrank 0 killed at step 4 +DIFFERS", output), (
        output
    )


def test_a_stop_does_not_end_a_new_process_that_has_the_state(launcher, launch):
    stops = """
import os, signal
if os.path.exists(mark := f"began-{os.environ['RANK']}"):
    os.kill(os.getpid(), signal.SIGTERM)
open(mark, "w").close()
"""
    options = "--new-processes", "--spares=0", "--inject=raise:rank=0,step=5"
    run = launch(*options, script=launcher.script(stops + PAGE), num_ranks=2).wait()
    assert (run.code, run.generations) == (0, 2) and "SIGTERM" not in run.stderr, run.text()
