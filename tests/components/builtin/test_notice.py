"""The commands for `--notice`: that for Ray, and the example, which gets a server on loopback."""

import json
import re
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

from resilient.core.protocol.model import Outcome
from resilient_run.commands.launch import draining
from resilient_run.core.exit_codes import EXIT_CODES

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
        pages = {"GET /computeMetadata/v1/instance/preempted": flag}
        return pages | maintenance_of(cloud, "NONE", datetime.now(UTC))
    if cloud == "aws":
        pages = {"PUT /latest/api/token": ("X-aws-ec2-metadata-token-ttl-seconds", "60", "abc")}
        if deadline:
            action = json.dumps({"action": "terminate", "time": f"{deadline:%Y-%m-%dT%H:%M:%SZ}"})
            path = "GET /latest/meta-data/spot/instance-action"
            pages[path] = "X-aws-ec2-metadata-token", "abc", action
        return pages
    return azure_pages("Preempt", deadline)


def maintenance_of(cloud: str, kind: str, deadline: datetime) -> Pages:
    if cloud == "gcp":
        path = "GET /computeMetadata/v1/instance/maintenance-event"
        return {path: ("Metadata-Flavor", "Google", kind)}
    if cloud == "aws":
        event = {"Code": kind, "State": "active", "NotBefore": f"{deadline:%d %b %Y %T} GMT"}
        over = {"Code": "system-reboot", "State": "canceled", "NotBefore": "1 Jan 2020 0:00:00 GMT"}
        path = "GET /latest/meta-data/events/maintenance/scheduled"
        return {path: ("X-aws-ec2-metadata-token", "abc", json.dumps([over, event]))}
    return azure_pages(kind, deadline)


def azure_pages(kind: str, deadline: datetime | None) -> Pages:
    events = [{"EventType": kind, "Resources": ["other"], "NotBefore": ""}]
    if deadline:
        when = format_datetime(deadline, usegmt=True)
        events.append({"EventType": kind, "Resources": ["own"], "NotBefore": when})
    texts = {
        "scheduledevents?api-version=2020-07-01": json.dumps({"Events": events}),
        "instance/compute/name?api-version=2021-02-01&format=text": "own",
    }
    return {f"GET /metadata/{path}": ("Metadata", "true", text) for path, text in texts.items()}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cloud", "harmless", "ending"),
    [
        ("aws", "system-maintenance", ["instance-retirement", "system-reboot"]),
        ("gcp", "MIGRATE_ON_HOST_MAINTENANCE", ["TERMINATE_ON_HOST_MAINTENANCE"]),
        ("azure", "Freeze", ["Reboot", "Redeploy"]),
    ],
)
def test_a_failure_no_notice_and_a_notice_differ(cloud, harmless, ending, service) -> None:
    url, pages = service

    def ask() -> tuple[int, str]:
        command = [sys.executable, "-S", EXAMPLE, cloud, "--url", url]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        return done.returncode, done.stdout

    def assert_notice(text_of_gcp: str) -> None:
        code, text = ask()
        assert code == 0 and (text == text_of_gcp if cloud == "gcp" else 1800 < int(text) <= 3600)

    assert ask() == (2, "")
    pages |= pages_of(cloud, None)
    assert ask() == (1, "")
    pages |= maintenance_of(cloud, harmless, deadline := datetime.now(UTC) + timedelta(hours=1))
    assert ask() == (1, "")
    for kind in ending:
        pages |= maintenance_of(cloud, kind, deadline)
        assert_notice("60\n")
    pages |= maintenance_of(cloud, harmless, deadline) | pages_of(cloud, deadline)
    assert_notice("30\n")


def test_skypilot_starts_a_node_again_if_the_job_can_continue() -> None:
    text = EXAMPLE.with_name("skypilot.yaml").read_text()
    (codes,) = re.findall(r"recover_on_exit_codes: (\[.*\])", text)
    outcomes = Outcome.NODE_LOST, Outcome.UNFIT, Outcome.NOT_SAVED, Outcome.DRAINED
    assert json.loads(codes) == [EXIT_CODES[outcome] for outcome in outcomes]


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
