"""The same command under torchrun and under `resilient-run`: the ranks must see the same."""

import json
import os
import re
import shlex
import signal
import sys
from pathlib import Path
from typing import Any

import pytest
import torch

from resilient_run.commands import run
from resilient_run.core import rendezvous_options
from resilient_run.core.network import nccl_files
from resilient_run.ext.machines.node_testing.variables import of_network
from tests.components.rendezvous.etcd.etcd_server import free_port
from tests.jobs.launcher.harness import Launcher, Run, children_of
from tests.jobs.launcher.workers.test_managed import FAKE, wait_spare, wait_started
from tests.support.forms import slow
from tests.support.waiting import wait_until

MACHINES = "tests.jobs.launcher.commands.machines"
CORES = sorted(os.sched_getaffinity(0))
SHOW = """
import json, os, sys
seen = {"argv": sys.argv[1:], "cores": sorted(os.sched_getaffinity(0)), "name": __name__}
print("seen " + json.dumps({**seen, **os.environ}) + "\\n", end="", flush=True)
"""
STATIC = "--nnodes=2 --master-addr=127.0.0.1 --master-port={port} --rdzv-conf=timeout=800,rank=5"
C10D = (
    "--nnodes=1:2 --rdzv-backend=c10d --rdzv-endpoint=127.0.0.1:{port} --local-addr=127.0.0.1 "
    "--rdzv-id=job --rdzv-conf=join_timeout=700,last_call_timeout=700,close_timeout=700,"
    "heartbeat_timeout=700,keep_alive_interval=700,keep_alive_max_attempt=2,read_timeout=700,"
    "cas_backoff_max_seconds=0.1,store_type=tcp,is_host="
)
EXIT_BARRIER = "--exit-barrier-timeout=9 " if torch.__version__ >= "2.16.0.dev0" else ""
COMMANDS = {
    # The node that starts first gets the name that comes first, which must not decide its ranks.
    "static": [
        f"{STATIC} --node-rank=1 --role=critic show.py",
        f"{STATIC} --node-rank=0 --nproc-per-node=2 --signals-to-handle=SIGTERM,SIGINT show.py",
    ],
    "c10d": [f"{C10D}1 --max-restarts=3 -m show a", f"{C10D}0 --max-restarts=3 -m show a"],
    "logs": [
        "--standalone --nproc-per-node=3 --virtual-local-rank --log-dir={logs} "
        "--logs-specs=default --redirects=2 --tee=1 --local-ranks-filter=0,2 "
        "--duplicate-stdout-filters=seen --duplicate-stderr-filters=seen --monitor-interval=0.2 "
        f"--event-log-handler=null {EXIT_BARRIER}"
        "--shutdown-timeout=7 --no-python {python} show.py --device=${{local_rank}}"
    ],
    "numa": [
        "--nproc-per-node=2 --numa-binding=node --run-path --start-method=fork show.py "
        "--device=${{local_rank}}"
    ],
}
"""The commands of each job, one for each node."""
VARIABLES = {
    "CUDA_VISIBLE_DEVICES": "4,5,6",
    "TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE": "${role_name}/${rank}/${local_rank}:",
}
ONLY_OURS = re.compile(r"RESILIENT_\w+|CUDA_DEVICE_ORDER|(GLOO|TP|NCCL)_SOCKET_IFNAME")
"""The further variables of our ranks. docs/operate/multi-node.md lists all differences."""
OF_EACH_RUN = ("MASTER_PORT", "TORCHELASTIC_ERROR_FILE")


def start(launch: Launcher, launcher: str, command: str, **variables: str) -> Run:
    return launch.call(
        f"{MACHINES}:with_two_sockets", launcher, shlex.split(command), env=variables
    )


def seen_under(launch: Launcher, launcher: str, job: str) -> list[dict[str, Any]]:
    """Return what each rank on the console has seen, and the files of its logs."""
    logs, runs = launch.base / launcher, []
    values = {"port": free_port(), "logs": logs, "python": sys.executable}
    for command in COMMANDS[job]:
        runs.append(start(launch, launcher, command.format(**values), **VARIABLES))
        if launcher != "torchrun":
            wait_until(lambda: runs[-1].status is not None or children_of(runs[-1].pid), "a name")
    found = []
    for agent in runs:
        assert agent.wait() == 0, agent.stderr
        files = sorted(str(path).partition("attempt_0/")[2] for path in logs.rglob("*/std*.log"))
        for prefix, text in re.findall(r"^(.*)seen (\{.*)", agent.stdout, re.M):
            seen = {"prefix": prefix, "files": files, **json.loads(text)}
            seen |= {name: bool(seen[name]) for name in OF_EACH_RUN}
            if len(runs) == 1:  # each launcher makes up an id, and has its name for this machine
                seen |= {name: bool(seen[name]) for name in ("TORCHELASTIC_RUN_ID", "MASTER_ADDR")}
            found.append({name: seen[name] for name in seen if not ONLY_OURS.fullmatch(name)})
    return sorted(found, key=lambda seen: seen["RANK"])


