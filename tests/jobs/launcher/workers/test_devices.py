"""Which devices a worker sees, as the real command has it."""

import pytest

from tests.jobs.launcher.harness import Launcher

SCRIPT = """
import os
told = [os.environ.get(name) for name in ("CUDA_VISIBLE_DEVICES", "CUDA_DEVICE_ORDER",
                                          "RESILIENT_OWN_DEVICE")]
print("/".join(map(str, told)) + "\\n", end="")  # one write, so that lines do not interleave
"""


@pytest.mark.parametrize(
    ("visible", "expected"),
    [
        ("4,5,6", ["4/PCI_BUS_ID/1", "5/PCI_BUS_ID/1", "6/PCI_BUS_ID/1"]),
        ("4,5", ["4/PCI_BUS_ID/None", "4/PCI_BUS_ID/None", "5/PCI_BUS_ID/None"]),  # two share one
        ("", ["/PCI_BUS_ID/None"] * 3),
    ],
)
def test_a_worker_never_sees_a_device_that_the_job_was_not_given(
    launch: Launcher, visible: str, expected: list[str]
) -> None:
    launch.script(SCRIPT)
    run = launch(
        "--nproc-per-node=3", "--virtual-local-rank", "script.py",
        env={"CUDA_VISIBLE_DEVICES": visible},
    )  # fmt: skip
    assert run.wait() == 0, run.stderr
    assert sorted(run.stdout.split()) == expected
