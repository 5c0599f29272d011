"""The kernel knows no extension, and an extension knows only those that it declares.

pyproject.toml has the contract that the kernel imports no extension. Like that contract, these
tests also count the imports inside functions and under TYPE_CHECKING.
"""

import ast
import graphlib
import re
from collections.abc import Iterator
from pathlib import Path

import grimp
import pytest

from resilient.core import extensions

ROOT = Path(__file__).resolve().parents[2]
KERNEL = "resilient/core", "resilient/adapter", "launcher/resilient_run/core"
PACKAGES = extensions.LIBRARY, extensions.LAUNCHER

FEATURE_WORDS = re.compile(
    r"anomal|arena|back_off|bucket|code_version|desk|diloco|disk|exact|finite|health|inject|machine"
    r"|mismatch|node_test|other_code|outage|persist|poison|precaution|probation|recomput|rehears"
    r"|roll_?back|rolled_back|seal|service|skip|slow|spike|suspicio|trainings|next_training|trial"
    r"|unrestored|verif"
)
"""The vocabulary of the extensions. It is searched for in names, which are put into snake case."""

REMAINING = {
    # The manual documents these attributes of `Loop` and of `CheckpointError`.
    "public": "changing_service check_finite is_on_disk is_rehearsal verify",
    # The status shows the name of each `Activity`.
    "shown": "persisting rehearsing",
    # The kernel decides by these, and the journal stores them.
    "stored": "outage outage_timeout_s precautions precautions_extra slow with_precautions",
    # Only a loader can pass over the batches of a step that `nan` skips.
    "nan": "is_before_skip is_skipped next_skips skipped skips step_to_skip",
    # The kernel finds the values that a recovery may lose, and `script_checks` judges them.
    "script_checks": "suspicion suspicions",
    # The restore accepts other objects and settings after an update.
    "updates": "is_of_other_code",
}
"""The names with which the kernel still speaks of an extension. Never add one: add a general hook,
or a field in the messages of the extension."""

OTHER_MEANINGS = """
    agent_service bucket bucket_order bucket_orders buckets disk_usage exact fill_buckets
    has_rebuilt_buckets is_anomaly_enabled is_exact is_persistent is_precaution is_slow isfinite
    join_unless_slow kill_persistent_workers m_arena_max machine machinery must_verify
    non_persistent_buffers_set num_to_skip num_verified other_code persistent_workers
    readexactly rebuild_buckets service service_check services set_anomaly_enabled skip
    skip_first_draw skip_loop skip_saves skip_the_rest skip_to skipped_saves skipping slow_s
    slow_share slowdown_s slowdown_us unverified wrong_service
"""
"""Names in which such a word means something else, such as a bucket of DDP."""


@pytest.fixture(scope="module")
def imports() -> dict[str, set[str]]:
    """Return the modules of the product that each of its modules imports directly."""
    graph = grimp.build_graph("resilient", "resilient_run", cache_dir=None)
    return {name: graph.find_modules_directly_imported_by(name) for name in graph.modules}


def test_there_is_no_circle_of_imports(imports: dict[str, set[str]]) -> None:
    assert len(imports) > 500
    graphlib.TopologicalSorter(imports).prepare()  # its error lists the modules of a circle


def extension_of(module: str) -> str | None:
    found = re.match(r"resilient(?:_run)?\.ext\.(\w+)", module)
    return found[1] if found else None


@pytest.mark.parametrize("package", PACKAGES)
def test_an_extension_imports_only_those_that_it_requires(
    imports: dict[str, set[str]], package: str
) -> None:
    undeclared = []
    for name, extension in extensions.installed(package).items():
        allowed = {None, name, *getattr(extension, "REQUIRES", ())}
        own = [module for module in imports if f"{module}.".startswith(f"{package}.{name}.")]
        assert own
        undeclared += [
            f"{module} imports {other}"
            for module in own
            for other in imports[module]
            if extension_of(other) not in allowed
        ]
    assert undeclared == []


@pytest.mark.parametrize("package", PACKAGES)
def test_each_extension_is_installed(imports: dict[str, set[str]], package: str) -> None:
    """A wrong name in `ORDER` or in `REQUIRES` would silently turn an extension off."""
    folders = {extension_of(module) for module in imports if module.startswith(f"{package}.")}
    assert folders == extensions.installed(package).keys()


def names_in(source: str) -> Iterator[str]:
    """Yield all identifiers in snake case. Comments and strings do not count."""
    for node in ast.walk(ast.parse(source)):
        if not isinstance(node, ast.Constant):
            for text in (value for _, value in ast.iter_fields(node) if isinstance(value, str)):
                for name in text.split("."):
                    yield re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name).lower().strip("_")


def test_the_search_finds_each_kind_of_name() -> None:
    source = "import a.arena\nclass RollBack:\n  def _seal(spike): f(trial=x.DISK, y='poison')"
    found = set(filter(FEATURE_WORDS.search, names_in(source)))
    assert found == {"arena", "roll_back", "seal", "spike", "trial", "disk"}


def test_the_kernel_names_no_extension() -> None:
    found = {
        name: str(path.relative_to(ROOT))
        for folder in KERNEL
        for path in (ROOT / folder).rglob("*.py")
        for name in filter(FEATURE_WORDS.search, set(names_in(path.read_text())))
    }
    listed = set(" ".join([*REMAINING.values(), OTHER_MEANINGS]).split())
    assert {name: found[name] for name in found.keys() - listed} == {}
    assert listed - found.keys() == set(), "These names are gone, so take them off the lists."
