"""What TensorBoard, Kubeflow Trainer and the Grafana dashboard get to see of a job."""

from __future__ import annotations

import asyncio
import http.server
import json
import math
import re
import shutil
import socket
import ssl
import subprocess
import sys
import threading
import urllib.parse
import urllib.request
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil
import pytest

from resilient.errors import ConfigError
from resilient.training.metrics import MetricsLog
from resilient_run.options import KubeflowOptions
from resilient_run.output import exporters
from tests.components.rendezvous.certificates import Authority
from tests.jobs.launcher.harness import Launcher
from tests.jobs.launcher.test_web import OPTIONS
from tests.support.waiting import wait_until
from tests.support.warm import ROOT

SCRIPT = """
import sys, time, torch, resilient

@resilient.train
def main(job):
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    loader = job.loader(torch.randn(40, 4), 2)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for epoch in job.epochs(int(sys.argv[1])):
        for x in loader:
            loss = model(x).square().mean()
            job.log(loss=loss, rank=job.rank)
            time.sleep(0.03)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()

main()
"""
PATH = "/apis/trainer.kubeflow.org/v1alpha1/namespaces/team/trainjobs/gpt/status"
STATUS = {
    "phase": "running", "states": {0: "training"}, "steps": {0: 10}, "total_steps": 200,
    "loss": 0.25, "world_size": 4, "recoveries": 1, "since_s": 1.0,
}  # fmt: skip


def scalars(directory: Path, name: str) -> list[tuple[int, float]]:
    """Return the curve that the reader of TensorBoard finds."""
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    events = EventAccumulator(str(directory)).Reload().Scalars(name)
    return [(event.step, event.value) for event in events]


class Controller(http.server.BaseHTTPRequestHandler):
    """Accepts posts with the current token, as the controller of Kubeflow Trainer does."""

    server: Any

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        is_right = (self.path, self.headers["Authorization"]) == (PATH, self.server.authorization)
        if is_right:
            self.server.posts.append(body["trainerStatus"])
        self.send_response(200 if is_right else 403)
        self.end_headers()


@pytest.fixture
def controller(tmp_path: Path) -> Iterator[Any]:
    authority, token = Authority(tmp_path), tmp_path / "token"
    token.write_text("first\n")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*authority.sign("controller"))
    server: Any = http.server.HTTPServer(("127.0.0.1", 0), Controller)
    server.socket = context.wrap_socket(server.socket, server_side=True)
    url = f"https://127.0.0.1:{server.server_port}{PATH}"
    server.options = KubeflowOptions(url, authority.file, str(token))
    server.posts, server.authorization = [], "Bearer first"
    threading.Thread(target=server.serve_forever, args=(0.02,)).start()
    yield server
    server.shutdown()
    server.server_close()


@pytest.mark.slow
def test_a_job_with_faults_exports_the_curve_of_an_unbroken_job(
    launch: Launcher, controller: Any
) -> None:
    launch.script(SCRIPT)
    unbroken = launch("--nproc-per-node=2", "--tensorboard=unbroken", "script.py", 4)
    options = ["--nproc-per-node=2", "--tensorboard=broken", "--memory-checkpoint-every=10"]
    options += ["--inject=kill:rank=1,step=5"]
    options += [f"--inject=kill:rank={rank},step=37,at=optimizer" for rank in (0, 1)]
    names = [f"KUBEFLOW_TRAINER_SERVER_{name}" for name in ("URL", "CA_CERT", "TOKEN")]
    run = launch(*options, "script.py", 4, env=dict(zip(names, controller.options, strict=True)))
    assert run.wait() == unbroken.wait() == 0, run.stderr
    assert "steps repeated" in run.stderr
    assert scalars(launch.base / "broken", "loss") == scalars(launch.base / "unbroken", "loss")
    assert scalars(launch.base / "broken", "rank") == [(step, 0.5) for step in range(40)]
    assert controller.posts[-1]["progressPercentage"] == 100
    assert controller.posts[-1]["metrics"][0]["name"] == "loss"


def test_tensorboard_gets_each_step_once(tmp_path: Path) -> None:
    def start(name: str) -> tuple[exporters.TensorBoard, MetricsLog]:
        board = exporters.TensorBoard(tmp_path / "board", str(tmp_path / name), print)
        return board, MetricsLog(str(tmp_path / name / "metrics"), print)

    board, log = start("first")
    for step in range(3):
        log.log(step, 0, 0, {"loss": 1})
    board.status = {"steps": {0: 2}}
    board.export(is_last=False)
    assert scalars(tmp_path / "board", "loss") == [(0, 1), (1, 1)], "step 2 is not committed"
    for step in range(1, 5):  # the next generation has returned to step 1
        log.log(step, 1, 0, {"loss": 2})
    path, board._path = board._path, Path("/dev/full")
    with pytest.raises(OSError, match="No space"):
        board.export(is_last=True)
    board._path = path
    board.export(is_last=True)
    board, log = start("second")  # the job is started again, from a checkpoint of step 3
    log.log(3, 0, 0, {"loss": 3, "norm": math.inf})
    board.export(is_last=True)
    assert scalars(tmp_path / "board", "loss") == [(0, 1), (1, 1), (2, 2), (3, 3)]
    assert math.isnan(scalars(tmp_path / "board", "norm")[0][1])


