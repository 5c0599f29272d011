"""What may be imported from where, beyond what import-linter's contracts say in pyproject.toml."""

import ast
import functools
import importlib
import inspect
import pkgutil
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from resilient.core.imports import ModulesWith
from resilient.core.private_names import Feature
from resilient.core.torch_private import names as torch_names
from resilient.frameworks import names as framework_names
from resilient_run.core.decisions.faults import verdict as policy
from resilient_run.core.workers import stacks
from tests.support import commands

ROOT = Path(__file__).resolve().parents[2]
PUBLIC_MODULES = "resilient", "resilient.adapter", "resilient.adapter.data"
HANDED_OUT = (
    "resilient.api.framework_loop:FrameworkLoop",
    "resilient.core.gradients.pipeline:Pipeline",
)
"""The classes of the documented objects that a script gets without importing them."""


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
    """They may change in any release, so resilient/core/torch_private has all of them."""
    private = private_attributes_of_torch()
    found = []
    for path in [*sources("resilient"), *sources("launcher")]:
        if "torch_private" in (path.parent.name, path.stem):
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


UNCHECKED_NAMES = {
    "_current_frames",  # Python documents it
    "_StatefulMultiProcessingDataLoaderIter",  # it belongs to torchdata, which is optional
    "_persistent",  # of torchmetrics. Without it, an export only counts as incomplete
    "_Function",  # a type variable of our own
    *("_scheduler", "_num_steps"),  # the attributes of our own `_Repeated`
    "_set_storage_data_ptr_access_error_msg",  # it improves a message in builds for GPUs
    # Older releases lack these names, so the contract tests of the frameworks check them.
    *("_initial_global_step", "_defer_save_until_validation"),
}


@pytest.mark.parametrize("package", ["torch_private", "frameworks"])
def test_the_start_checks_each_private_name(package: str) -> None:
    module = torch_names if package == "torch_private" else framework_names
    values = [its for name, its in vars(module).items() if name.isupper()]
    if module is framework_names:
        values.append(framework_names.of_lightning("lightning"))
    folder = Path(module.__file__).parent.relative_to(ROOT)
    paths = sources(*folder.parts)
    for path in (ROOT / "resilient" / "ext").glob(f"*/{package}.py"):
        of_extension = importlib.import_module(f"resilient.ext.{path.parent.name}.{package}")
        values += [value for value in vars(of_extension).values() if isinstance(value, Feature)]
        paths.append(path)
    tables = [its.names if isinstance(its, Feature) else its for its in values]
    listed = {*re.findall(r"\w+", repr(tables)), *UNCHECKED_NAMES}
    used = {name for path in paths for name in foreign_names(path)}
    private = {name for name in used if re.fullmatch(r"_[A-Za-z]\w*", name)}
    assert len(private) > 20
    assert private <= listed, f"add {private - listed} to {folder}/names.py"


def foreign_names(path: Path) -> Iterator[str]:
    """Yield the imports, the strings, and the attributes that are not those of our own classes."""
    yield from (part for name in imported_modules(path) for part in name.split("."))
    of_torch = names_of_torch(path)
    for node in nodes_of(path):
        if isinstance(node, ast.Attribute) and ast.unparse(node.value) != "self":
            yield node.attr
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value
        elif isinstance(node, ast.ClassDef) and of_torch & set(map(root_of, node.bases)):
            yield from re.findall(r"self\.(\w+)", ast.unparse(node))
    for node in nodes_of(path)[0].body:  # type: ignore[attr-defined]
        if isinstance(node, ast.FunctionDef):  # its `self` is the object of a patched method
            yield from re.findall(r"self\.(\w+)", ast.unparse(node))


def root_of(node: ast.AST) -> str:
    return re.split(r"\W", ast.unparse(node).removeprefix("vars("))[0]


