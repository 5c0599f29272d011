"""The commands for `--notice`: that for Ray, and the example, which gets a server on loopback."""

from __future__ import annotations

import json
import subprocess
import sys
import threading
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from types import SimpleNamespace

import pytest

from resilient_run.commands.launch import draining

EXAMPLE = Path(__file__).parents[3] / "examples" / "spot" / "notice.py"
Pages = dict[str, tuple[str, str, str]]
"""For each request, the header that it needs with its value, and the answer."""


@pytest.fixture
def service() -> Iterator[tuple[str, Pages]]:
    pages: Pages = {}

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            name, value, text = pages.get(f"{self.command} {self.path}", ("", "", ""))
            self.send_response(404 if not name else 200 if self.headers[name] == value else 401)
            self.end_headers()
            self.wfile.write(text.encode())

        do_PUT = do_GET

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield f"http://127.0.0.1:{server.server_port}", pages
        server.shutdown()


def pages_of(cloud: str, deadline: datetime | None) -> Pages:
    if cloud == "gcp":
        flag = "Metadata-Flavor", "Google", "TRUE" if deadline else "FALSE"
        return {"GET /computeMetadata/v1/instance/preempted": flag}
    if cloud == "aws":
        pages = {"PUT /latest/api/token": ("X-aws-ec2-metadata-token-ttl-seconds", "60", "abc")}
        if deadline:
            action = json.dumps({"action": "terminate", "time": f"{deadline:%Y-%m-%dT%H:%M:%SZ}"})
            path = "GET /latest/meta-data/spot/instance-action"
            pages[path] = "X-aws-ec2-metadata-token", "abc", action
        return pages
    events = [{"EventType": "Preempt", "Resources": ["other"], "NotBefore": ""}]
    if deadline:
        when = format_datetime(deadline, usegmt=True)
        events.append({"EventType": "Preempt", "Resources": ["own"], "NotBefore": when})
    texts = {
        "scheduledevents?api-version=2020-07-01": json.dumps({"Events": events}),
        "instance/compute/name?api-version=2021-02-01&format=text": "own",
    }
    return {f"GET /metadata/{path}": ("Metadata", "true", text) for path, text in texts.items()}


@pytest.mark.parametrize("cloud", ["aws", "gcp", "azure"])
def test_a_failure_no_notice_and_a_notice_differ(cloud: str, service: tuple[str, Pages]) -> None:
    url, pages = service

    def ask() -> tuple[int, str]:
        command = [sys.executable, "-S", EXAMPLE, cloud, "--url", url]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        return done.returncode, done.stdout

    assert ask() == (2, "")
    pages |= pages_of(cloud, None)
    assert ask() == (1, "")
    pages |= pages_of(cloud, datetime.now(UTC) + timedelta(hours=1))
    code, text = ask()
    assert code == 0 and (text == "30\n" if cloud == "gcp" else 1800 < int(text) <= 3600)


@pytest.mark.parametrize(
    ("deadline_s", "own", "code", "text"),
    [
        (None, None, 1, ""),
        (None, "echo 7 # of the user", 0, "7"),
        (0.0, "false", 0, ""),
        (1.0, None, 0, "0.0"),
        (4600.0, "echo 7", 0, "3600.0"),
        (OSError("no answer"), None, 2, "Ray does not tell its draining nodes"),
        (OSError("no answer"), "echo 7 # of the user", 0, "7"),
    ],
)
def test_a_draining_node_of_ray_has_a_notice(deadline_s, own, code, text, monkeypatch) -> None:
    monkeypatch.setattr(draining, "EVERY_S", 0.001)
    monkeypatch.setattr(draining, "time", SimpleNamespace(time=lambda: 1000.0))
    questions = threading.Semaphore(0)

    def ask() -> float | None:
        questions.release()
        if isinstance(deadline_s, Exception):
            raise deadline_s
        return deadline_s

    with draining.notice_command(ask, own) as command:
        assert questions.acquire() and questions.acquire()  # the first answer is written
        done = subprocess.run(["sh", "-c", command], capture_output=True, text=True, check=False)
    assert (done.returncode, (done.stdout + done.stderr).strip().partition(":")[0]) == (code, text)
