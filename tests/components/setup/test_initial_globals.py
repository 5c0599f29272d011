"""A second call of the train function finds what the first one has found, or names an obstacle.

Each case is a whole script with `main(build)`. The right result is that of its first call, which
runs without any help. All cases run in this process, and each leaves its switches as they were.
"""

import gc
import importlib
import os
import sys
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from textwrap import dedent, indent
from typing import Any

import pytest
import torch

from resilient.core.packages import LIBRARIES
from resilient.core.setup import holders
from resilient.core.setup.build import BuildCache
from resilient.core.setup.initial_globals import InitialGlobals, restored_ids

IMPORTS = """
import argparse, collections, dataclasses, functools, gc, itertools, os, random, sys, threading
import numpy, torch
"""


class Process:
    """A script whose preamble has run."""

    def __init__(self, folder: Path, preamble: str, body: str) -> None:
        text = f"{IMPORTS}\n{dedent(preamble)}\ndef main(build):\n{indent(dedent(body), '    ')}\n"
        (folder / "case_script.py").write_text(text)
        importlib.invalidate_caches()
        self.script = importlib.import_module("case_script")
        self.first, self.cache = InitialGlobals(self.script.main, {}), BuildCache()
        self.num_factories = 0

    def call(self, place: int = 0) -> Any:
        self.cache.begin_generation(place)
        with self.first.calling():
            result = self.script.main(self._build)
        self.cache.forget_changed()
        return result

    def _build(self, factory: Callable[[], Any]) -> Any:
        known = [built.result for built in self.cache._built.values()]
        result = self.cache.build(factory, torch.device("cpu"), initial_globals=self.first)
        self.num_factories += not any(result is old for old in known)
        return result


Start = Callable[[str, str], Process]


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    (tmp_path / "site-packages").mkdir()
    monkeypatch.syspath_prepend(tmp_path / "site-packages")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delattr(sys.modules["__main__"], "__file__", raising=False)
    monkeypatch.setattr("resilient.core.imports.script_packages", set())
    monkeypatch.setattr("resilient.core.packages.LIBRARIES", LIBRARIES | {"case_library"})
    monkeypatch.setattr("resilient.core.imports._last_before_script", next(reversed(sys.modules)))
    started: list[Process] = []

    def start(preamble: str, body: str) -> Process:
        started.append(Process(tmp_path, preamble, body))
        return started[-1]

    yield start
    for process in started:
        process.first.set_back()
    os.environ.pop("CASE_IMPORTED", None)
    for name in [name for name in sys.modules if name.startswith("case_")]:
        del sys.modules[name]


def switch(read: str, change: str) -> tuple[str, str]:
    return "", f"found = {read}\n{change}\nassert {read} != found\nreturn found"


PRECISIONS = "torch.backends.cuda.matmul.fp32_precision, torch.backends.cudnn.conv.fp32_precision"

