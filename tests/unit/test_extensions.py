"""The search for the extensions, of which any may have been deleted."""

import sys

import pytest

from resilient.core import extensions
from resilient.core.extensions import ByType


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Return a function that writes extensions from their sources, and returns their package."""
    package = tmp_path / "some_extensions"
    package.mkdir()
    monkeypatch.syspath_prepend(tmp_path)

    def write(order: str, **sources: str) -> str:
        (package / "__init__.py").write_text(f"ORDER = {order.split()}")
        for name, source in sources.items():
            (package / name).mkdir()
            (package / name / "__init__.py").write_text(source)
        return package.name

    yield write
    extensions.installed.cache_clear()
    for name in [name for name in sys.modules if name.startswith(package.name)]:
        del sys.modules[name]


def test_the_factories_run_in_order_and_one_that_is_off_is_left_out(install):
    package = install(
        "late deleted off other early",
        early="def make(value): return value + 1",
        late="def make(value): return value + 2",
        off="def make(value): return None",
        other="",
    )
    assert extensions.create(package, "make", 10) == [12, 11]


def test_an_extension_is_left_out_with_the_one_that_it_requires(install):
    package = install(
        "indirect direct deleted whole base",
        indirect="REQUIRES = ('base', 'direct')",
        direct="REQUIRES = ('deleted',)",
        whole="REQUIRES = ('base',)",
        base="",
    )
    assert list(extensions.installed(package)) == ["whole", "base"]


def test_objects_are_found_by_their_class_in_their_order():
    objects = ByType(["text", 2, True])
    assert objects.all(int) == [2, True]
    assert (objects[int], objects.get(str), objects.get(float)) == (2, "text", None)