@pytest.mark.parametrize("job", ["static", slow("c10d"), slow("logs"), slow("numa")])
def test_ranks_see_what_they_see_under_torchrun(launch: Launcher, job: str) -> None:
    if job == "numa" and len(CORES) < 2:
        pytest.skip("needs two cores")
    launch.script(SHOW, "show.py")
    expected = seen_under(launch, "torchrun", job)
    assert len(expected) >= 2
    assert seen_under(launch, "resilient-run", job) == expected


def test_the_commands_have_each_option_and_each_key_of_torchrun() -> None:
    from torch.distributed.elastic import rendezvous
    from torch.distributed.run import get_args_parser

    words = set(re.split("[ ,=]", " ".join(map(" ".join, COMMANDS.values()))))
    options = [its.option_strings for its in get_args_parser()._actions if its.option_strings]
    missing = {names[-1].replace("_", "-") for names in options if words.isdisjoint(names)}
    # The first two start no job. Torch 2.13 has only the variable of the last one.
    assert missing <= {"--help", "--print-completion", "--log-line-prefix-template"}
    modules = "c10d_rendezvous_backend.py", "dynamic_rendezvous.py", "static_tcp_rendezvous.py"
    source = "".join(Path(rendezvous.__file__).with_name(name).read_text() for name in modules)
    keys = set(re.findall(r'params\.(?:config|get\w*)[\[(]"(\w+)"', source))
    keys |= {f"{name}_timeout" for name in re.findall(r'_get_timeout\(params, "(\w+)"', source)}
    assert {"is_host", "join_timeout", "timeout"} <= keys <= words & rendezvous_options.KEYS


@pytest.mark.parametrize("conf", ["", "timeout=150,read_timeout=7"])
def test_static_nodes_wait_for_each_other_as_long_as_under_torchrun(
    tmp_path: Path, conf: str
) -> None:
    from torch.distributed.run import config_from_args, parse_args

    arguments = [f"--log-dir={tmp_path}", "--nnodes=2", "--node-rank=1", "--master-port=1"]
    arguments += [f"--rdzv-conf={conf}", __file__]
    expected_s = int(config_from_args(parse_args(arguments))[0].rdzv_configs["timeout"])
    options = run.parse(arguments)
    assert options.node_config.connect_timeout_s == expected_s
    assert options.config.min_nodes_timeout_s == expected_s


@pytest.mark.skipif(len(CORES) < 2, reason="needs two cores")
def test_a_spare_gets_the_cores_of_its_rank(launch: Launcher) -> None:
    options = f"--nproc-per-node=2 --numa-binding=node --log-dir={launch.base}/run0/logs"
    agent = start(launch, "resilient-run", f"{options} {FAKE}")
    first = wait_started(agent, 0, 2)
    wait_spare(agent)
    os.kill(first[1]["pid"], signal.SIGKILL)
    second = wait_started(agent, 1, 2)
    assert [os.sched_getaffinity(second[rank]["pid"]) for rank in (0, 1)] == [
        {core} for core in CORES[:2]
    ]
    (launch.base / "finish").touch()
    assert agent.wait() == 0, agent.stderr


def test_the_files_of_nccl_count_more_than_our_defaults(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from resilient.core.devices import nccl

    own, system = tmp_path / "own", tmp_path / "system"
    own.write_text("#NCCL_SOCKET_IFNAME=eth9\nNCCL_SOCKET_IFNAME=ib0\nNCCL_DEBUG=INFO\n")
    system.write_text(
        "NCCL_SOCKET_IFNAME=ib1\nNCCL_NVLS_ENABLE=1\nNCCL_CUMEM_ENABLE=0\nNCCL_LOCAL_REGISTER=1\n"
    )
    monkeypatch.setattr(nccl_files, "SYSTEM_FILE", str(system))
    variables = {name: value for name, value in os.environ.items() if "NCCL" not in name}
    variables |= {"NCCL_CONF_FILE": str(own), "NCCL_LOCAL_REGISTER": "0"}
    monkeypatch.setattr(os, "environ", variables)
    options = run.parse([f"--log-dir={tmp_path}", "--nnodes=2", __file__])
    assert of_network(options, {})["NCCL_SOCKET_IFNAME"] == "ib0"
    nccl.set_up()
    assert [line.split()[1] for line in nccl.unsafe_settings()] == [
        "NCCL_NVLS_ENABLE=1,",
        "NCCL_CUMEM_ENABLE=0,",
    ]
    assert "NCCL_DEBUG" not in variables  # a script may still give it a default
    assert {*nccl.READ_ONCE, *nccl._RISKS} < set(nccl_files.OF_THE_JOB)


def test_an_old_kernel_gets_one_line_with_the_release_that_it_needs(launch: Launcher) -> None:
    agent = launch.call(f"{MACHINES}:without_pidfd", ["--no-python", "true"])
    assert agent.wait() == 2, agent.stderr
    (line,) = agent.stderr.splitlines()
    assert "pidfd_open" in line and "needs Linux 5.3" in line
