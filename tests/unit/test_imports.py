"""What may be imported from where, beyond what import-linter's contracts say in pyproject.toml."""

from __future__ import annotations

import ast
import functools
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch

from tests.support import commands

ROOT = Path(__file__).resolve().parents[2]


@functools.cache
def nodes_of(path: Path) -> list[ast.AST]:
    return list(ast.walk(ast.parse(path.read_text())))


@pytest.fixture(scope="module", autouse=True)
def forgets_the_sources() -> Iterator[None]:
    """Free the syntax trees, which would slow down the garbage collector in all later tests."""
    yield
    nodes_of.cache_clear()


def imported_modules(path: Path) -> set[str]:
    """The full names of all modules that a file imports anywhere, functions included."""
    names = set()
    for node in nodes_of(path):
        if isinstance(node, ast.Import):
            names |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.module:
            names |= {node.module} | {f"{node.module}.{alias.name}" for alias in node.names}
    return names


def sources(*parts: str) -> list[Path]:
    found = sorted(ROOT.joinpath(*parts).rglob("*.py"))
    assert found, f"no sources in {'/'.join(parts)}"
    return found


def test_private_names_of_torch_are_in_one_package() -> None:
    """They may change in any release, so resilient/torch_private has all of them."""
    private = private_attributes_of_torch()
    found = []
    for path in [*sources("resilient"), *sources("launcher")]:
        if path.parent.name == "torch_private":
            continue
        names = [name for name in imported_modules(path) if name.split(".")[0] == "torch"]
        found += [f"{path}: import {name}" for name in names if "._" in name]
        of_torch = names_of_torch(path)
        for value, name in attributes_in(path):
            is_own = name.startswith("__") or value in ("self", "cls")
            is_documented = name.startswith("_foreach_")
            is_of_torch = value.split(".")[0] in of_torch or name in private
            if name.startswith("_") and is_of_torch and not is_own and not is_documented:
                found.append(f"{path}: {value}.{name}")
    assert not found, "\n".join(found)


def names_of_torch(path: Path) -> set[str]:
    """The names by which a file calls what it imports from torch."""
    return {
        (alias.asname or alias.name).split(".")[0]
        for node in nodes_of(path)
        if isinstance(node, (ast.Import, ast.ImportFrom))
        for alias in node.names
        if (getattr(node, "module", None) or alias.name).split(".")[0] == "torch"
    }


def attributes_in(path: Path) -> Iterator[tuple[str, str]]:
    """Yield the object and the name for each access to a private attribute, and each getattr()."""
    for node in nodes_of(path):
        if isinstance(node, ast.Attribute) and node.attr.startswith("_"):
            yield ast.unparse(node.value), node.attr
        elif is_call(node) and ast.unparse(node.func) in ("getattr", "hasattr"):  # type: ignore[attr-defined]
            value, name = node.args[:2]  # type: ignore[attr-defined]
            yield ast.unparse(value), name.value if isinstance(name, ast.Constant) else ""


def private_attributes_of_torch() -> set[str]:
    """Private attributes of objects that the project gets from torch."""
    import torch.distributed as dist
    from torch.distributed.tensor import DTensor
    from torch.utils.data.dataloader import _MultiProcessingDataLoaderIter

    classes = {
        torch.Tensor,
        torch.UntypedStorage,
        torch.Generator,
        torch.nn.Module,
        torch.nn.parallel.DistributedDataParallel,
        torch.optim.Optimizer,
        torch.optim.lr_scheduler.LRScheduler,
        torch.amp.GradScaler,
        torch.utils.data.DataLoader,
        dist.DeviceMesh,
        dist.ProcessGroup,
        dist.Work,
        DTensor,
        _MultiProcessingDataLoaderIter,
    }
    names = {name for each in classes for name in dir(each)}
    for each in {base for some in classes for base in some.__mro__}:
        code = getattr(each.__init__, "__code__", None)
        names |= set(code.co_names if code else ())
    return {name for name in names if name.startswith("_") and not name.startswith("__")}