SET_BACK = {
    "a new variable": switch("os.getenv('CASE')", "os.environ['CASE'] = '1'"),
    "a changed variable": switch("os.getenv('PATH')", "os.environ['PATH'] += ':/case'"),
    "a removed variable": switch("os.getenv('PATH')", "del os.environ['PATH']"),
    "arguments": switch("list(sys.argv)", "sys.argv.append('--fast')"),
    "directory": switch("os.getcwd()", "os.chdir('/')"),
    "collector": switch(
        "(gc.isenabled(), gc.get_threshold())", "gc.disable(); gc.set_threshold(9)"
    ),
    "default type": switch("torch.ones(1).dtype", "torch.set_default_dtype(torch.float64)"),
    "default device": switch("torch.ones(1).device", "torch.set_default_device('meta')"),
    "grad mode": switch("torch.is_grad_enabled()", "torch.set_grad_enabled(False)"),
    "autocast": switch("torch.is_autocast_enabled('cpu')", "torch.autocast('cpu').__enter__()"),
    "old precision": switch(f"({PRECISIONS})", "torch.set_float32_matmul_precision('medium')"),
    "new precision": switch(f"({PRECISIONS})", "torch.backends.fp32_precision = 'tf32'"),
    "tf32": switch(f"({PRECISIONS})", "torch.backends.cudnn.allow_tf32 = False"),
    "deterministic": switch(
        "torch.are_deterministic_algorithms_enabled()", "torch.set_deterministic_debug_mode(2)"
    ),
    "nested options": (
        "args = argparse.Namespace(log=sys.stdin, optim=argparse.Namespace(lr=numpy.float32(1)))",
        "args.optim.lr *= 2; args.new = getattr(args, 'new', 0) + 1\n"
        "return args.optim.lr, args.new",
    ),
    "a deep container with an alias": (
        "sizes = deep = [8]\nfor _ in range(2000): deep = {'next': (deep,)}\nsizes = None",
        "last = deep\nwhile type(last) is dict: last = last['next'][0]\n"
        "last.append(last[-1] * 2); return list(last)",
    ),
    "other containers": (
        "order, seen, last = collections.OrderedDict(a=1, b=2), {1}, collections.deque([1])",
        "found = repr((order, seen, last)); order.move_to_end('a'); seen.add(2); last.pop()\n"
        "return found",
    ),
    "a frozendict, or a tuple before Python 3.15": (
        "import builtins; config = getattr(builtins, 'frozendict', lambda d: (d[0],))({0: [8]})",
        "config[0][0] //= 2; return config[0][0]",
    ),
    "annotations of unknown names": (
        "@dataclasses.dataclass\nclass Options: size: Unknown = 8\noptions = Options(); count = 1",
        "global count; count += 1; options.size //= 2; return options.size, count",
    ),
    "a class as options": ("class CFG: size = 8", "CFG.size //= 2; return CFG.size"),
    "slots": (
        "@dataclasses.dataclass(slots=True)\nclass Options: size: int = 8\noptions = Options()",
        "options.size //= 2; return options.size",
    ),
    "a helper's global": (
        "count = 0\ndef draw():\n    global count; count += 1; return count",
        "return draw()",
    ),
    "a closure": (
        "def make(count=0):\n    def draw():\n        nonlocal count; count += 1; return count\n"
        "    return draw\ndraw = make()",
        "return draw()",
    ),
    "a cached function": (
        "@functools.cache\ndef options(): return {'size': 8}",
        "options()['size'] //= 2; return options()['size']",
    ),
    "generators": (
        "a, b, c = random.Random(0), numpy.random.default_rng(0), torch.Generator()\n"
        "d = numpy.random.RandomState(0)",
        "return a.random(), b.random(), torch.rand(1, generator=c).item(), d.rand()",
    ),
    "shuffled data": (
        "files = [(str(index), index) for index in range(200_000)]",
        "random.Random(0).shuffle(files); return files[:3]",
    ),
    "an unused generator": ("numbers = (number for number in range(9)); next(numbers)", "return 1"),
    "large data that stays alive": (
        "data = {'sizes': [8], 'parts': [(torch.ones(1 << 20), 1), [numpy.ones(3)]]}\n"
        "first, second = numpy.ones(1 << 20), torch.zeros(1).expand(1 << 20, 1 << 20)",
        "global first, second; first, second = second, first\n"
        "data['sizes'][0] *= 2; data['parts'].reverse(); data['new'] = len(data)\n"
        "return data['sizes'][0], len(data['parts'][0]), data['new'], first.shape",
    ),
    "the modes of a module": (
        "net = torch.nn.Linear(1, 1)",
        "found = net.training, net.bias.requires_grad; net.eval().requires_grad_(False)\n"
        "return found",
    ),
    "a new array": ("scale = numpy.ones(3)", "global scale; scale = scale * 2; return scale.sum()"),
}


