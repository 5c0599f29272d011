"""docs/operate/kubernetes.md and the manifests in examples/kubernetes on a real Kubernetes.

Each test checks the state that Kubernetes reports for the Job, and compares the final parameters
with those of the same script under plain `python`.
"""

import re
from collections.abc import Iterator

import pytest
import torch

from multinode_tests import hosts
from multinode_tests.kubernetes import CHANGES, Kubernetes, why_not
from multinode_tests.scheduled import documented

pytestmark = [
    pytest.mark.scheduler,
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(bool(why_not()), reason=why_not()),
]


@pytest.fixture
def kube(machine: None) -> Iterator[Kubernetes]:
    """A cluster on which the Job trains with all four pods."""
    with hosts.network() as net:
        kube = Kubernetes(net)
        kube.submit()
        kube.wait_training(4)
        yield kube


def assert_completes(kube: Kubernetes, expected: list[torch.Tensor], num_failed: int = 0) -> None:
    """Check the end of the Job. `num_failed` is the number of pods that count as failed."""
    kube.hurry()
    assert kube.wait_ended() == "Complete", kube.seen()
    status = kube.status()
    assert (status["succeeded"], status.get("failed", 0)) == (4, num_failed), kube.seen()
    kube.assert_parameters(expected)
    steps = [line.step for line in kube.steps() if line.rank == 0]
    assert steps.count(0) == 1, "the training began again"


def test_an_evicted_pod_is_replaced(kube, expected):
    """A member of etcd is evicted with it, as when the machine of both is drained."""
    kube.evict("etcd-0")
    kube.evict(kube.newest_pod(0).name)
    kube.wait_training(3)
    kube.wait_training(4)
    assert_completes(kube, expected)
    assert kube.exit_codes() == {0: ["75", "0"], 1: ["0"], 2: ["0"], 3: ["0"]}


def test_a_pod_is_drained_and_a_listed_machine_gets_the_label(kube, expected):
    """The cluster has only one machine, which the replacement gets in spite of the label."""
    path, label = kube.work.parent / "machines.txt", documented("kubernetes", "machines=")
    labelled = "kubectl get nodes --selector=resilient/excluded --output=name"
    path.write_text("kube  # its fan\n")
    assert kube.ask(f"{label}{labelled}").endswith("\nnode/kube")
    kube.ask("kubectl exec job/train-17 -- resilient drain train-17-2 >drain.out 2>&1 &")
    kube.wait_training(3)
    line = "train-17-2 is excluded: .*machine file.*kube: its fan"
    kube.wait_until(lambda: re.search(line, kube.seen()), "the replacement begins as excluded")
    path.unlink()
    kube.ask(label)
    assert kube.ask(labelled) == ""
    assert_completes(kube, expected, num_failed=1)
    assert kube.exit_codes() == {0: ["0"], 1: ["0"], 2: ["75", "0"], 3: ["0"]}
    assert "train-17-2 leaves" in (kube.root / "drain.out").read_text()


def test_a_pod_that_is_cut_off_does_not_fail_the_job(kube, expected):
    kube.cut_off(kube.newest_pod(1))
    kube.wait_training(3)
    kube.wait_training(4)
    assert_completes(kube, expected, num_failed=1)
    assert kube.exit_codes() == {0: ["0"], 1: ["68", "0"], 2: ["0"], 3: ["0"]}
    assert "stop: no answer" in kube.seen()


def test_a_late_pod_learns_that_the_job_is_done(kube, expected):
    kube.make_room(num_pods=3)
    kube.evict(kube.newest_pod(2).name)
    kube.wait_until(lambda: kube.newest_pod(2).phase == "Pending", "the replacement has no room")
    kube.wait_training(3)
    assert_completes(kube, expected)
    assert kube.exit_codes() == {0: ["0"], 1: ["0"], 2: ["75", "0"], 3: ["0"]}
    assert "is done already" in kube.ask(f"kubectl logs {kube.newest_pod(2).name}")


def test_the_job_follows_its_parallelism(machine, expected):
    """The pods that the Job has removed run once more after the end, and complete their indices."""
    with hosts.network() as net:
        kube, sizes = (
            Kubernetes(net),
            {"nnodes=3:4": "nnodes=2:4", "parallelism: 4": "parallelism: 2"},
        )
        kube.submit(CHANGES | sizes)
        kube.wait_training(2)
        for num_pods in 4, 2:
            kube.resize(num_pods)
            kube.wait_training(num_pods)
        assert_completes(kube, expected)
        assert sorted(kube.exit_codes().values()) == [["0"], ["0"], ["75", "0"], ["75", "0"]]
        assert [line.step for line in kube.steps() if line.rank == 0] == list(range(200))


def test_a_suspended_job_continues_from_its_newest_step(kube, expected):
    kube.suspend(is_suspended=True)
    kube.wait_until(lambda: all(pod.exit_code for pod in kube.pods()), "all pods have ended")
    assert kube.conditions() == ["Suspended"]
    kube.assert_saved_the_newest_step()
    kube.suspend(is_suspended=False)
    kube.wait_training(4)
    assert_completes(kube, expected)
    assert kube.exit_codes() == {index: ["75", "0"] for index in range(4)}