NO_PATCHES = {
    # These are data, and no functions.
    *("bootstrap.py: sys.argv", "bootstrap.py: sys.*", "run.py: sys.*"),
    *("hugepages.py: madvise.argtypes", "process_groups.py: world.group_count"),
    "data_loader.py: signal_handling._SIGCHLD_handler_set",
    "data_loader.py: _utils.worker._worker_info",
    "tensors.py: torch.backends.cudnn.benchmark",
    # These objects or attributes are our own.
    *("loader.py: self.sampler.set_epoch", "splitting.py: vars(value)"),
    *("accelerate.py: accelerator.before_save", "web.py: paths['/metrics']"),
    *("huggingface.py: self._loader.mask", "huggingface.py: self._state.steps_per_epoch"),
    *("steps.py: self._context.step", "steps.py: context.step"),
    "steps.py: torch.save.__module__",
    *("by_value.py: pickler.reducer_override", "vllm_server.py: self._client.group_port"),
    "huggingface.py: self._loader.to_device",
    *("averaging.py: reducer.check", "disk_trigger.py: self._votes.request"),
    *("jobs.py: call.epochs.at_skipped_loop", "skipping.py: call.steps.substituted_steps"),
    "agent.py: starter.fork(order, None).listener",
    "internals.py: _listeners[id(owner)]",
    "batch_hooks.py: self._epochs.shown_step",
    *("scope.py: converter.name_of", "scope.py: converter.object_named"),
    *("protect.py: self.fields.step", "fields.py: views.bases"),
    *("fields.py: self._converter.link_of", "fields.py: self._converter.object_named"),
    *("fields.py: self._converter.made", "fields.py: self.of_script.after_begin"),
    *("indexed.py: writes.is_elsewhere", "indexed.py: writes.is_busy", "kept.py: writes.is_busy"),
    # Each call of the train function begins with the first values.
    "switches.py: sys.argv[:]",
    # This notices a call that is refused. It leaves an object with a patch alone.
    "prefetch.py: variables['set_epoch']",
}


def test_all_patches_go_through_one_function() -> None:
    """Otherwise they would remove the patches of other libraries."""
    paths = {*sources("resilient"), *sources("launcher")} - {ROOT / "resilient/core/patches.py"}
    found = {f"{path.name}: {its}" for path in paths for its in possible_patches(nodes_of(path))}
    assert found <= NO_PATCHES, f"use resilient.core.patches.patch for {found - NO_PATCHES}"


@pytest.mark.parametrize(
    "source",
    [
        "import torch; torch.amp.GradScaler.step = step",
        "from torch import nn; kind: Any = nn.Module; setattr(kind, name, value)",
        "from torch import nn; vars(nn).update(Linear=value)",
        "type(loader).__iter__ = value",
        "def run(): old, trainer.fit = trainer.fit, self.run",
        "stream.wait = reported(stream.wait)",
        "names['step'] = lambda: None",
    ],
)
def test_the_search_for_patches_finds(source: str) -> None:
    assert list(possible_patches(list(ast.walk(ast.parse(source)))))


def possible_patches(nodes: list[ast.AST]) -> Iterator[str]:
    """Yield what is assigned in another package, and the attributes that get a function."""
    foreign = {"type"} | {
        (alias.asname or alias.name).split(".")[0]
        for node in nodes
        if isinstance(node, (ast.Import, ast.ImportFrom))
        and not (getattr(node, "module", None) or "").startswith("resilient")
        for alias in node.names
    }
    plain_data = r"self\.\w+($|\[)|(os|sys)\.\w+\[|\(|(?!vars\(|.*__dict__).*\[\w+\]$"
    statements = [its for its in nodes if type(its) in (ast.Assign, ast.AnnAssign, ast.Call)]
    functions = {its.name for its in nodes if isinstance(its, ast.FunctionDef)}
    for target, value in (pair for node in statements for pair in assignments_in(node)):
        if isinstance(target, ast.Name):
            if isinstance(value, ast.Attribute) and root_of(value) in foreign:
                foreign.add(target.id)
        elif not re.match(plain_data, place := ast.unparse(target)):
            text = ast.unparse(value).removeprefix("self.")
            is_function = text in functions or text.startswith(("lambda", "functools."))
            if is_function or root_of(target) in foreign or text.endswith(f"({place})"):
                yield place


