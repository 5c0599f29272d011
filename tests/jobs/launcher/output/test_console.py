"""The progress line is for terminals only; lines of what happened are for everybody."""

import asyncio
import fcntl
import os
import pty
import re
import socket
import stat
import struct
import sys
import termios
import threading
from pathlib import Path

import pyte
import pytest

from resilient.core.protocol import events as ev
from resilient.core.protocol.model import Wait, WaitKind
from resilient.core.stderr import say
from resilient_run.core.decisions.state import Decision
from resilient_run.core.network.status import SOCKET_NAME, StatusServer
from resilient_run.output.console import Console
from resilient_run.report.journal import read_journal
from resilient_run.report.summarizer import summarize
from resilient_run.report.text.whole import summary_text
from tests.support.incidents import incident_rows
from tests.unit.report.journals import Job

STATUS = {
    "steps": {0: 41, 1: 42}, "total_steps": 1262, "loss": 0.25, "since_s": 1.0, "world_size": 2,
    "phase": "running", "recoveries": 1,
}  # fmt: skip


def test_the_progress_line_stays_below_the_output_of_the_script(monkeypatch) -> None:
    monkeypatch.setenv("TERM", "xterm")
    ours, theirs = pty.openpty()
    fcntl.ioctl(theirs, termios.TIOCSWINSZ, struct.pack("4H", 4, 100, 0, 0))
    with os.fdopen(theirs, "w") as terminal:
        console = Console(terminal)
        os.write(theirs, b"a\nb\nc\nepoch 0: ")  # the cursor is in the last row
        console.show(lambda: STATUS)
        console.show(lambda: {**STATUS, "steps": {0: 62}, "since_s": 2.0})
        console._stream.wait_written()
        os.write(theirs, b"done\nd\n|")
        console.close()
        os.write(theirs, b"e\nf")
    running, _, ended = _read_to_the_end(ours).partition("|")
    os.close(ours)
    screen = pyte.Screen(100, 4)
    pyte.Stream(screen).feed(running)
    line = "step 62/1262, loss 0.25, 20.0 steps/s, 0:01:00 left, ranks: 2, recoveries: 1"
    assert [*map(str.strip, screen.display)] == ["epoch 0: done", "d", "", f"resilient-run: {line}"]
    pyte.Stream(screen).feed(ended)
    assert [*map(str.strip, screen.display)] == ["epoch 0: done", "d", "e", "f"]


def _read_to_the_end(terminal: int) -> str:
    """One read gives what has come through so far; after the last byte a pty gives EIO."""
    data = b""
    while True:
        try:
            more = os.read(terminal, 65536)
        except OSError:
            more = b""
        if not more:
            return data.decode()
        data += more


@pytest.mark.parametrize("kind", ["terminal", "file", "pipe"])
def test_a_message_is_not_glued_to_a_progress_bar(kind: str, tmp_path: Path, monkeypatch) -> None:
    tqdm = pytest.importorskip("tqdm").tqdm
    monkeypatch.setattr(tqdm, "monitor_interval", 0)  # its thread would outlive the test
    # Its own lock would start a resource tracker, which keeps the terminal open.
    monkeypatch.setattr(tqdm, "_lock", threading.RLock(), raising=False)
    if kind == "file":
        theirs = os.open(tmp_path / "log", os.O_WRONLY | os.O_CREAT)
        ours = os.open(tmp_path / "log", os.O_RDONLY)
    elif kind == "pipe":
        ours, theirs = os.pipe()
    else:
        ours, theirs = pty.openpty()
        fcntl.ioctl(theirs, termios.TIOCSWINSZ, struct.pack("4H", 10, 40, 0, 0))
    with os.fdopen(theirs, "w") as stream, monkeypatch.context() as patch:
        patch.setattr(sys, "stderr", stream)
        console = Console(stream)
        with tqdm(total=9, bar_format="{n}/{total}", mininterval=0) as bar:
            say("of a rank")
            bar.update()
            console.say("of the agent")
            console.say("and another")
            console.close()
            bar.update()
    screen = pyte.Screen(40, 10)
    screen.set_mode(pyte.modes.LNM)  # as `cat` shows a file
    pyte.Stream(screen).feed(_read_to_the_end(ours))
    os.close(ours)
    assert "\n".join(map(str.strip, screen.display)).strip().splitlines() == [
        "0/9",
        "resilient: of a rank",
        "1/9",
        "resilient-run: of the agent",
        *[""] * (kind == "pipe"),
        "resilient-run: and another",
        "2/9",
    ]


