"""`resilient update` on real jobs. Plain torchrun gives the right bits, with the same changes of
the code at the same steps."""

import json
import os
import re
import signal
import urllib.request
from collections import Counter
from concurrent.futures import Future
from pathlib import Path

import pytest
import torch

from resilient.core.state.disk.checkpoint_catalog import steps_in
from resilient_run.commands import tools
from resilient_run.core.threads import in_thread
from resilient_run.report.history import History
from resilient_run.report.incidents import incidents_of
from resilient_run.report.journal import find_journal
from resilient_run.report.text.whole import summary_text
from tests.jobs.launcher.harness import Run as Agent
from tests.jobs.recovery.harness import Run
from tests.jobs.recovery.nodes import Nodes
from tests.support.calls import wait_result
from tests.support.forms import slow
from tests.support.incidents import gather_journals
from tests.support.torchrun import torchrun
from tests.support.waiting import wait_until

SCRIPT = Path(__file__).with_name("updated_script.py")
ENDLESS_PROBATION = "--probation=100000"


class UpdatedJob(Nodes):
    """A job with two ranks, whose script the test edits. With an endpoint, it has two nodes."""

    def __init__(self, launcher, base, capfd, layout, *options, endpoint=""):
        (base / "code").mkdir()
        keywords = {"script": base / "code" / "train.py", "options": options, "is_gated": True}
        super().__init__(launcher, endpoint, base / "out", f"--layout={layout}", **keywords)
        self._capfd = capfd
        self.edit(1)
        if endpoint:
            self.start(), self.start()
        else:
            self.start_alone()
        self.wait_steps(3)

    def start_alone(self):
        script = self.script, "--out", self.out, *self.arguments
        self.agents = [self.launcher("--standalone", "--nproc-per-node=2", *self.options, *script)]

    def edit(self, scale, mistake="", tail=""):
        self.script.write_text(SCRIPT.read_text().replace('1, ""', f"{scale}, {mistake!r}") + tail)

    def begin(self, *options, agent: Agent | None = None) -> Future[int]:
        logs = (agent or self.agents[0]).directory / "logs"
        return in_thread(tools.main, ["update", *options, str(logs)])

    def result(self, command: Future[int]) -> tuple[int, str]:
        """Return the exit code and the last line of a command."""
        self.train_until(command.done, "the command ends")
        out, err = self._capfd.readouterr()
        return command.result(), (err + out).splitlines()[-1]

    def expect(self, exit_code, text, *options, agent=None) -> str:
        code, line = self.result(self.begin("--probation=6", *options, agent=agent))
        assert code == exit_code and re.search(text, line), f"{line}\n{self.seen()}"
        return line

    def lines(self) -> list[list[int]]:
        """Return the step, the generation, the rank and the SCALE of each step that was made."""
        texts = (path.read_text() for path in self.out.glob("parts-*.txt"))
        return [[*map(int, line.split())] for text in texts for line in text.split("\n")[:-1]]

    def wait_scale(self, scale, num_steps=3):
        def has_trained():
            return sum(line[3] == scale for line in self.lines()) >= 2 * num_steps

        self.train_until(has_trained, f"code {scale} trains")

    def end(self) -> Run:
        (self.out / "next").write_text(str(self._gate.first_closed + 1))
        (self.out / "next").rename(self.out / "last")
        assert set(self.finish()) == {0}, self.seen()
        return Run.of_agents(self.agents, self.out)

    def assert_bits(self, *first_steps):
        torchrun(SCRIPT, "--out", self.out, *self.arguments, "--plain", *first_steps)
        for rank in range(2):
            final, plain = (torch.load(self.out / f"{n}-{rank}.pt") for n in ("final", "plain"))
            assert len(final) == 4 and all(map(torch.equal, final, plain)), self.seen()


def step_in(line: str) -> int:
    return int(re.search(r"step (\d+)", line)[1])


@pytest.fixture
def start(launcher, tmp_path, capfd):
    return lambda *args, **keywords: UpdatedJob(launcher, tmp_path, capfd, *args, **keywords)


@pytest.mark.parametrize("layout", ["fsdp", slow("ddp")])
def test_good_code_repeats_no_step_and_bad_code_changes_no_bit(start, tmp_path, capfd, layout):
    disk = f"--checkpoint-dir={tmp_path / 'disk'}", "--checkpoint-every=2"
    disk = disk if layout == "fsdp" else ()  # without a directory, a checkpoint has fewer names
    job = start(layout, "--spares=0", "--memory-checkpoint-every=1", *disk)
    job.expect(1, "no source file")
    job.edit(9, tail="def (")
    (options := job.script.with_name("run.yaml")).touch()
    job.expect(1, "run.yaml has changed")
    job.expect(1, "before the train function.*SyntaxError", "--ignore=*.yaml")
    options.unlink()
    assert job.agents[0].ask_status()["generation"] == 0
    job.edit(9, "nan")
    job.expect(1, r"returns to step \d+ .*old code.*not finite")
    job.wait_steps(1)
    job.edit(2)
    line = job.expect(0, "is done")
    assert tools.main(["status", str(job.agents[0].directory / "logs")]) == 0
    assert capfd.readouterr().out.count(line) == 1
    run = job.end()
    job.assert_bits(step_in(line))
    made = Counter((step, rank) for step, _, rank, scale in job.lines() if scale != 9)
    assert set(made.values()) == {1}, run.text()
    assert run.stderr.count(line) == 2, run.text()  # when it happens, and in the report


