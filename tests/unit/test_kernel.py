"""There is no circle of imports, and an extension imports only those that it declares.

pyproject.toml has the contract that the kernel imports no extension. Like that contract, these
tests also count the imports inside functions and under TYPE_CHECKING.
"""

import graphlib
import re

import grimp
import pytest

from resilient.core import extensions

PACKAGES = extensions.LIBRARY, extensions.LAUNCHER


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