@pytest.mark.parametrize("name", SET_BACK)
def test_each_call_finds_the_same(start: Start, name: str, capfd: pytest.CaptureFixture) -> None:
    process = start(*SET_BACK[name])
    expected = process.call()
    for _ in range(2):
        assert process.first.set_back() == ""
        assert process.call() == expected
    assert not capfd.readouterr().err


STUCK = {  # the path that is named, the preamble and the train function
    "data": ("data = numpy.ones((1000, 1000))", "data[999, 1] = 0"),
    "args.weights": (
        "args = argparse.Namespace(weights=torch.ones(9999))",
        "args.weights.data[7] = 0",
    ),
    "log.count": (
        "class Log: pass\nlog = Log(); log.count, log.parts = 0, [threading.Lock()]",
        "log.count += 1",
    ),
    "rows": (
        "rows = [{'text': 'a'} for _ in range(5000)]",
        "for row in rows: row['text'] += '!'",
    ),
    "config": ("import types; config = types.MappingProxyType({0: [8]})", "config[0][0] //= 2"),
    "seeds": ("seeds = itertools.count()", "next(seeds)"),
    "files": ("files = iter('abc')", "next(files)"),
    "numbers": ("numbers = (number for number in range(9)); next(numbers)", "next(numbers)"),
    "net": ("net = torch.nn.Linear(1, 1)", "net.register_forward_hook(print)"),
    "case_library.size": ("import case_library", "case_library.size //= 2"),
    "case_library._size": ("import case_library", "import case_library as lib; lib._size //= 2"),
    "Layer.forward": (
        "def patch(kind): kind.forward = torch.no_grad()(lambda self: 2)",
        "import case_library; patch(case_library.Layer)",
    ),
    "": (  # the library's own cache only has the name of an attribute of the script
        "import case_library, argparse",
        "self = argparse.Namespace(); self._size = case_library.Layer().forward()",
    ),
    "os.environ.CASE_IMPORTED": ("", "os.environ['CASE_IMPORTED'] = '0'; import case_library"),
}
LIBRARY = """
import os; size = _size = 8; os.environ['CASE_IMPORTED'] = '1'
class Layer:
    def forward(self):
        global _size; _size = 1
"""


@pytest.mark.parametrize("path", STUCK)
def test_what_cannot_be_set_back_is_named(start: Start, tmp_path: Path, path: str) -> None:
    (tmp_path / "site-packages/case_library.py").write_text(LIBRARY)
    process = start(*STUCK[path])
    process.first.end_set_up({})
    process.call()
    assert process.first.set_back() == path


LARGE = {  # the value of `data`, and one of its arrays
    "array": ("numpy.ones(1 << 20)", "data"),
    "checkpoint": (
        "{'state': {i: {'m': torch.ones(1 << 17)} for i in range(9)}}",
        "data['state'][8]['m']",
    ),
    "data set": ("torch.utils.data.TensorDataset(torch.ones(1 << 20))", "data.tensors[0]"),
    "samples": ("[(numpy.ones(512), 0) for _ in range(2000)]", "data[1][0]"),
    "module": ("torch.nn.Linear(1024, 1024)", "data.weight"),
}


@pytest.mark.parametrize("name", LARGE)
@pytest.mark.parametrize("change", ["del data", "build(drop)"])
def test_the_script_can_free_large_data(start: Start, name: str, change: str) -> None:
    value, part = LARGE[name]
    preamble = f"import weakref\ndata = {value}\npart = weakref.ref({part})\n"
    preamble += "def drop():\n    global data; data = None"
    process = start(preamble, f"global data; gc.disable(); {change}; return part() is None")
    assert process.call()
    assert process.first.set_back() == "data"


def test_a_new_tuple_does_not_pass_for_one_that_is_gone(start: Start) -> None:
    preamble = "a, b = torch.ones(1 << 20), torch.ones(1); pair = a, b"
    process = start(preamble, "global pair; del pair; pair = b, a")
    process.call()
    assert process.first.set_back() == "pair"