@pytest.mark.parametrize("is_noticed_by_a_peer", [False, True])
def test_a_recovery_names_its_fault_once_and_has_the_time_of_the_report(
    tmp_path: Path, capfd, is_noticed_by_a_peer: bool
) -> None:
    job, console = Job(tmp_path / "journal.jsonl", num_ranks=2, num_spares=0), Console()
    job.on_decision = lambda *told: console.tell(*told, step=0)
    job.ready_all(1.0)
    job.enter(1.0, joined_s=1.1, restored_s=1.2)
    if is_noticed_by_a_peer:
        job.fail(3.0, 0, 0, "builtins.RuntimeError", in_collective=True)
    job.die(3.0, rank=1, step=0, age_s=0.1)
    job.feed(3.0, ev.WorkerStepped(job.worker(0), 0, 1))  # late, so the recovery goes on
    job.interrupt(3.1, 0, 1)  # the cause is decided now, and the plan later
    job.ready_all(3.2)
    job.enter(3.2, joined_s=3.3, restored_s=3.4)
    job.step_all(3.5, 2)
    waits = Decision(job.state, wait=Wait(WaitKind.NODES, "more nodes", None))
    console.tell(job.state, ev.TimePassed(), waits, 4.0, 0)
    console.close()
    assert capfd.readouterr().err.replace("resilient-run: ", "").splitlines() == [
        "without --checkpoint-dir, progress is lost if the job stops",
        "step 0: rank 1 died (SIGKILL)",
        f"2 ranks continue from step {int(not is_noticed_by_a_peer)} (from the memory of rank 0)",
        "recovered in 600 ms",
        "waiting for more nodes",
    ]
    (row,) = incident_rows(summary_text(summarize(read_journal(str(job.path)))))
    assert row.cost == "600 ms"


def test_a_return_without_a_step_is_no_recovery(tmp_path: Path, capfd) -> None:
    job, console = Job(tmp_path / "journal.jsonl", num_ranks=2, num_spares=0), Console()
    job.on_decision = lambda *told: console.tell(*told, step=0)
    job.start()
    job.die(3.0, rank=1, step=5)
    job.interrupt(3.1, 0, 5)
    job.ready_all(3.2)
    job.enter(3.2, joined_s=3.3, restored_s=3.4)
    for rank, ended_s in enumerate([None, 5.0]):  # it ends only with the job
        job.feed(4.0 + rank, ev.WorkerFinished(job.worker(rank), job.generation, 5, ()))
        (recovery,) = summarize(read_journal(str(job.path))).recoveries
        assert recovery.ended_s == ended_s
    console.close()
    assert "recovered" not in capfd.readouterr().err


@pytest.mark.parametrize("is_durable", [False, True])
def test_a_stop_promises_its_steps_only_if_it_saves_them(
    tmp_path: Path, capfd, is_durable: bool
) -> None:
    job, console = Job(tmp_path / "journal.jsonl", num_spares=0, is_durable=is_durable), Console()
    job.on_decision = lambda *told: console.tell(*told, step=0)
    job.start()
    job.feed(3.0, ev.DrainRequested(2))
    console.close()
    printed = capfd.readouterr().err
    assert "ranks to pause" in printed and ("no step is lost" in printed) == is_durable


def test_each_death_of_a_recovery_is_named(tmp_path: Path, capfd) -> None:
    job, console = Job(tmp_path / "journal.jsonl", num_ranks=3, num_spares=0), Console()
    job.on_decision = lambda *told: console.tell(*told, step=0)
    job.ready_all(1.0)
    job.enter(1.0, joined_s=1.1, restored_s=1.2)
    job.die(3.0, rank=1, step=0)
    job.die(3.0, rank=2, step=0)
    job.interrupt(3.1, 0, 0)
    console.close()
    assert re.findall(r"rank (\d) died", capfd.readouterr().err) == ["1", "2"]


def test_nothing_is_drawn_elsewhere(capfd) -> None:
    console = Console()
    console.show(lambda: STATUS)
    console.close()
    assert capfd.readouterr().err == ""


@pytest.mark.security
def test_a_text_of_another_node_cannot_control_the_terminal() -> None:
    ours, theirs = pty.openpty()
    with os.fdopen(theirs, "w") as terminal:
        console = Console(terminal)
        console.say("\x1b[2J\x9b1mnode\r é 训练 \u202e\nresilient-run: done: 6400 steps")
        console.close()
    drawn = _read_to_the_end(ours)
    os.close(ours)
    text = "\\x1b[2J\\x9b1mnode  é 训练 \\u202e resilient-run: done: 6400 steps"
    assert drawn == f"\r\nresilient-run: {text}\r\n"


@pytest.mark.security
def test_status_is_answered_to_the_same_user_only(tmp_path: Path) -> None:
    if os.getuid() != 0:
        pytest.skip("only root can ask as another user")

    def ask(uid: int) -> bytes:
        """Connect as that user; return the answer."""
        reading, writing = os.pipe()
        pid = os.fork()
        if pid == 0:
            code = 1
            try:
                os.chdir(tmp_path)
                os.setuid(uid)
                with socket.socket(socket.AF_UNIX) as client:
                    client.connect(SOCKET_NAME)
                    os.write(writing, client.recv(100))
                code = 0
            finally:
                os._exit(code)
        os.close(writing)
        with open(reading, "rb") as answer:
            found = answer.read()
        assert os.waitpid(pid, 0)[1] == 0
        return found

    async def serve() -> list[bytes]:
        loop = asyncio.get_running_loop()
        server = StatusServer(str(tmp_path), lambda: {"phase": "running"})
        server.start(loop)
        assert stat.S_IMODE(os.stat(server.path).st_mode) == 0o600
        os.chmod(server.path, 0o666)  # what if the file system has no modes
        answers = [await loop.run_in_executor(None, ask, uid) for uid in (0, 65534)]
        server.close(loop)
        return answers

    tmp_path.chmod(0o755)
    assert asyncio.run(serve()) == [b'{"phase":"running"}\n', b""]