def test_every_message_is_written_where_it_cannot_raise() -> None:
    """A full disk may refuse a message, and a worker that ends by this may be the last one."""
    own_process = (
        ROOT / "resilient" / "health" / "probes" / "subprocess_guard.py"
    )  # imports nothing of the package
    direct = ("print_exc(", "print_exception(", "sys.stderr.write(", "file=sys.stderr")
    for path in {*sources("resilient"), *sources("launcher")} - {own_process}:
        if path.stem != "stderr":
            calls = [ast.unparse(n) for n in nodes_of(path) if is_call(n)]
            found = [call for call in calls if any(text in call for text in direct)]
            assert not found, f"{path}: use resilient.stderr instead of {found}"


def is_call(node: ast.AST) -> bool:
    return isinstance(node, ast.Call)


def test_class_names_are_unique() -> None:
    """A search for the name of a class must find one definition."""
    places: dict[str, list[str]] = {}
    for path in [*sources("resilient"), *sources("launcher")]:
        for node in nodes_of(path):
            if isinstance(node, ast.ClassDef):
                place = f"{path.relative_to(ROOT)}:{node.lineno}"
                places.setdefault(node.name, []).append(place)
    repeated = {name: found for name, found in places.items() if len(found) > 1}
    assert not repeated, f"rename all but one of these classes: {repeated}"


def modules_loaded_by(statement: str) -> set[str]:
    code = f"import sys\n{statement}\nprint('\\n'.join(sys.modules))"
    done = commands.run(
        [sys.executable, "-c", code],
        capture_output=True,
        text=True,
        timeout_s=60,
        check=True,
        cwd=ROOT,
        env={"PYTHONPATH": f"{ROOT}:{ROOT / 'launcher'}", "PATH": "/usr/bin:/bin"},
    )
    return set(done.stdout.split())


@pytest.mark.parametrize(
    "module",
    [
        "resilient",
        "resilient.control.job.coordinator",
        "resilient.report.cli",
        "resilient.rendezvous.etcd.torchrun",
        "resilient_run.cli",
    ],
)
def test_import_is_light(module: str) -> None:
    loaded = modules_loaded_by(f"import {module}")
    assert module in loaded
    assert "torch" not in loaded
    assert "numpy" not in loaded


@pytest.mark.slow
def test_public_names() -> None:
    loaded = modules_loaded_by(
        "import resilient\n"
        "assert callable(resilient.train)\n"
        "assert isinstance(resilient.Job, type)\n"
        "assert issubclass(resilient.ConfigError, ValueError)\n"
        "assert not issubclass(resilient.Interrupted, Exception)\n"
        "assert {'train', 'Job', 'Interrupted'} <= set(resilient.__all__)"
    )
    assert "torch" in loaded


def test_the_launcher_is_no_part_of_the_script() -> None:
    from resilient.imports import is_library
    from resilient_run.zygote import bootstrap

    assert is_library(bootstrap.__file__) and not is_library("/home/me/resilient_run/train.py")


def test_unknown_name_is_an_attribute_error() -> None:
    import resilient

    with pytest.raises(AttributeError, match="no_such_name"):
        resilient.no_such_name  # noqa: B018


def num_branches(function: ast.AST) -> int:
    """Return McCabe's number. Boolean operators and the clauses of comprehensions count, too."""
    forks = (ast.If, ast.IfExp, ast.For, ast.AsyncFor, ast.While, ast.ExceptHandler, ast.match_case)
    number = 1
    for node in ast.walk(function):
        if isinstance(node, ast.BoolOp):
            number += len(node.values) - 1
        elif isinstance(node, ast.comprehension):
            number += 1 + len(node.ifs)
        else:
            number += isinstance(node, forks)
    return number


def test_no_function_has_more_than_20_branches() -> None:
    found = [
        f"{path.relative_to(ROOT)}: {node.name} has {number}"
        for path in [*sources("resilient"), *sources("launcher")]
        for node in nodes_of(path)
        if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef))
        and (number := num_branches(node)) > 20
    ]
    assert not found