DATA = {  # the value of `data`, and a change of one element
    "strided": ("numpy.ones((999, 999))[:, ::2]", "data[501, 7] = 2"),
    "tensor": ("torch.ones(999, 333)", "data.numpy()[998, 7] = 2"),
    "parameter": ("torch.nn.Parameter(torch.ones(3))", "data.data[1] = 2"),
    "sparse": ("torch.eye(3).to_sparse()", "data.values()[1] = 2"),
    "shared": ("torch.ones(1 << 17).share_memory_()", "data[5] = 2"),
    "numbers": ("list(range(9999))", "data[7777] = 0"),
    "samples": ("[(numpy.ones(2), [i]) for i in range(5000)]", "data[4321][0][1] = 2"),
    "tensors": ("list(torch.ones(2000, 2))", "data[1234].data[1] = 2"),
    "objects": ("[argparse.Namespace(a=[i]) for i in range(5000)]", "data[4321].a[0] = 2"),
    "tree": ("[[{'a': 1} for _ in range(50)] for _ in range(50)]", "data[49][48]['a'] = 2"),
    "array of objects": ("numpy.array([{}, {}])", "data[1]['a'] = 2"),
    "weights": ("torch.nn.Linear(2, 2)", "data.weight.data[1, 1] += 1"),
    "setting": ("torch.nn.Dropout(0.5)", "data.p /= 2"),
    "buffer": ("__import__('array').array('i', [1, 2])", "data[1] = 3"),
    "native": ("numpy.random.SeedSequence(0)", "data.spawn(1)"),
    "file": ("__import__('io').BufferedReader(__import__('io').BytesIO(b'ab'))", "data.read(1)"),
    "of a thread": ("threading.local()", "data.count = 1"),
}


@pytest.mark.parametrize("name", DATA)
def test_one_changed_element_is_found(start: Start, monkeypatch: pytest.MonkeyPatch, name: str):
    monkeypatch.setattr(holders, "MAX_COPIED_ITEMS", 6000)
    monkeypatch.setattr(holders, "MAX_OPENED_PARTS", 2000)
    monkeypatch.setattr("resilient.core.state.objects.scans._PIECE_BYTES", 1 << 19)
    value, change = DATA[name]
    process = start(f"data = {value}", change)
    with process.first.calling():
        pass
    assert process.first.set_back() == ""
    process.call()
    assert process.first.set_back() == "data" and not process.first.is_unsure


@pytest.mark.parametrize("mode", ["r", "r+", "c"])
def test_too_much_data_costs_a_process_unless_it_is_a_file(
    start: Start, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, mode: str
):
    monkeypatch.setattr(holders, "MAX_COST", 1 << 19)
    (tmp_path / "data").write_bytes(bytes(1 << 20))
    write = "data[0] = 1" * (mode != "r")
    process = start(f"data = numpy.memmap('{tmp_path}/data', mode='{mode}')\n{write}", "pass")
    process.call()
    expected = ("data", True) if mode == "c" else ("", False)
    assert (process.first.set_back(), process.first.is_unsure) == expected


HELPER = "_count = 0\ndef draw():\n    global _count; _count += 1; return _count"
USES = {
    "module": ("import case_helper", "return case_helper.draw()"),
    "function": ("from case_helper import draw", "return draw()"),
    "in the call": ("", "import case_helper; return case_helper.draw()"),
    "ahead": ("__import__('case_helper')", "import case_helper; return case_helper.draw()"),
    "no module": ("import runpy; draw = runpy.run_module('case_helper')['draw']", "return draw()"),
    "by name": ("import importlib", "return importlib.import_module('case_helper').draw()"),
}


@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize("folder", [".", "site-packages"])
def test_a_helper_is_set_back(start: Start, tmp_path: Path, folder: str, use: str):
    (tmp_path / folder / "case_helper.py").write_text(HELPER)
    process = start(*USES[use])
    assert [(process.call(), process.first.set_back()) for _ in range(2)] == [(1, "")] * 2


