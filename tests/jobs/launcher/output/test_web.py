"""`--dashboard` and `--metrics`: what is served, and to whom."""

import asyncio
import json
import os
import re
import signal
import socket
import sys
import time
import urllib.request
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from resilient.errors import ConfigError
from resilient_run.commands import run as run_command
from resilient_run.core.rendezvous_options import RendezvousOptions
from resilient_run.options import Options
from resilient_run.output import web
from resilient_run.output.metrics import Metrics
from resilient_run.report.as_json import summary_to_json
from resilient_run.report.journal import read_journal
from resilient_run.report.summarizer import summarize
from tests.jobs.launcher.harness import Launcher
from tests.jobs.launcher.workers.test_managed import FAKE, wait_spare, wait_started, wait_step
from tests.support.calls import wait_result
from tests.support.waiting import ENDLESS_S, wait_for, wait_until, wait_until_async
from tests.support.warm import WarmServer

ANY: Any = None
OPTIONS = Options(ANY, ANY, 1, ANY, ANY, "id", dashboard=("127.0.0.1", 0))


def test_the_page_and_the_metrics_agree_with_the_journal(
    launch: Launcher, warm: WarmServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    fork, main = warm.fork, "tests.jobs.launcher.output.lingering:main"
    monkeypatch.setattr(warm, "fork", lambda _, *rest, **more: fork(main, *rest, **more))
    run = launch("--nproc-per-node", 2, "--dashboard", 0, "--metrics", 0, FAKE)
    first = wait_started(run, 0, 2)
    wait_until(lambda: "/metrics\n" in run.stderr, "the addresses", run._seen)
    (address,) = re.findall(r"shown at (http://127.0.0.1:\d+)/\n", run.stderr)
    assert f"{address}/metrics\n" in run.stderr

    def ask(path: str) -> str:
        with wait_result(urllib.request.urlopen, address + path, timeout_s=10) as answer:
            text: str = answer.read().decode()
            return text

    def job() -> dict[str, Any]:
        value: dict[str, Any] = json.loads(ask("/job.json"))
        return value

    assert "<title>Training job</title>" in ask("/")
    wait_spare(run)
    wait_step(run, 10)
    os.kill(first[1]["pid"], signal.SIGKILL)
    wait_started(run, 1, 2)
    training = {"0": "training", "1": "training"}
    wait_until(lambda: job()["now"]["states"] == training, "both ranks train", job)
    assert job()["now"]["steps"]["0"] == 10
    (launch.base / "finish").touch()
    past = wait_until(lambda: (past := job()["past"]) and past["outcome"] and past, "the outcome")
    lines = re.findall(r"^resilient_(\w+){(.*?)} (.*)$", ask("/metrics"), re.MULTILINE)
    (launch.base / "read").touch()
    assert run.wait() == 0, run.stderr

    summary = summarize(read_journal(str(run.logs / "journal.jsonl")))
    expected = json.loads(json.dumps(summary_to_json(summary)))
    assert {name: past[name] for name in expected} == expected
    assert past["outcome"] == "done" and len(past["incidents"]) == 1
    metrics = {
        (name, re.sub('job=".*?",|node=".*?",?', "", labels)): float(value)
        for name, labels, value in lines
    }
    assert metrics["generation", ""] == 1 and metrics["steps_total", ""] == 10
    assert metrics["failures_total", 'cause="died",'] == 1
    for phase in ("stop", "communicate", "restore", "first step"):
        lost_s = metrics["lost_seconds_total", f'phase="{phase}"']
        assert lost_s == summary.lost_by_phase[phase]


def test_the_metrics_show_how_a_rank_spends_its_steps() -> None:
    now = {"generation": 0, "states": {2: "training"}, "steps": {2: 7}, "last_step_s": {2: 0.1}}
    phases = {"data": 0.002, "compute": 0.05, "wait": 0.125}
    use = {"num_waits": 9, "num_errors": 2, "waited_s": 1.5, "num_restarts": 3}
    now["services"] = {"reward": use}
    _, text = Metrics("job", "n0").render(None, {**now, "work": {2: phases}})
    for name, value in (("waits", 9.0), ("errors", 2.0), ("seconds", 1.5), ("restarts", 3.0)):
        labels = 'job="job",node="n0",service="reward"'
        assert f"resilient_service_{name}_total{{{labels}}} {value}\n" in text.decode()
    for phase, seconds in phases.items():
        labels = f'job="job",node="n0",phase="{phase}",rank="2"'
        assert f"resilient_rank_step_seconds{{{labels}}} {seconds}\n" in text.decode()


def test_a_port_that_is_taken_is_one_line(launch: Launcher) -> None:
    launch.script("print('it ran')\n")
    with socket.create_server(("127.0.0.1", 0)) as busy:
        port = busy.getsockname()[1]
        run = launch("--metrics", port, "script.py")
        assert run.wait() == 2 and run.stdout == ""
    assert run.stderr == (
        f"resilient-run: error: --metrics: cannot listen on 127.0.0.1:{port}: "
        "Address already in use\n"
    )


def test_mistakes_in_the_options_are_one_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def address(text: str) -> tuple[str, int] | None:
        return run_command.parse([f"--metrics={text}", f"--log-dir={tmp_path}", __file__]).metrics

    assert address("8080") == ("127.0.0.1", 8080)
    assert address("[::]:80") == ("::", 80)
    for text in ("http", "10.0.0.1", "::1", ":80", "65536"):
        with pytest.raises(ConfigError, match="HOST:PORT"):
            address(text)
    monkeypatch.setitem(
        sys.modules, "resilient_run.output.metrics", None
    )  # as without prometheus-client
    options = replace(OPTIONS, dashboard=None, metrics=("127.0.0.1", 0))
    server = web.Web(options, str(tmp_path / "journal.jsonl"), dict, print)
    with pytest.raises(ConfigError, match="pip install prometheus-client"):
        asyncio.run(server.start())


def test_the_end_waits_until_an_open_page_has_asked_again(tmp_path: Path) -> None:
    """A page asks once a second."""
    server = web.Web(OPTIONS, str(tmp_path / "journal.jsonl"), dict, print)
    began_s = time.monotonic()
    server._asked_s = began_s + ENDLESS_S  # this stays recent, however late the next line runs
    asyncio.run(wait_for(server.end(), 10))
    assert time.monotonic() - began_s > 1


@pytest.mark.security
def test_the_server_answers_local_readers_only_and_cannot_be_held_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(web, "MAX_CONNECTIONS", 3)
    monkeypatch.setattr(web, "CONNECTION_TIMEOUT_S", ENDLESS_S)
    said: list[str] = []
    server = web.Web(OPTIONS, str(tmp_path / "journal.jsonl"), dict, said.append)

    async def ask(request: str) -> str:
        reader, writer = await asyncio.open_connection("127.0.0.1", int(said[0][-6:-1]))
        writer.write(request.encode())
        try:
            return (await reader.read()).decode()
        except ConnectionError:
            return ""
        finally:
            writer.close()

    async def run() -> None:
        await server.start()
        for host in ("localhost:9", "127.0.0.1", "[::1]:80", "LOCALHOST"):
            answer = await ask(f"GET / HTTP/1.1\r\nHost: {host}\r\n\r\n")
            assert answer.startswith("HTTP/1.1 200 OK\r\n") and answer.endswith("</html>\n")
        for hosts in ("Host: evil.example", "Host: 127.0.0.1.evil.example", "A: b",
                      "Host: localhost\r\nHost: evil.example", "Host: 10.0.0.1"):  # fmt: skip
            answer = await ask(f"GET /job.json HTTP/1.1\r\n{hosts}\r\n\r\n")
            assert answer.startswith("HTTP/1.1 403 "), hosts
        for first, status in (("GET /../journal.jsonl", 404), ("GET /metrics", 404),
                              ("POST /", 405), ("", 405)):  # fmt: skip
            answer = await ask(f"{first} HTTP/1.1\r\nHost: localhost\r\n\r\n")
            assert answer.startswith(f"HTTP/1.1 {status} "), first
        assert (await ask("A" * 20_000)).startswith("HTTP/1.1 400 ")
        silent = [asyncio.ensure_future(ask("GET /")) for _ in range(3)]
        await wait_until_async(lambda: len(server._connections) == 3, "three silent connections")
        assert await ask("GET / HTTP/1.1\r\nHost: localhost\r\n\r\n") == "", "one too many"
        for task in silent:
            task.cancel()
        await wait_until_async(lambda: not server._connections, "they are closed")
        monkeypatch.setattr(web, "CONNECTION_TIMEOUT_S", 0.05)
        assert await ask("GET /") == ""
        await server.end()

    asyncio.run(run())


@pytest.mark.security
def test_a_flood_of_connections_takes_only_a_few_descriptors(tmp_path: Path) -> None:
    """An agent of a job on one node may have no more than 1,024."""
    said: list[str] = []
    server = web.Web(OPTIONS, str(tmp_path / "journal.jsonl"), dict, said.append)

    async def run() -> None:
        await server.start()
        with ExitStack() as held:
            address = ("127.0.0.1", int(said[0][-6:-1]))
            for _ in range(500):
                sock = held.enter_context(socket.socket())
                sock.setblocking(False)
                sock.connect_ex(address)
            counts = []
            for _ in range(100):
                counts.append(len(os.listdir("/proc/self/fd")))
                await asyncio.sleep(0)
            assert web.MAX_CONNECTIONS <= max(counts) - counts[0] <= 2 * web.MAX_CONNECTIONS
        await server.end()

    asyncio.run(run())


@pytest.mark.security
@pytest.mark.parametrize("option", ["metrics", "dashboard"])
def test_strangers_are_not_told_how_to_join(tmp_path: Path, option: str) -> None:
    """Both can show the id. Without a secret, it is enough to join the job."""
    said: list[str] = []

    def start(secret: bytes) -> None:
        meeting = RendezvousOptions("c10d", "id", secret=secret)
        options = replace(
            OPTIONS, **{"dashboard": None, option: ("0.0.0.0", 0)}, rendezvous=meeting
        )

        async def run() -> None:
            server = web.Web(options, str(tmp_path / "journal.jsonl"), dict, said.append)
            try:
                await server.start()
            finally:
                await server.end()

        asyncio.run(run())

    with pytest.raises(ConfigError, match=f"^--{option} .* Remove secret=none"):
        start(b"")
    assert said == []
    start(b"a long secret")
    assert " at http://0.0.0.0:" in said[0]
