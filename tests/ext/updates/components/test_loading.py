"""A later process imports what the first one would have imported, unless the script writes it."""

import os
import py_compile
import re
import shutil

import pytest

from resilient.errors import ConfigError
from resilient.ext.updates import version
from resilient.ext.updates.comparison import compare
from resilient.ext.updates.loading import NOT_KEPT
from resilient.ext.updates.source_cache import SourceCache
from tests.ext.updates.components.processes import Node

OLD, NEW = "def f(): return 'old'\n", "def f(): return 'new'\n"


def test_no_edit_reaches_a_later_process(tmp_path):
    node = Node(tmp_path)
    names = "early", "late", "broken", "moved", "package/__init__", "package/inner", "space/inner"
    node.write({f"{name}.py": OLD for name in (*names, "not-searched/missed")})
    missed = "sys.path.append('not-searched'); import missed"
    node.run("import early", missed)
    assert node.lines == ""
    node.write(dict.fromkeys(["early.py", "late.py", "not-searched/missed.py"], NEW))
    node.write({"broken.py": "def f(", "moved/__init__.py": NEW})
    py_compile.compile(tmp_path / "late.py")
    (tmp_path / "moved.py").unlink()
    shutil.rmtree(tmp_path / "package")
    shutil.rmtree(tmp_path / "space")
    training = f"""{missed}, inspect, late, broken, moved, package.inner, space.inner
for module in early, late, broken, moved, package, package.inner, space.inner, missed:
    assert (module.f(), inspect.getsource(module.f)) == ('old', {OLD!r}), module
print(late.__file__)"""
    assert node.run("import early", training) == str(tmp_path / "late.py")
    assert "early.py is different" in node.lines


def test_an_edit_during_a_set_up_reaches_no_process(tmp_path):
    node = Node(tmp_path)
    node.write({"lazy.py": OLD})
    edit = f"Path('lazy.py').write_text({NEW!r}); import lazy; print(lazy.f())"
    save = f"Path('early.py').write_text({OLD!r}); import early"
    assert node.run(save, f"CODE.enter(CODE.digest); {edit}") == "old"
    assert "lazy.py is different" in node.lines
    node.write({"early.py": NEW})
    assert node.run(f"{edit}; import early; print(early.f())") == "old\nold"


def test_a_process_outwaits_the_search_of_another_and_names_a_cut_one(tmp_path):
    node = Node(tmp_path)
    node.cache.claim("search ")
    preamble = """
import threading, types
from resilient.ext.updates import loading
from resilient.ext.updates import version
version.SEARCH_S, polls = 0.01, []
loading.time = types.SimpleNamespace(monotonic=lambda: len(polls) / 1000, sleep=polls.append)
os.scandir = lambda folder: threading.Event().wait()"""
    assert int(node.run(preamble, "print(len(polls))")) >= 20
    assert re.search("incomplete.* 0.01 s", node.lines)