def test_a_library_may_fill_its_registry_by_an_import(start: Start, tmp_path: Path) -> None:
    library = "FORMATS = []\ndef read():\n    import case_plugin"
    (tmp_path / "site-packages/case_library.py").write_text(library)
    (tmp_path / "site-packages/case_plugin.py").write_text(
        "import case_library; case_library.FORMATS.append('png')"
    )
    process = start("import case_library", "case_library.read()")
    process.script.case_library.FORMATS.append("jpeg")  # as by the imports of a waiting spare
    process.call()
    assert process.first.set_back() == ""
    process.call()
    process.script.case_library.FORMATS.append("raw")
    assert process.first.set_back() == "case_library.FORMATS"


PACKAGE = """
import case_library, itertools, threading
class Registry:
    def __init__(self):
        self._lock, self._is_filled, self._names = threading.Lock(), False, []
    def add(self, name):
        assert name not in self._names
        self._names.append(name)
        return list(self._names)
    def get(self):
        with self._lock:
            if not self._is_filled:
                self._is_filled = True
                TABLE["size"] = TABLE.get("size", 0) + 1
        return TABLE["size"]
TABLE, registry, numbers, logger = {}, Registry(), itertools.count(), case_library.Logger()
"""
LOGGER = """
import io
class Logger:
    def __init__(self):
        self._file, self._levels = io.StringIO(), []
    def log(self):
        self._levels.append(1)
"""


@pytest.mark.parametrize(
    ("set_up", "loop", "path"),
    [
        ("registry.get()", "logger.log()", ""),
        ("registry.add('net')", "registry.get()", ""),
        ("logger.log()", "next(numbers)", ""),
        ("next(numbers)", "0", "case_helper.numbers"),
        ("registry.get()", "next(numbers)", "case_helper.numbers"),
    ],
)
def test_an_installed_package_is_set_back_as_a_whole_or_not_at_all(
    start: Start, tmp_path: Path, set_up: str, loop: str, path: str
) -> None:
    functions = f"def set_up(): return {set_up}\ndef loop(): {loop}"
    (tmp_path / "site-packages/case_helper.py").write_text(PACKAGE + functions)
    (tmp_path / "site-packages/case_library.py").write_text(LOGGER)
    process, found = start("import case_helper", "return case_helper.set_up()"), []
    for _ in range(1 if path else 3):
        found.append(process.call())
        process.first.end_set_up({})
        process.script.case_helper.loop()
        assert process.first.set_back() == path
        assert found[-1] == found[0]


def test_a_patch_of_torch_costs_a_process(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.nn.functional, "gelu", torch.nn.functional.gelu)
    process = start("F = torch.nn.functional", "old = F.gelu; F.gelu = lambda x: 2 * old(x)")
    process.call()
    assert process.first.set_back() == "torch.nn.functional.gelu"


def test_the_weights_of_a_protected_module_cost_no_process(start: Start) -> None:
    process = start("net = torch.nn.Sequential(torch.nn.BatchNorm1d(2))", "net(torch.eye(2))")
    process.first.end_set_up(restored_ids({"net": process.script.net}))
    process.call()
    assert process.first.set_back() == ""


def test_what_is_protected_costs_no_process(start: Start, capfd: pytest.CaptureFixture) -> None:
    process = start("average, losses = torch.zeros(3), []", "average.add_(1); losses.append(1)")
    process.first.end_set_up(restored_ids({"all": [process.script.average, process.script.losses]}))
    process.call()
    assert process.first.set_back() == "" and not capfd.readouterr().err
    assert process.script.average.sum() == 3, "the state is not touched"