@pytest.mark.slow
def test_each_kind_of_mistake_is_taken_back_and_nobody_is_blamed(start):
    job = start("ddp", "--replace=no")
    job.edit(9, "hangs early")
    job.expect(1, "not reached .* in 1 s", "--timeout=1")
    mistakes = {
        "raises": "rank 1 raised ZeroDivisionError: a mistake",
        "other shape": "ConfigError",
        "other mesh": "cannot change parallel=",
        "fails in ranks": r"has called sys.exit\(7\)",
        "skips": "left out",
        "overflows": "left out",
        "exits": r"sys.exit\(3\). Use `return`",
        "SIGSEGV": "SIGSEGV",
        "SIGKILL": "interrupted 3 attempts",
    }
    for mistake, text in mistakes.items():
        job.edit(9, mistake)
        job.expect(1, f"old code.*{text}")
        job.wait_steps(1)
    job.edit(9, "hangs")  # in a sleep, which the job takes for work
    job.expect(1, "old code.*rank 1 .*make_mistake", "--timeout=8")
    job.wait_steps(1)
    run = job.end()
    job.assert_bits()
    assert run.world_size == 2
    assert re.search(r"in make_mistake.*(\n    .*)*\n    phases in ms: detect \d", run.stderr), (
        run.text()
    )
    assert not any(map(run.effects, ("ExcludeSlot", "JudgeNode", "MoveRanks", "CountFault")))


@pytest.mark.slow
def test_a_stop_gives_the_probation_up_and_the_end_of_the_training_passes_it(start, tmp_path):
    job = start("fsdp", f"--checkpoint-dir={tmp_path / 'disk'}", "--checkpoint-every=2")
    job.edit(9)
    command = job.begin(ENDLESS_PROBATION)
    job.wait_scale(9)
    job.expect(1, "Try again")
    os.kill(job.agents[0].pid, signal.SIGTERM)
    code, line = job.result(command)
    assert (code, job.agents[0].wait()) == (1, 75) and "was stopped" in line, job.seen()
    assert max(steps_in(tmp_path / "disk")) == step_in(line)
    job.edit(2)  # a stop, an edit and a new start
    job.start_alone()
    job.wait_scale(2)
    job.edit(3)
    command = job.begin(ENDLESS_PROBATION)
    job.wait_scale(3)
    told = job.end().stderr
    assert told.count("has new arguments") == 2 and "other hyperparameters" not in told, told
    code, last_line = job.result(command)
    assert code == 0 and max(steps_in(tmp_path / "disk")) == job.step + 1, job.seen()
    job.assert_bits(step_in(line), step_in(last_line))


@pytest.mark.slow
def test_a_job_without_memory_checkpoints_keeps_its_code(start):
    job = start("ddp", "--memory-checkpoint-every=0", "--spares=0")
    job.edit(9)
    job.expect(1, "no memory checkpoint")
    job.end()
    job.assert_bits()


@pytest.mark.slow
def test_an_update_outlives_its_node_and_two_leaders(start, etcd, launcher):
    """The loss of the first leader is the next fault. The second one is lost in the probation.

    The nodes share no log directory, so a follower has the history only from its leader.
    """
    options = "--nnodes=2:2", "--memory-checkpoint-every=2", "--dashboard=0"
    job = start("fsdp", *options, endpoint=etcd.endpoint)

    def page_of(agent):
        address = re.search(r"shown at (\S+)", agent.stderr)[1]
        with wait_result(urllib.request.urlopen, f"{address}job.json", timeout_s=30) as answer:
            return json.load(answer)

    def leader():
        return next((agent for agent in job.alive if agent.ask_status()["leads"]), None)

    def add_standby():
        agent = job.start()
        wait_until(lambda: "ready, " in str(leader().ask_status()["standby"]), "ready", job.seen)
        return agent

    add_standby(), add_standby()
    wait_until(
        lambda: str(leader().ask_status()["standby"]).count("ready, ") == 2, "ready", job.seen
    )
    job.edit(2)
    job.expect(0, "next fault", "--at-next-fault", "--probation=30", agent=leader())
    job.wait_steps(3)
    assert {(line[1], line[3]) for line in job.lines()} == {(0, 1)}
    lost = [page_of(leader())["node"]]
    job.kill(leader())
    job.wait_scale(2)
    assert "on probation" in leader().ask_status()["update"]
    job.start()  # without a secret, a new node cannot get the old code
    assert job.agents.pop().wait() == 68, job.seen()
    lost.append(page_of(leader())["node"])
    job.kill(leader())
    job.train_until(lambda: "is done" in job.alive[0].ask_status()["update"], "it is done")
    step = step_in(job.alive[0].ask_status()["update"])
    assert job.signal_worker(job.alive[0], signal.SIGKILL)  # its spare must have the new code
    job.wait_steps(3)

    def have_same_history():
        one, other = (page_of(agent)["past"] for agent in job.alive)
        return one and other and one["incidents"] == other["incidents"] and one

    past = wait_until(have_same_history, "both pages have the same incidents", job.seen)
    assert past["incidents"] and f"the journal of node {lost[1]} " in past["missing"][0]
    job.end()
    job.assert_bits(step)
    summary = History(find_journal(str(gather_journals(launcher.base)))).read()
    sites = [site.node for incident in incidents_of(summary) for site in incident.sites]
    assert sites[0] == lost[0], summary_text(summary)  # the second leader may have had no ranks
    assert sites[-1] == past["incidents"][-1]["sites"][0]["node"] and not summary.missing
