"""The tests of the extensions use the same fixtures as those of the kernel."""

from tests.jobs.recovery.conftest import (
    etcd,
    exact_unbroken,
    launch,
    launcher,
    shared_script,
    unbroken,
)

__all__ = [
    "etcd",
    "exact_unbroken",
    "launch",
    "launcher",
    "shared_script",
    "unbroken",
]