@pytest.mark.parametrize("is_in_set_up", [False, True])
def test_an_object_of_a_library_may_change_by_use_in_the_loop(start: Start, is_in_set_up: bool):
    process = start("event = threading.Event()", "event.set()")
    actions = process.call, lambda: process.first.end_set_up({})
    for action in actions if is_in_set_up else reversed(actions):
        action()
    assert process.first.set_back() == ("event._flag" if is_in_set_up else "")


def test_a_collector_stays(start: Start) -> None:
    process = start("losses = []", "losses.append(1); return len(losses)")
    assert [(process.first.set_back(), process.call()) for _ in range(3)][-1] == ("", 3)


def test_a_container_that_the_set_up_fills_is_set_back(start: Start) -> None:
    process = start("hooks = []", "hooks.append(1); return len(hooks)")
    process.call()
    process.first.end_set_up({})
    assert (process.first.set_back(), process.call()) == ("", 1)


def test_what_an_import_has_changed_stays(start: Start, tmp_path: Path) -> None:
    (tmp_path / "site-packages/case_library.py").write_text(LIBRARY)
    (tmp_path / "case_models.py").write_text(
        "import case_script, case_library; case_script.NETS['b'] = size = 8\n"
        "def unused(): case_library._size = 1"
    )
    process = start(
        "NETS = {'a': 1}",
        "import case_library, case_models; case_models.size //= 2\n"
        "return os.getenv('CASE_IMPORTED'), dict(NETS), case_models.size",
    )
    for _ in range(2):
        assert process.first.set_back() == ""
        assert process.call() == ("1", {"a": 1, "b": 8}, 4)


def test_a_frozen_collector_frees_the_last_call(start: Start) -> None:
    process = start("", "net = torch.nn.Identity(); net.me = [net]; gc.freeze(); return net")
    net = weakref.ref(process.call())
    process.first.set_back()
    gc.collect()
    assert net() is None


OPTIONS = "args = argparse.Namespace(scale=1, names=['a'])"
FACTORIES = {  # the train function, and why its factory runs again
    "options, variables and switches": (
        """
        def load():
            global size
            args.scale *= 5; args.names.append('b'); size = 7; os.environ['CASE'] = '1'
            torch.set_default_dtype(torch.float64)
            return [1]
        global size
        build(load); size += 1
        return args.scale, list(args.names), size, os.getenv('CASE'), torch.get_default_dtype()
        """,
        "",
    ),
    "options of the call": (
        "own = {'size': 1}; build(lambda: [own.update(size=2)]); return own['size']",
        "it changes factory.own",
    ),
    "a global of the call": (
        "global own; own = {'size': 1}; build(lambda: [own.update(size=2)]); return own['size']",
        "it changes own",
    ),
    "a changed result": (
        "data = build(lambda: torch.ones(3)); data /= 2; return data.sum().item()",
        "the script has changed result",
    ),
    "a changed effect": (
        "build(lambda: [setattr(args, 'words', {})]); args.words[len(args.words)] = 1\n"
        "return len(args.words)",
        "the script has changed args.words",
    ),
    "a hook": (
        "net = build(torch.nn.Identity); net.register_forward_hook(lambda *a: 2 * a[2])\n"
        "return net(1)",
        "the script has changed result",
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", FACTORIES)
def test_a_factory_has_its_effects_in_each_call(
    start: Start, name: str, capfd: pytest.CaptureFixture
) -> None:
    body, reason = FACTORIES[name]
    process = start(OPTIONS, body)
    expected = process.call()
    for _ in range(2):
        assert process.first.set_back() == ""
        assert process.call() == expected
    assert process.num_factories == (3 if reason else 1)
    assert capfd.readouterr().err.count(f"again, because {reason}") == (2 if reason else 0)


def test_a_module_with_effects_is_built_again_for_another_rank(start: Start) -> None:
    process = start(OPTIONS, "build(lambda: setattr(args, 'scale', 2) or torch.nn.Identity())")
    for place in (0, 0, 1):
        process.first.set_back()
        process.call(place)
    assert process.num_factories == 2
