"""Each package says where to begin, and tests are named after their modules."""

import ast
import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PRODUCT = (ROOT / "resilient", ROOT / "launcher" / "resilient_run")
ROOTS = (*PRODUCT, *(package / "core" for package in PRODUCT))
OF_THE_REPOSITORY = {
    f"test_{name}.py" for name in ("internals", "kernel", "project", "reference", "tree")
}


def names_in(package: Path) -> set[str]:
    """Return the names of the modules and subpackages that the tests of this package may have."""
    if package in ROOTS:
        return {path.stem for path in package.glob("*.py")}
    modules = {path.stem for path in package.rglob("*.py")}
    return modules | {path.parent.name for path in package.glob("*/**/__init__.py")}


def has_name_of(test: Path, names: set[str]) -> bool:
    return any(f"{test.stem}_".startswith(f"test_{name}_") for name in names)


def test_a_test_file_has_the_name_of_a_module_of_its_package() -> None:
    for top in (ROOT / "tests" / "unit", ROOT / "tests" / "components"):
        tests = [path.relative_to(top) for path in top.rglob("test_*.py")]
        assert tests
        for test in tests:
            names = {name for root in ROOTS for name in names_in(root / test.parent)}
            has_name = has_name_of(test, names)
            assert has_name or str(test) in OF_THE_REPOSITORY, f"{top / test} names no module."


def test_a_test_file_of_an_extension_has_the_name_of_one_of_its_modules() -> None:
    top = ROOT / "tests" / "ext"
    tests = list(top.rglob("test_*.py"))
    assert tests
    for test in tests:
        extension, kind, *_ = test.relative_to(top).parts
        names = {name for root in PRODUCT for name in names_in(root / "ext" / extension)}
        assert names and kind in ("unit", "components", "jobs"), f"{test} is in the wrong folder."
        assert kind == "jobs" or has_name_of(test, names), f"{test} names no module."


def test_each_package_says_where_to_begin() -> None:
    paths = [path for root in PRODUCT for path in root.rglob("__init__.py")]
    assert paths
    for path in paths:
        paragraph = (ast.get_docstring(ast.parse(path.read_text())) or "").partition("\n\n")[0]
        found = re.search(r"Begin to read at ([\w/]+\.py)", " ".join(paragraph.split()))
        assert found, f"The first paragraph of {path} does not say where to begin."
        assert (path.parent / found[1]).is_file(), f"{path} names a file that does not exist."
