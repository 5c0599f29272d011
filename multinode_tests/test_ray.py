"""The program of docs/operate/launch.md on a real Ray cluster.

Each test that trains compares the final parameters with those of the same script under plain
`python`. Afterwards, Ray must report that all CPUs are free, and which nodes are alive.
"""

import shutil
import signal
import subprocess
from collections.abc import Iterator

import pytest
import torch

from multinode_tests import hosts
from multinode_tests.processes import Command
from multinode_tests.ray_cluster import Ray, why_not
from multinode_tests.scheduled import SCRIPT, WAIT_S, documented

pytestmark = [
    pytest.mark.scheduler,
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.skipif(bool(why_not()), reason=why_not()),
]

STATE = """
import time
while ray.available_resources().get("CPU") != ray.cluster_resources()["CPU"]:
    time.sleep(0.1)
print("alive:", [node["Alive"] for node in sorted(ray.nodes(), key=lambda its: its["NodeName"])])
"""
"""The end of each driver. It waits until no task holds a CPU."""


@pytest.fixture
def ray(machine: None, request: pytest.FixtureRequest) -> Iterator[Ray]:
    with hosts.network() as net:
        yield Ray(net, FSDP2=str(int(getattr(request, "param", "") == "FSDP2")))


def start(ray: Ray, num_nodes: int = 4) -> Command:
    """Run the documented program with one rank on each node, and return when it trains."""
    while len(ray.net.hosts) <= num_nodes:
        ray.add_node()
    shutil.copy(SCRIPT, ray.work / "train.py")
    program = documented("launch", "import ray").replace("/shared", str(ray.work))
    program = program.replace("nproc=8", 'rdzv_conf="grow_delay=1,last_call_timeout=10"')
    driver = ray.drive(program + STATE)
    ray.wait_training(num_nodes)
    return driver


def assert_completes(ray: Ray, driver: Command, expected: list[torch.Tensor], alive: list[bool]):
    ray.hurry()
    assert driver.wait(WAIT_S) == 0, driver.seen()
    assert "result: 200\n" in driver.stdout and f"alive: {alive}\n" in driver.stdout, driver.seen()
    ray.assert_parameters(expected, is_sharded=ray.env["FSDP2"] == "1")


def test_a_rank_is_killed(ray, expected):
    driver = start(ray)
    victim = next(line for line in ray.steps() if line.rank == 0)
    host = ray.net.hosts[victim.host]
    subprocess.run([*host.enter_command(), "sh", "-c", f"kill -9 {victim.pid}"], check=True)
    ray.wait_training(4)
    assert_completes(ray, driver, expected, [True] * 5)
    assert len({(line.host, line.pid) for line in ray.steps()}) == 5, "one process is new"


@pytest.mark.parametrize("ray", ["DDP", "FSDP2"], indirect=True)
def test_a_node_is_replaced(ray, expected):
    driver = start(ray)
    lost = next(line.host for line in ray.steps() if line.rank == 0)
    ray.net.hosts[lost].kill()
    ray.wait_training(3)
    new = ray.add_node()
    assert new in {line.host for line in ray.wait_training(4)}
    assert_completes(ray, driver, expected, [name != lost for name in ray.net.hosts])


@pytest.mark.parametrize("ray", ["FSDP2"], indirect=True)
def test_a_draining_node_hands_over_its_shard(ray, expected):
    """The host stays up, so only the notice can end its part. Ray removes the idle node then."""
    driver = start(ray)
    drained = next(line.host for line in ray.steps() if line.rank == 0)
    ray.drain(drained)
    assert drained not in {line.host for line in ray.wait_training(3)}
    assert_completes(ray, driver, expected, [name != drained for name in ray.net.hosts])
    assert [line.step for line in ray.steps() if line.rank == 0] == list(range(200))


def test_a_job_without_room_for_all_nodes_is_stopped_and_continues(ray, expected):
    """The fourth task waits for a CPU in both calls, and must not keep them from returning."""
    driver = start(ray, num_nodes=3)
    driver.signal(signal.SIGINT)
    ray.wait_until(lambda: not driver.is_running, "the driver ends")
    assert driver.status != 0 and "KeyboardInterrupt" in driver.stderr, driver.seen()
    ray.assert_saved_the_newest_step()
    assert_completes(ray, start(ray, num_nodes=3), expected, [True] * 4)


FAILING = """
import ray, resilient

class BadSample(Exception):
    pass

@resilient.train
def main(job):
    if job.rank == 1:
        raise BadSample(17)
    job.protect()

ray.init(address="auto")
try:
    resilient.launch_on_ray(main, nnodes=2)
except BadSample as error:
    print(f"{error!r}, code {error.__cause__.exit_code}")
try:
    resilient.launch_on_ray(main, nnodes=2, checkpoint_evry=5)
except resilient.ConfigError as error:
    print(error)
"""


def test_the_driver_gets_the_error_of_a_rank_and_the_mistake_in_an_option(ray):
    ray.add_node()
    ray.add_node()
    driver = ray.drive(FAILING + STATE)
    assert driver.wait(WAIT_S) == 0, driver.seen()
    assert "BadSample(17), code 1\n" in driver.stdout, driver.seen()
    assert "\nunknown option --checkpoint-evry; did you mean" in driver.stdout, driver.seen()
