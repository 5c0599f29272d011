"""What a job does not use costs nothing: none of its processes imports it, and it sets no patch.

The job needs a new interpreter, because the warm server has imported the whole product.
"""

import sys
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support import commands

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]

ON_BY_DEFAULT = {
    "deferred_init",
    "machines",
    "nan",
    "outages",
    "script_checks",
    "trainings",
    "updates",
}
"""All other extensions are off unless an option or a call of the script asks for them."""

NEEDED_WHILE_OFF = {
    # A factory recognizes its argument of `@resilient.train` by this type.
    "resilient.ext.diloco.options",
    # A script may call `job.wait` without any option.
    "resilient.ext.services.page_rows",
    "resilient.ext.services.worker",
    "resilient_run.ext.services.agent",
    "resilient_run.ext.services.excuses",
    "resilient_run.ext.services.policy",
    "resilient_run.ext.services.usage",
    # The leader must understand a node that has the option, although its own node has not.
    "resilient_run.ext.rehearsal.policy",
    "resilient_run.ext.verify.policy",
    # This is an entry point, which torch loads in each process.
    "resilient_run.core.rendezvous.etcd",
    "resilient_run.core.rendezvous.etcd.torchrun",
}
"""The only modules of an unused part that a job may load, besides the factories of an extension and
its messages. None of them may set a patch."""

LOADERS = {
    "indexed": ("resilient.core.data.indexed",),
    "stream": ("resilient.core.data.streams",),
    "kept": (
        "resilient.core.data.kept",
        "resilient.core.data.reader",
        "resilient.core.data.same_samples",
    ),
}
LOADER_OPTIONS = ("resilient.core.data.lookahead", "resilient.core.data.prefetch")
ADAPTERS = (
    "resilient.frameworks",
    "resilient.adapter.data",
    "resilient.adapter.kept",
    "resilient.adapter.loop",
    "resilient.api.framework_loop",
    "resilient.api.program",
    "resilient.core.state.small_state.internals",
)
BACK_ENDS = ("resilient_run.core.rendezvous.etcd", "resilient_run.core.rendezvous.tcp")
ON_DEMAND = (
    # for GPUs
    "resilient.core.cuda_driver",
    "resilient.core.devices.libnccl",
    "resilient.core.devices.nccl_hooks",
    "resilient.core.state.sums",
    "resilient_run.ext.machines.health.gpu",
    # for `--checkpoint-dir`
    "resilient.core.loop.disk_trigger",
    "resilient.core.loop.final_weights",
    "resilient.core.places.bucket",
    "resilient.core.places.fence",
    "resilient.core.process.disk_orders",
    "resilient.core.state.training.disk",
    "resilient.core.state.disk",
    # for sharded states
    "resilient.core.gradients.allreduce",
    "resilient.core.protocol.mesh.choice",
    "resilient.core.protocol.mesh.listing",
    "resilient.core.state.moving.assembly",
    "resilient.core.state.moving.reshard",
    "resilient.core.state.moving.shard_checks",
    "resilient.core.state.moving.sharding",
    "resilient.core.state.moving.spreading",
    "resilient_run.core.decisions.members.mesh_members",
    # for several nodes
    "resilient.core.protocol.record_transfer",
    "resilient_run.core.decisions.job.departures",
    "resilient_run.core.network.addresses",
    "resilient_run.core.network.names",
    "resilient_run.core.rendezvous.codec",
    "resilient_run.core.rendezvous.secret",
    "resilient_run.ext.machines.node_test",
    "resilient_run.ext.machines.node_testing.handover",
    "resilient_run.ext.updates.code_exchange",
    # for the files of earlier releases
    "resilient.core.state.moving.format_5",
    "resilient.migration",
    # for the data sets of libraries
    "resilient.core.data.libraries.library_states",
    # for `resilient update`
    "resilient_run.ext.updates.switching",
    "resilient_run.ext.updates.taking",
    # for `--on-incident`
    "resilient_run.builtin.on_incident",
    # for `--restart-args`
    "resilient_run.core.restarts",
    # for `num_workers`, and for `resilient status`
    "resilient.core.data.workers",
    "resilient.core.torch_private.data_loader",
    "resilient_run.report.copies",
)


class Footprint(NamedTuple):
    """The modules that any process of a job has imported, and those that have set a patch."""

    imported: set[str]
    patching: set[str]


def product() -> set[str]:
    """Return the names of all modules."""
    return {
        ".".join(path.relative_to(top).with_suffix("").parts).removesuffix(".__init__")
        for top, package in ((ROOT, "resilient"), (ROOT / "launcher", "resilient_run"))
        for path in (top / package).rglob("*.py")
    }


def footprint_of(kind: str, directory: Path) -> Footprint:
    notes = directory / "notes"
    launcher = [sys.executable, HERE / "footprint_launcher.py", notes]
    job = ["--nproc-per-node=2", HERE / "footprint_script.py", kind]
    result = commands.run([*launcher, *job], cwd=directory, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    pairs = [line.split() for line in notes.read_text().splitlines()]
    return Footprint(
        imported={module for what, module in pairs if what == "import"} & product(),
        patching={module for what, module in pairs if what == "patch"},
    )


def within(modules: Iterable[str], places: Iterable[str]) -> list[str]:
    """Return the modules that are one of these modules, or belong to one of these packages."""
    prefixes = tuple(f"{place}." for place in places)
    return sorted(module for module in modules if f"{module}.".startswith(prefixes))


def extensions_that_are_off() -> list[str]:
    parts = (module.split(".") for module in product())
    return [".".join(p) for p in parts if p[1:-1] == ["ext"] and p[-1] not in ON_BY_DEFAULT]


def other_loaders(kind: str) -> list[str]:
    return [place for other, places in LOADERS.items() if other != kind for place in places]


def test_a_plain_job_loads_and_patches_nothing_that_it_does_not_use(tmp_path):
    plain = footprint_of("indexed", tmp_path)
    assert {"resilient_run.commands.run", *LOADERS["indexed"]} <= plain.imported
    off = extensions_that_are_off()
    unused = [*off, *other_loaders("indexed"), *LOADER_OPTIONS, *ADAPTERS, *BACK_ENDS, *ON_DEMAND]
    assert off and {*unused, *NEEDED_WHILE_OFF} <= product()
    needed = {*NEEDED_WHILE_OFF, *off, *(f"{package}.messages" for package in off)}
    assert within(plain.imported - needed, unused) == []
    assert plain.patching and within(plain.patching, unused) == []


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["stream", "kept"])
def test_a_job_loads_only_its_own_kind_of_loader(tmp_path, kind):
    imported = footprint_of(kind, tmp_path).imported
    assert set(LOADERS[kind]) <= imported
    assert within(imported, other_loaders(kind)) == []
    assert ("resilient.core.data.loader" in imported) == (kind != "kept")
