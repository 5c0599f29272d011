"""`resilient.launch`, called by programs that have no source file, as in a notebook."""

import os
import re
import signal
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest
import torch

from resilient_run.commands.launch.local import _arguments
from tests.support.incidents import incident_rows
from tests.support.waiting import wait_until
from tests.support.warm import ROOT, WarmServer

WAIT_S = 60.0


class Caller:
    """A program that runs as with `python -c`, but need not import torch again."""

    def __init__(self, warm: WarmServer, directory: Path, program: str) -> None:
        self.warm, self.directory = warm, directory
        self.output = (directory / "output").read_text
        with (directory / "output").open("w") as file:
            arguments, env = [program, {"__name__": "__main__"}], {"TMPDIR": str(directory)}
            self.pid = warm.fork("builtins:exec", arguments, [file.fileno()] * 2, directory, env)

    def wait(self) -> int | None:
        def has_ended() -> bool:
            return self.warm.status_of(self.pid) is not None

        wait_until(has_ended, "the caller ends", self.output, WAIT_S, self.warm)
        return self.warm.status_of(self.pid)

    def wait_output(self) -> str:
        assert self.wait() == 0 and not list(self.directory.glob("resilient-call-*")), self.output()
        return self.output()

    def job(self) -> dict[int, str]:
        return self.warm.descendants_of(self.pid)


Start = Callable[[str], Caller]


@pytest.fixture
def start(warm: WarmServer, tmp_path: Path) -> Iterator[Start]:
    callers = []

    def start(program: str) -> Caller:
        callers.append(Caller(warm, tmp_path, program))
        return callers[-1]

    yield start
    for caller in callers:
        for pid in [*caller.job(), *[caller.pid] * (warm.status_of(caller.pid) is None)]:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        caller.wait()


@pytest.mark.slow
def test_the_program_of_the_page_returns_the_model_of_plain_torch(start: Start, tmp_path: Path):
    program = re.findall(
        r"```python\n(.*?)```", (ROOT / "docs/operate/launch.md").read_text(), re.S
    )[0]
    output = start(f"{program}torch.save(net.state_dict(), 'net.pt')").wait_output()
    assert incident_rows(output)[0].cause.startswith("rank 0 died"), output
    torch.manual_seed(0)
    x, net = torch.randn(1024, 8), torch.nn.Linear(8, 1)
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
    for batch in x.repeat(3, 1).split(32):
        torch.nn.functional.mse_loss(net(batch), batch.sum(dim=1, keepdim=True)).backward()
        optimizer.step()
        optimizer.zero_grad()
    torch.testing.assert_close(torch.load(tmp_path / "net.pt", weights_only=True), net.state_dict())


WITH_FORK_SERVER = """
import collections, torch, resilient

Batch = collections.namedtuple("Batch", "values")

class Squares(torch.utils.data.Dataset):
    def __len__(self):
        return 3
    def __getitem__(self, index):
        return index**2

def load():
    options = {"collate_fn": lambda values: Batch(values), "multiprocessing_context": "forkserver"}
    (batch,) = torch.utils.data.DataLoader(Squares(), 3, num_workers=1, **options)
    return type(batch) is Batch and batch

print(resilient.launch(load))
"""


@pytest.mark.slow
def test_the_classes_of_the_caller_reach_the_data_workers_of_a_fork_server(start: Start):
    assert "Batch(values=[0, 1, 4])" in start(WITH_FORK_SERVER).wait_output()


CELL = """
import torch, resilient

@resilient.train
def main(job):
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    job.protect(model=model, optimizer=optimizer)
    count = 0
    while job.step < 4:
        count += 1
        optimizer.step()
        job.commit()

try:
    resilient.launch(main)
except resilient.ConfigError as error:
    print("refused:", error)
"""


@pytest.mark.slow
def test_a_forgotten_variable_in_a_cell_is_refused(start: Start):
    as_in_ipython = (
        f"import linecache; text = {CELL!r}\n"
        "linecache.cache['<cell>'] = len(text), None, text.splitlines(True), '<cell>'\n"
        "exec(compile(text, '<cell>', 'exec'))"
    )
    assert '"count" at <cell>:11' in start(as_in_ipython).wait_output()


FAILING = """
import os, threading, torch, resilient

class BadSample(Exception):
    pass

def fail(rank):
    if rank == 1:
        {}
    torch.distributed.barrier()

@resilient.train
def managed(job):
    fail(job.rank)

def unmodified():
    torch.distributed.init_process_group("gloo")
    fail(torch.distributed.get_rank())

try:
    resilient.launch({}, nproc=2)
except BadSample as error:
    assert 'File "<string>", line 9, in fail' in str(error.__cause__)
    print("raised", repr(error), error.__cause__.exit_code)
except resilient.JobFailed as error:
    print("raised JobFailed", error.exit_code, str(error).splitlines()[-1])
except resilient.ConfigError as error:
    print("raised ConfigError", error)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("statement", "call", "expected"),
    [
        ("raise BadSample(17)", "managed", r"BadSample\(17\) 1"),
        ("raise BadSample(17)", "unmodified", r"BadSample\(17\) 1"),
        ("raise BadSample(threading.Lock())", "managed", "JobFailed 1 .*BadSample: <unlocked"),
        ("os.abort()", "managed", "JobFailed 1 .*SIGABRT"),
        ("pass", "managed, spars=1", "ConfigError unknown option --spars; did you mean --spares"),
        ("pass", "managed, 'too many'", r"ConfigError .*managed\(\) cannot be called"),
        ("resilient.launch(print)", "managed", "ConfigError .*another job"),
    ],
)
def test_the_caller_gets_the_first_error(start: Start, statement: str, call: str, expected: str):
    output = start(FAILING.format(statement, call)).wait_output()
    assert re.search(f"^raised {expected}", output, re.M), output


ENDLESS = """
import pathlib, resilient

def train(job):
    import torch

    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
    optimizer = torch.optim.SGD(model.parameters())
    loader = job.loader(torch.ones(1000, 2), batch_size=1)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(10**6):
        for x in loader:
            if job.step == 3:
                pathlib.Path("trains").touch()
            model(x).sum().backward()
            optimizer.step()

def main():
    resilient.train(train)()

resilient.launch(main, nproc=2, checkpoint_dir="checkpoints")
"""


@pytest.mark.slow
@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGKILL])
def test_the_job_saves_its_step_and_ends_with_the_caller(start: Start, tmp_path: Path, signum: int):
    caller = start(ENDLESS)
    wait_until((tmp_path / "trains").exists, "the job trains", caller.output)
    assert len(caller.job()) >= 4, "the agent, the zygote and two ranks"
    os.killpg(caller.pid, signum)  # as a terminal and a notebook do it
    assert caller.wait() == -signum
    if signum == signal.SIGKILL:
        wait_until(lambda: not caller.job(), "the job ends", caller.output, WAIT_S)
    assert not caller.job() and list(tmp_path.glob("checkpoints/step-*")), caller.output()


def test_keywords_become_options() -> None:
    options = {
        "max_restarts": 0,
        "rehearse": True,
        "tee": False,
        "role": None,
        "inject": ["a", "b"],
    }
    assert _arguments(options) == ["--max-restarts=0", "--rehearse", "--inject=a", "--inject=b"]
