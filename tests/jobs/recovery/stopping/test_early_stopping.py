"""A training that has stopped early has the result of plain torch, also at each further start."""

from pathlib import Path

import pytest

from tests.jobs.recovery.harness import Run
from tests.support.forms import slow
from tests.support.torchrun import torchrun

SCRIPT = Path(__file__).with_name("early_script.py")
DECIDING_STEP = "--step=15"


def results_in(out: Path) -> list[str]:
    return [(out / f"result-{rank}").read_text() for rank in range(2)]


@pytest.fixture
def start(launch):
    def start(*arguments: str, code: int = 0) -> Run:
        run = launch("--checkpoint-dir=state", script=SCRIPT, arguments=arguments, num_ranks=2)
        ended = run.wait()
        assert ended.code == code, ended.text()
        return ended

    return start


@pytest.fixture
def right(references):
    def right(*arguments: str) -> list[str]:
        def make(out: Path) -> None:
            torchrun(SCRIPT, "--out", out, "--plain", *arguments)

        return results_in(references((SCRIPT, arguments), make))

    return right


@pytest.mark.parametrize(
    ("form", "event"),
    [
        ((), ("--event=stop", DECIDING_STEP)),
        slow((), ()),
        slow(("--sharded",), ("--event=stop", DECIDING_STEP)),
        slow(("--loop=batches",), ("--event=stop", "--step=6")),
        slow(("--loop=commit",), ()),
        slow(("--epochs=3",), ("--event=stop", "--step=11")),
        slow((), ("--event=SIGUSR1 handler",)),
    ],
    ids=" ".join,
)
def test_a_loop_that_has_ended_stays_ended(start, right, form, event):
    assert results_in(start(*form, *event).out) == right(*form)
    assert results_in(start(*form).out) == right(*form)


@pytest.mark.slow
def test_a_signal_after_the_loop_does_not_open_it_again(start, right):
    start("--event=SIGINT", code=75)
    assert results_in(start().out) == right()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("event", "code"),
    [("stop and leave", 75), ("SIGINT handler and leave", 75), ("SIGUSR1 handler and leave", 0)],
)
def test_a_loop_that_was_left_for_a_stop_continues(start, right, event, code):
    start(f"--event={event}", "--step=6", code=code)
    assert results_in(start().out) == right()


@pytest.mark.slow
def test_another_limit_opens_the_loop_again(start):
    start()
    assert "limit of job.epochs()" in start().stderr
    run = start("--epochs=6")
    assert (run.out / "result-0").exists(), run.text()
    assert results_in(run.out)[0].startswith("steps=24 ")


PRUNED = """
import os, sys, torch, resilient
@resilient.train
def main(job):
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = job.loader(torch.ones(4, 1), batch_size=1)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    other = model.module if "model" in sys.argv else torch.tensor(job.rank)
    for epoch in job.epochs(3):
        for batch in loader:
            model(batch.to(job.device)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
        with torch.no_grad():
            if epoch == 1:
                return "pruned", other
    print("completed")
    return "completed", other
print("%s %s\\n" % main(), end="")
"""


@pytest.mark.cpu_only
def test_the_code_after_a_loop_does_not_run_after_a_return_within_it(launch, launcher):
    for _ in range(2):
        run = launch("--checkpoint-dir=state", script=launcher.script(PRUNED), num_ranks=2).wait()
        expected = ["pruned tensor(0)", "pruned tensor(1)"]
        assert (run.code, sorted(run.stdout.splitlines())) == (0, expected), run.text()


@pytest.mark.slow
@pytest.mark.cpu_only
def test_a_return_whose_value_cannot_be_stored_gets_no_other_value(launch, launcher):
    keywords = {"script": launcher.script(PRUNED), "arguments": ["model"], "num_ranks": 2}
    assert launch("--checkpoint-dir=state", **keywords).wait().code == 0
    run = launch("--checkpoint-dir=state", **keywords).wait()
    assert run.code == 2 and "gives another result[0]" in run.stderr, run.text()


TWO_TRAININGS = """
import torch, resilient
@resilient.train
def main(job, stops):
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = job.loader(torch.ones(1, 1), batch_size=1)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for epoch in job.epochs(1):
        for batch in loader:
            stops and job.stop()
            model(batch).sum().backward()
            optimizer.step()
    return job.step
print(main(True), flush=True)
print(main(False))
"""


@pytest.mark.slow
def test_a_stop_in_the_last_step_holds_for_the_next_training(launch, launcher):
    for expected in (75, "1\n"), (0, "1\n1\n"):
        script = launcher.script(TWO_TRAININGS)
        run = launch("--checkpoint-dir=state", script=script, num_ranks=1).wait()
        assert (run.code, run.stdout) == expected, run.text()


TWO_PHASES = """
import sys, torch, resilient
@resilient.train
def main(job):
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = job.loader(torch.ones(4, 1), batch_size=1)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    def train(phase, epoch):
        for batch in loader:
            model(batch).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
        job.rank or print(phase, epoch)
    for epoch in job.epochs(3):
        train("a", epoch)
        if epoch == 0:
            job.rank and job.stop()
            break
    for epoch in job.epochs(4):
        train("b", epoch)
main()
"""


@pytest.mark.slow
def test_a_loop_that_was_left_for_a_stop_continues_before_the_next_one(launch, launcher):
    for expected in (75, "a 0\n"), (0, "a 1\na 2\nb 3\n"):
        script = launcher.script(TWO_PHASES)
        run = launch("--checkpoint-dir=state", script=script, num_ranks=2).wait()
        assert (run.code, run.stdout) == expected, run.text()