def test_json_is_configuration_only_where_scripts_do_not_write_it(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    node, read = Node(tmp_path), {"configs/a.json", "b.json", "c.json"}
    written = "config.json", "d.json", "e.json", "confusion/f.json", "configs/resolved.json"
    node.write(dict.fromkeys([*read, *written], "{}"))
    arguments = "--deepspeed", "b.json", "--config=c.json", "-o", "d.json", "--save-config=e.json"
    found = version.take(node.cache, version.Folders(str(tmp_path)), ["."], {}, arguments, {})
    assert found.configuration.keys() == read


def test_a_stale_compiled_file_is_not_used(tmp_path):
    node, path = Node(tmp_path), tmp_path / "recipe.py"
    path.write_text(OLD)
    py_compile.compile(path)
    before = path.stat()
    path.write_text(NEW)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert node.run("import recipe; print(recipe.f())") == "new"


@pytest.mark.slow
@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_a_fresh_interpreter_gets_the_kept_script_and_modules(tmp_path, method):
    node = Node(tmp_path)
    node.write({"main.py": "import recipe; print(recipe.f())", "recipe.py": OLD})
    training = f"""
import multiprocessing
__file__ = os.path.abspath('main.py')
os.unlink('main.py'); Path('recipe.py').write_text({NEW!r})
multiprocessing.set_forkserver_preload(['__main__', 'recipe'])
multiprocessing.get_context({method!r}).Process(target=int).start()"""
    assert node.run("", training) == "old"


def test_generated_files_come_from_disk_and_are_not_compared(tmp_path):
    node = Node(tmp_path)
    node.write({"early.py": "", "again.py": "", "marked.py": NOT_KEPT})
    preamble = """
def make(name, load=importlib.import_module, mark=''):
    Path(f'{name}.py').write_text(f'pid = {os.getpid()}' + mark)
    assert load(name).pid == os.getpid(), name
make('early', mark='\\n# resilient: read from disk')
import again"""
    training = """
import time; time.sleep(0.02)  # the clock of files is coarse
make('marked'); make('fresh'); make('again', lambda name: importlib.reload(again))
print(comparison.own_description().decode())"""
    first = node.run(preamble, training)
    assert re.findall(r"warning: (\S+py)", node.lines) == ["fresh.py", "again.py"]
    compare([first.encode(), node.run(preamble, training).encode()])


def test_ranks_compare_only_what_both_have_loaded(tmp_path):
    found = []
    for name, text in ("a", OLD), ("b", NEW):
        node = Node(tmp_path / name)
        node.write({"not-searched/recipe.py": text, f"not-searched/{name}.py": ""})
        show = "print(comparison.own_description().decode())"
        training = f"sys.path.append('not-searched'); import {name}; {show}; import recipe; {show}"
        found += node.run("", training).encode().splitlines()
    compare(found[:3])
    with pytest.raises(ConfigError, match=r"recipe.py is \w+ on rank 1 and \w+ on rank 3"):
        compare(found)


def test_the_search_is_bounded(tmp_path, monkeypatch):
    monkeypatch.setattr(version, "MAX_ENTRIES", 8)
    node = Node(tmp_path)
    left_out = ["c/d/e/f/deep.py", "run-1/copy.py", *(f"data/f{n}.py" for n in range(9))]
    node.write(dict.fromkeys(["__init__.py", "a/b/near.py", *left_out], ""))
    (tmp_path / "loop").symlink_to(".")
    os.mkfifo(tmp_path / "pipe.py")

    def found():
        return set(
            version.take(node.cache, version.Folders(str(tmp_path)), ["."], {}, (), {}).files
        )

    assert found() == {"__init__.py", "a/b/near.py"}
    monkeypatch.setattr(version, "MAX_FOLDERS", 2)
    assert found() == {"__init__.py"}


def test_a_killed_writer_spoils_no_entry_of_the_cache():
    cache = SourceCache.create()
    cache.put("table", {"a": "first"})
    with open(cache.paths[0], "ab") as index:
        index.write(b'\n["table", false, {"b": [1')
    assert cache.keys("table") == {"a"}
    SourceCache(cache.paths).put("table", {"a": "second", "b": "whole"})
    assert cache.texts("table") == {"a": "first", "b": "whole"}


READ = "print(Path('{}').read_text(), open('{}', 'rb').read().decode())"


def set_up(name: str, *, is_repeated: bool) -> str:
    return f"CODE.begin_set_up(1, is_repeated={is_repeated}); {READ.format(name, name)}"


def test_a_later_set_up_and_preamble_read_the_first_text_files(tmp_path):
    node, early = Node(tmp_path), READ.format("early.yaml", "early.yaml")
    node.write({"script.py": f"from pathlib import Path  # resilient\n{early}"})
    node.write({"early.yaml": "a", "params.json": "b"})
    assert node.run("import script", set_up("params.json", is_repeated=False)) == "a a\nb b"
    node.write({"early.yaml": "edited"})
    (tmp_path / "params.json").unlink()
    later = f"{set_up('params.json', is_repeated=True)}; CODE.end_set_up(); {early}"
    assert node.run("import script", later) == "a a\nb b\nedited edited"


@pytest.mark.parametrize("name", ["rewritten.json", "latest.txt"])
def test_a_text_file_that_the_job_makes_is_read_from_disk(tmp_path, name):
    node = Node(tmp_path)
    node.write({name: "old"})
    by_other_rank = f"os.system('printf new > {name}'); {READ.format(name, name)}"
    first = f"{set_up(name, is_repeated=False)}; {by_other_rank}"
    assert node.run("", first) == "old old\nnew new"
    assert node.run("", set_up(name, is_repeated=True)) == "new new"


def test_a_set_up_may_read_another_content_than_the_preamble(tmp_path):
    node, read = Node(tmp_path), READ.format("run.yaml", "run.yaml")
    node.write({"script.py": f"from pathlib import Path  # resilient\n{read}", "run.yaml": "a"})
    node.run("import script")
    node.write({"run.yaml": "b"})
    check = "comparison.compare([comparison.own_description()])"
    later = f"{set_up('run.yaml', is_repeated=True)}; {check}"
    assert node.run("import script", later) == "a a\nb b"


@pytest.mark.slow
def test_a_later_node_with_an_edited_text_file_does_not_train(tmp_path):
    first, later = Node(tmp_path), Node(tmp_path)
    first.write({"params.json": "old"})
    first.run("", set_up("params.json", is_repeated=False))
    later.run()
    first.write({"params.json": "new"})
    describe = (
        f"{set_up('params.json', is_repeated=True)}; print(comparison.own_description().decode())"
    )
    descriptions = [node.run("", describe).splitlines()[-1].encode() for node in (first, later)]
    with pytest.raises(ConfigError, match=r"params.json has changed .*rank 1"):
        compare(descriptions)