def assignments_in(node: Any) -> Iterator[tuple[Any, Any]]:
    """Yield each target of a statement or a call, with its value."""
    if isinstance(node, (ast.Assign, ast.AnnAssign)) and node.value:
        for target in getattr(node, "targets", None) or [node.target]:  # type: ignore[union-attr]
            targets = getattr(target, "elts", [target])
            values = getattr(node.value, "elts", [node.value] * len(targets))
            yield from zip(targets, values, strict=False)
    elif is_call(node) and getattr(node.func, "id", "") == "setattr":
        yield ast.Attribute(node.args[0], "*"), node.args[2]
    elif is_call(node) and getattr(node.func, "attr", "") == "update":
        is_of_object = re.search(r"^vars\(|\.__dict__$", ast.unparse(node.func.value))
        yield from ((node.func.value, its) for its in (*node.args, *node.keywords) if is_of_object)


def test_every_message_is_written_where_it_cannot_raise() -> None:
    """A full disk may refuse a message, and a worker that ends by this may be the last one."""
    own_process = (
        ROOT / "launcher/resilient_run/core/subprocess_guard.py"
    )  # imports nothing of the package
    direct = ("print_exc(", "print_exception(", "sys.stderr.write(", "file=sys.stderr")
    for path in {*sources("resilient"), *sources("launcher")} - {own_process}:
        if path.stem != "stderr":
            calls = [ast.unparse(n) for n in nodes_of(path) if is_call(n)]
            found = [call for call in calls if any(text in call for text in direct)]
            assert not found, f"{path}: use resilient.core.stderr instead of {found}"


def is_call(node: ast.AST) -> bool:
    return isinstance(node, ast.Call)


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
        "resilient_run.core.decisions.job.coordinator",
        "resilient_run.commands.report",
        "resilient_run.core.rendezvous.etcd.torchrun",
        "resilient_run.core.rendezvous.etcd.torchrun_backend",
        "resilient_run.commands.run",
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


def test_each_public_name_has_a_signature() -> None:
    """An annotation raises NameError there if only a type checker imports one of its names."""
    modules = map(importlib.import_module, PUBLIC_MODULES)
    public = [getattr(module, name) for module in modules for name in module.__all__]
    public += map(pkgutil.resolve_name, HANDED_OUT)
    classes = [value for value in public if isinstance(value, type)]
    members = [its for kind in classes for base in kind.__mro__ for its in vars(base).values()]
    plain = [getattr(its, "fget", getattr(its, "__func__", its)) for its in (*public, *members)]
    ours = [its for its in filter(inspect.isfunction, plain) if "resilient" in its.__module__]
    assert {"train", "Job.loader", "JobLoader.__init__"} <= {its.__qualname__ for its in ours}
    failures = []
    for function in ours:
        try:
            inspect.signature(function)
        except NameError as error:
            failures.append(f"{function.__qualname__}: {error}")
    assert failures == [], "Import these names for real, or put their annotations in quotes."


def test_the_launcher_is_no_part_of_the_script() -> None:
    from resilient.core.imports import is_library
    from resilient_run.core.zygote import bootstrap

    assert is_library(bootstrap.__file__) and not is_library("/home/me/resilient_run/train.py")


def test_unknown_name_is_an_attribute_error() -> None:
    import resilient

    with pytest.raises(AttributeError, match="no_such_name"):
        resilient.no_such_name  # noqa: B018


def test_what_the_launcher_knows_only_by_its_name_exists() -> None:
    """An agent cannot import these, so a move would change its decisions without an error."""
    assert [path for path in stacks._WAITS if not Path(path).exists()] == []
    for name in policy.CONFIG_ERRORS:
        kind = pkgutil.resolve_name(name)
        assert f"{kind.__module__}.{kind.__qualname__}" == name


def test_a_search_looks_only_at_new_modules_unless_an_old_one_is_gone(monkeypatch) -> None:
    looks = []

    class Counted:
        @property
        def __dict__(self) -> dict[str, Any]:
            looks.append(self)
            return {}

    first, second, third = (SimpleNamespace(wanted=number) for number in range(3))
    modules = {"counted": Counted(), "first": first, "last": SimpleNamespace()}
    search = ModulesWith("wanted")
    with monkeypatch.context() as patch:
        patch.setattr("resilient.core.imports.sys", SimpleNamespace(modules=modules))
        assert search.find() == [first]
        modules["second"] = second
        assert search.find() == [first, second] and len(looks) == 1
        modules["third"] = third
        modules["second"] = modules.pop("second")  # as after `importlib.reload`
        assert search.find() == [first, second, third] and len(looks) == 2