def test_mistakes_with_tensorboard_are_one_line(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ConfigError, match="cannot write to /dev/null/a: Not a directory"):
        exporters.TensorBoard(Path("/dev/null/a"), "", print)
    monkeypatch.setitem(sys.modules, "tensorboard.compat.proto.event_pb2", None)
    with pytest.raises(ConfigError, match="pip install"):
        exporters.TensorBoard(Path("/dev/null/a"), "", print)


def test_kubeflow_gets_the_progress_with_the_current_token(controller: Any) -> None:
    kubeflow = exporters.Kubeflow(controller.options, print)
    for ranks in ({1: "training"}, {}):  # another node takes rank 0
        kubeflow.show(STATUS)
        kubeflow.show({**STATUS, "states": ranks, "steps": dict.fromkeys(ranks, 10)})
        kubeflow.export(is_last=False)
    assert not controller.posts, "only the node with rank 0 posts"
    kubeflow.status, controller.authorization = STATUS, "Bearer second"
    with pytest.raises(OSError, match="403 Forbidden"):
        kubeflow.export(is_last=False)
    Path(controller.options.token_file).write_text("second")
    kubeflow.status = {**STATUS, "steps": {0: 20}, "since_s": 6.0}
    kubeflow.export(is_last=False)
    (post,) = controller.posts
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ", post["lastUpdatedTime"])
    assert (post["progressPercentage"], post["estimatedRemainingSeconds"]) == (10, 90)
    assert {"name": "loss", "value": "0.25"} in post["metrics"]


@pytest.mark.security
def test_a_server_with_another_certificate_gets_no_token(controller: Any, tmp_path: Path) -> None:
    options = controller.options._replace(ca_file=Authority(tmp_path, "other").file)
    kubeflow = exporters.Kubeflow(options, print)
    kubeflow.status = STATUS
    with pytest.raises(ssl.SSLCertVerificationError):
        kubeflow.export(is_last=False)


def test_a_silent_server_does_not_block_the_agent(
    controller: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(exporters, "LAST_EXPORT_S", 0.1)
    said: list[str] = []
    with socket.create_server(("127.0.0.1", 0)) as silent:
        options = controller.options._replace(url=f"https://127.0.0.1:{silent.getsockname()[1]}")
        started = exporters.Exporters(said.append)
        started.start(replace(OPTIONS, kubeflow=options), "")
        started.show(STATUS)
        asyncio.run(started.end(has_succeeded=True))
        assert len(said) == 1 and said[0].endswith("did not end in 0.1 s")
    wait_until(lambda: "could not be updated" in said[-1], "the request fails")


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("prometheus"), reason="needs the program prometheus")
def test_prometheus_answers_every_query_of_the_dashboard(launch: Launcher, tmp_path: Path) -> None:
    launch.script(SCRIPT)
    run = launch(
        "--nproc-per-node=2", "--metrics=0", "--inject=kill:rank=1,step=5", "script.py", 999
    )
    (target,) = wait_until(lambda: re.findall(r"http://(\S+)/metrics", run.stderr), "the address")
    config = (ROOT / "examples/prometheus.yml").read_text()
    (tmp_path / "prometheus.yml").write_text(
        config.replace("localhost:9400", target).replace("15s", "1s")
    )
    dashboard = json.loads((ROOT / "examples/grafana.json").read_text())
    log = tmp_path / "prometheus.log"
    command = ["prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=data"]
    with open(log, "w") as file:
        server = subprocess.Popen(
            [*command, "--web.listen-address=127.0.0.1:0"], cwd=tmp_path, stderr=file
        )

    def wait_result(query: str) -> Any:
        def ask() -> Any:
            url = f"http://{address}/api/v1/query?query={urllib.parse.quote(query)}"
            with urllib.request.urlopen(url, timeout=10) as answer:
                return json.load(answer)["data"]["result"]

        return wait_until(ask, f"a result of {query}")

    try:
        wait_until(lambda: "Server is ready" in log.read_text(), "Prometheus is ready")
        sockets = psutil.Process(server.pid).net_connections()  # old releases do not log the port
        (address,) = [f"127.0.0.1:{its.laddr.port}" for its in sockets if its.status == "LISTEN"]
        variable = dashboard["templating"]["list"][1]["query"]
        ((metric, label),) = re.findall(r"label_values\((\w+), (\w+)\)", variable)
        job = wait_result(metric)[0]["metric"][label]
        assert run.logs.name.startswith(job), "the label is the id of the job"
        results = {
            panel["title"]: wait_result(
                target["expr"].replace("$job", job).replace("$__rate_interval", "1m")
            )
            for panel in dashboard["panels"]
            for target in panel["targets"]
        }
        (fault,) = results["Faults by cause"]
        assert (fault["metric"], fault["value"][1]) == ({"cause": "died"}, "1")
    finally:
        server.kill()
        server.wait()
