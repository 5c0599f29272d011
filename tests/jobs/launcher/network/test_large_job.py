"""What the leader of a large job writes to its journal and to the rendezvous grows linearly."""

import sys
from pathlib import Path

import pytest

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Config
from resilient_run.core.decisions.cluster import leader
from resilient_run.core.decisions.cluster import log as ch
from resilient_run.core.journal.lines import VERSION, Header
from resilient_run.core.journal.writer import JournalWriter
from resilient_run.core.rendezvous import codec
from resilient_run.report.journal import read_journal
from resilient_run.report.summarizer import summarize
from tests.support import commands
from tests.support.waiting import ENDLESS_S
from tests.support.warm import ROOT

NUM_SLOTS = 8


def start(num_nodes: int, directory: Path) -> tuple[int, int]:
    """Let a leader start the workers. Return the bytes of its journal and of its records."""
    config, names = Config(min_nodes=num_nodes, max_nodes=num_nodes), map(str, range(num_nodes))
    changes: list[ch.Change] = [ch.LeaderChanged("0", 1)]
    for name in names:
        joined = ev.NodeJoined(name, NUM_SLOTS, 1, term=1)
        changes += ch.NodeArrived(name, 1, NUM_SLOTS), ch.Reported(name, 1, 1, joined)
    directory.mkdir()
    journal, num_written = JournalWriter(str(directory), print), 0
    journal.begin(Header(VERSION, config, 0.0, 0.0))
    state = leader.initial(config, "0", 1)
    events: list[leader.LeaderEvent] = [leader.ChangeBatch(tuple(changes))]
    while events:
        decision = leader.step(state, events.pop(), 0.0)
        state = decision.state
        for event, inner in decision.decisions:
            journal.add(0.0, event, inner)
        for effect in decision.effects:
            if isinstance(effect, leader.Write):
                num_written += len(codec.encode(effect.record))
                events.append(leader.Written())
            elif isinstance(effect, ev.OpenStore):
                events.append(leader.Local(ev.StoreOpened(effect.generation, "host", 1)))
    journal.close()
    read = read_journal(journal.path)
    effects = [type(effect) for record in read.records for effect in record.effects]
    assert effects.count(ev.StartWorker) == NUM_SLOTS * num_nodes
    assert summarize(read).world_size == NUM_SLOTS * num_nodes
    return Path(journal.path).stat().st_size, num_written


def test_the_start_of_a_job_writes_its_plan_once(tmp_path: Path) -> None:
    small, large = start(100, tmp_path / "small"), start(1000, tmp_path / "large")
    assert large[0] < 11 * small[0] and large[1] < 12 * small[1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "options", "row"),
    [
        ("many_nodes", ["--nodes=4", f"--timeout={ENDLESS_S}"], "| 4 | recovery |"),
        ("real_leader", ["--nodes=200", "--healthy=1"], "| 200 |"),
    ],
    ids=["many_nodes", "real_leader"],
)
def test_the_benchmarks_of_many_nodes_run(name: str, options: list[str], row: str) -> None:
    command = [sys.executable, "-m", f"bench.scale.{name}", *options]
    done = commands.run(command, cwd=ROOT, capture_output=True, text=True, timeout_s=90)
    assert done.returncode == 0 and row in done.stdout, done.stderr
