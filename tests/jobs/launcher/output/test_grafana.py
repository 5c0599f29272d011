"""The Grafana dashboard of the examples works with a real Prometheus."""

import json
import re
import shutil
import subprocess
import urllib.parse
import urllib.request
from pathlib import Path
from typing import Any

import psutil
import pytest

from tests.jobs.launcher.harness import Launcher
from tests.support import calls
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
            job.log(loss=loss)
            time.sleep(0.03)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()

main()
"""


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
            with calls.wait_result(urllib.request.urlopen, url, timeout_s=10) as answer:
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
