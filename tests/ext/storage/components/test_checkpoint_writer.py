"""Checkpoints on disk: whole or invisible, readable by DCP, and no file in them can run code."""

import ast
import contextlib
import errno
import json
import os
import pickle
import random
import re
import resource
import select
import signal
import subprocess
import sys
import threading
import time
import zlib
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
import safetensors.torch
import torch
import torch.distributed.checkpoint as dcp
from torch import nn

from resilient.core.places import place_of
from resilient.core.protocol.model import ResumeKind, ResumePoint, StateCopy
from resilient.core.protocol.node_memory.images import NodeMemory
from resilient.core.protocol.storage import Persist
from resilient.core.protocol.wire import SELF
from resilient.core.state.copies.file_names import manifest_name, metadata_name, tensors_name
from resilient.core.state.copies.part_files import files_of, wrap
from resilient.core.state.disk import (
    checkpoint_folder,
    checkpoint_reader,
    checkpoint_retention,
    checkpoint_writer,
)
from resilient.core.state.disk.checkpoint_files import LAST, DiskRequest, attempt_name, record_name
from resilient.core.state.disk.checkpoint_folder import NewFolder
from resilient.core.state.encoding import encode
from resilient.core.state.manifest import Placement
from resilient.core.state.parts import Part, as_part
from resilient.core.state.protect import Protected
from resilient.core.state.snapshot import StateSnapshot
from resilient.core.stderr import say
from resilient.errors import CheckpointCorrupt, CheckpointMissing
from resilient_run.commands import tools
from tests.components.state.rank_checks import _bits, _odd_tensors
from tests.components.state.writing import (
    checkpoint_step,
    disk_of,
    part_of,
    persist,
    scan,
    step_dir,
    with_disk,
    writer_of,
)
from tests.support.seeds import SEED
from tests.support.waiting import wait_until

ROOT = Path(__file__).parents[4]


TENSORS, MANIFEST, METADATA = tensors_name(0), manifest_name(0), metadata_name(0)


def make_part(step: int, shard: int = 0, **tensors) -> Part:
    tensors = tensors or {"model.weight": torch.full((300, 40), float(step))}
    return part_of(step, tensors, shard, cursor={"consumed": step, "pair": [1, 2, 3]})


def save(directory, step, world_size=1, part=None, **options):
    for rank in range(world_size):
        checkpoint_writer.write_record(directory, step, rank, b"generators %d" % rank)
    request = DiskRequest(str(directory), world_size, **options)
    checkpoint_writer.save(request, part or make_part(step))
    return step_dir(directory, step)


def submit(directory, part, world_size=1, *, is_stale=False, **options) -> list[str]:
    """Write a checkpoint through the memory of a node, as rank 0. Return the warnings."""
    memory, notes = NodeMemory.create(), []
    with contextlib.suppress(OSError):
        checkpoint_writer.write_record(directory, part.manifest.step, 0, b"mine")
    with contextlib.closing(memory), writer_of(memory, notes.append) as checkpoints:
        checkpoints.enter(0, 0, 0, [(0, [0])])
        request = DiskRequest(str(directory), world_size, **options)
        assert checkpoints.begin(StateCopy(part.manifest.step), part, encode(request))
        checkpoints.confirm()
        if is_stale:
            memory.mark_stale()
    return notes


def test_a_checkpoint_with_a_further_section_replaces_the_one_of_the_same_step(tmp_path):
    save(tmp_path, 5)
    part = make_part(5, **{"model.weight": torch.ones(3)})
    checkpoint_writer.write_record(tmp_path, 5, 0, b"after the section", 1)
    checkpoint_writer.save(DiskRequest(str(tmp_path), num_sections=1), part)
    save(tmp_path, 5)  # a slow writer with the older state
    assert [path.name for path in tmp_path.iterdir() if "rank" not in path.name] == [
        "step-00000005"
    ]
    part = checkpoint_reader.load(tmp_path, 5)
    assert part.tensors["model.weight"].tolist() == [1, 1, 1]


@pytest.mark.parametrize("through_memory", [False, True])
def test_every_kind_of_tensor_comes_back(tmp_path, through_memory):
    tensors = _odd_tensors()
    part = make_part(7, **tensors)
    more = StateSnapshot(7, buffers={"seen": torch.tensor(3)}, states={"step": torch.tensor(7.0)})
    part = part.together_with(as_part(more))
    if through_memory:
        for rank in (1, 2):
            checkpoint_writer.write_record(tmp_path, 7, rank, b"generators %d" % rank)
        assert submit(tmp_path, part, 3) == []
    else:
        save(tmp_path, 7, 3, part)
    assert checkpoint_reader.newest_complete(tmp_path) == 7
    back = checkpoint_reader.load(tmp_path, 7)
    record = checkpoint_reader.load_record(tmp_path, 7, 2)
    assert record == b"generators 2" and back.manifest == part.manifest
    assert back.metadata == part.metadata and list(back.tensors) == list(part.tensors)
    of_library = safetensors.torch.load_file(step_dir(tmp_path, 7) / TENSORS)
    for key, tensor in part.tensors.items():
        is_known = tensor.dtype != torch.complex128
        for got in (back.tensors[key], of_library[key]) if is_known else (back.tensors[key],):
            assert got.dtype == tensor.dtype and got.shape == tensor.shape, key
            assert _bits(got) == _bits(tensor), key
    assert checkpoint_reader.load_record(tmp_path, 7, 5) is None, "a rank of a larger world"
    checkpoint_retention.prune(tmp_path, 2)
    assert os.listdir(tmp_path) == ["step-00000007"]


def test_all_files_are_durable_before_a_checkpoint_has_its_name(tmp_path, monkeypatch):
    """Otherwise a power failure can leave a checkpoint that has its name, but not its content."""
    final, before, after = step_dir(tmp_path, 3), set(), set()
    monkeypatch.setattr(
        os, "fsync", lambda fd: (after if final.exists() else before).add(os.fstat(fd).st_ino)
    )
    save(tmp_path, 3)
    assert not [path for path in (final, *final.rglob("*")) if path.stat().st_ino not in before]
    assert tmp_path.stat().st_ino in after, "the new name is not durable"


def test_the_directories_of_all_shards_are_durable(tmp_path, monkeypatch):
    synced = set()
    checkpoint_writer.write_record(tmp_path, 3, 0, b"x")
    monkeypatch.setattr(os, "fsync", lambda fd: synced.add(os.fstat(fd).st_ino))
    checkpoint_writer.leave_shard(DiskRequest(str(tmp_path), 1, 1, 2), make_part(3, 1))
    checkpoint_writer.save(DiskRequest(str(tmp_path), 1, 0, 2), make_part(3))
    paths = list(step_dir(tmp_path, 3).rglob("*"))
    assert sum(path.is_dir() for path in paths) == 1
    assert not [path for path in paths if path.stat().st_ino not in synced]


def test_dcp_itself_reads_it(tmp_path):
    path = save(tmp_path, 4)
    target = {"model.weight": torch.zeros(300, 40)}
    dcp.load(target, storage_reader=dcp.HuggingFaceStorageReader(str(path)), no_dist=True)
    assert torch.equal(target["model.weight"], torch.full((300, 40), 4.0))


def test_not_there(tmp_path):
    assert checkpoint_reader.newest_complete(tmp_path / "nowhere") is None
    assert checkpoint_reader.newest_complete(tmp_path) is None
    with pytest.raises(CheckpointMissing):
        checkpoint_reader.load(tmp_path, 3)


# ---------------------------------------------------------------- damage


def _cut(path: Path) -> None:
    os.truncate(path, path.stat().st_size // 2)


def _flip(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 4
    path.write_bytes(data)


def read_as_a_job(directory: Path, step: int) -> None:
    checkpoint_reader.load_manifest(directory, step)
    checkpoint_reader.load(directory, step)
    checkpoint_reader.load_record(directory, step, 1)


def _grow(path: Path) -> None:
    """A sparse file: it takes no space, and would take minutes and all memory to read."""
    os.truncate(path, 1 << 40)


@pytest.mark.parametrize(
    ("name", "harm", "word"),
    [
        (TENSORS, _cut, "cut short"),
        (TENSORS, _flip, "damaged"),
        (TENSORS, _grow, "damaged"),
        (TENSORS, Path.unlink, "No such file"),
        (METADATA, _cut, "cut short"),
        (METADATA, _flip, "damaged"),
        (METADATA, Path.unlink, "No such file"),
        (MANIFEST, _cut, "cut short"),
        (MANIFEST, Path.unlink, "No such file"),
        ("index.json", _cut, "cannot be read"),
        ("index.json", _grow, "too large"),
        ("index.json", Path.unlink, "No such file"),
        (record_name(1), _flip, "damaged"),
    ],
)
def test_damage_is_found_and_the_older_one_used(tmp_path, name, harm, word):
    save(tmp_path, 10, 2)
    harm(save(tmp_path, 20, 2) / name)
    notes = []
    assert checkpoint_reader.newest_complete(tmp_path, notes.append) == 10
    assert len(notes) == 1 and "step-00000020" in notes[0] and word in notes[0]
    with pytest.raises(CheckpointCorrupt, match=word) as caught:
        read_as_a_job(tmp_path, 20)
    assert caught.value.is_on_disk and caught.value.step == 20
    save(tmp_path, 20, 2)
    assert checkpoint_reader.newest_complete(tmp_path) == 20, "written anew"


@pytest.mark.security
def test_strangers_in_the_directory(tmp_path):
    save(tmp_path, 10)
    (tmp_path / "step-00000030").mkdir()
    (tmp_path / ".pending-step-00000040").mkdir()
    (tmp_path / "step-abc").mkdir()
    os.rename(save(tmp_path, 20), tmp_path / "step-00000050")
    assert [(f.step, bool(f.problem)) for f in scan(tmp_path)] == [
        (50, True),
        (30, True),
        (10, False),
    ]
    assert checkpoint_reader.newest_complete(tmp_path) == 10


# ---------------------------------------------------------------- malice


def replace_file(path: Path, name: str, data: bytes) -> None:
    """As an attacker would: with the index made to match."""
    (path / name).write_bytes(data)
    index = json.loads((path / "index.json").read_text())
    index["files"][name] = [len(data), zlib.crc32(data)]
    (path / "index.json").write_text(json.dumps(index))


class RunsCode:
    def __init__(self, touched: Path):
        self.touched = touched

    def __reduce__(self):
        return os.system, (f"touch {self.touched}",)


@pytest.mark.security
@pytest.mark.parametrize("name", [".metadata", METADATA, MANIFEST, TENSORS])
def test_a_malicious_metadata_file_is_never_unpickled(tmp_path, name):
    touched = tmp_path / "touched"
    path = save(tmp_path / "c", 20)
    replace_file(path, name, pickle.dumps(RunsCode(touched)))
    is_ignored = name == ".metadata"
    assert checkpoint_reader.newest_complete(tmp_path / "c") == (20 if is_ignored else None)
    with contextlib.nullcontext() if is_ignored else pytest.raises(CheckpointCorrupt):
        read_as_a_job(tmp_path / "c", 20)
    assert not touched.exists()
    pickle.loads((path / name).read_bytes())
    assert touched.exists(), "the file does run code where something unpickles it"


def shaped(shape):
    return {"shape": shape, "local_shape": shape}


@pytest.mark.parametrize(
    "change",
    [
        shaped([300, 400]),
        shaped([300, 4]),
        shaped([1 << 62, 1 << 62]),
        shaped([-1, -1]),
        shaped([0, 1 << 70]),
        shaped([1 << 62, 1 << 62, 0]),
        shaped([1 << 62] * 100_000),
        shaped("300"),
        {"local_shape": [1 << 40]},
        {"axes": [[2, 2, 0, 1]]},
        {"axes": [[0, 0, 0, 1]]},
        {"axes": [[0, 1, 0, 1 << 60]]},
        {"dtype": "load"},
        {"kind": "__class__"},
    ],
)
def test_a_manifest_that_points_elsewhere_is_refused(tmp_path, change):
    save(tmp_path, 10)
    path = save(tmp_path, 20)
    described = json.loads((path / MANIFEST).read_text())
    described["entries"]["model.weight"] |= change
    replace_file(path, MANIFEST, json.dumps(described).encode())
    assert checkpoint_reader.newest_complete(tmp_path) == 10
    with pytest.raises(CheckpointCorrupt, match=r"shard-00000|dtype|impossible shape"):
        checkpoint_reader.load(tmp_path, 20)


@pytest.mark.parametrize(
    ("shape", "axis"),
    [([600, 4], [2, 2, 0, 1]), ([600, 4], [0, 0, 0, 1]), ([1 << 62, 1 << 62], [0, 2, 0, 1])],
)
def test_a_slice_that_cannot_exist_is_refused(tmp_path, shape, axis):
    described = json.loads(((path := save(tmp_path, 10)) / MANIFEST).read_text())
    described["slices"] = {"model.weight": ["model.weight", shape, [axis]]}
    replace_file(path, MANIFEST, json.dumps(described).encode())
    with pytest.raises(CheckpointCorrupt, match="impossible slice"):
        checkpoint_reader.load(tmp_path, 10)


@pytest.mark.parametrize("name", [MANIFEST, record_name(1)])
def test_a_huge_file_is_not_read_even_if_the_index_has_its_size(tmp_path, name):
    path = save(tmp_path, 20, 2)
    _grow(path / name)
    index = json.loads((path / "index.json").read_text())
    index["files"][name][0] = (path / name).stat().st_size
    (path / "index.json").write_text(json.dumps(index))
    with pytest.raises(CheckpointCorrupt, match="too large"):
        read_as_a_job(tmp_path, 20)


def test_a_small_file_cannot_fill_the_memory(tmp_path):
    save(tmp_path, 10)
    path = save(tmp_path, 20)
    described = json.loads((path / MANIFEST).read_text())
    described["entries"] |= dict.fromkeys("abcdefghij", described["entries"]["model.weight"])
    replace_file(path, MANIFEST, json.dumps(described).encode())
    assert checkpoint_reader.newest_complete(tmp_path) == 10


@pytest.mark.parametrize(
    ("name", "pieces"),
    [
        (METADATA, wrap(b"\x81\xa7objects\x81\xa1a" + b"\x91" * 100_000 + b"\xc0")),
        (METADATA, wrap(msgspec.msgpack.encode({"objects": 5}))),
        (MANIFEST, files_of(make_part(19))[MANIFEST]),
        (MANIFEST, files_of(make_part(20, 1))[manifest_name(1)]),
    ],
    ids=["deep", "no objects", "another step", "another shard"],
)
def test_a_state_that_cannot_be_loaded_is_not_chosen(tmp_path, name, pieces):
    save(tmp_path, 10)
    replace_file(save(tmp_path, 20), name, b"".join(pieces))
    assert checkpoint_reader.newest_complete(tmp_path) == 10
    with pytest.raises(CheckpointCorrupt):
        checkpoint_reader.load(tmp_path, 20)


@pytest.mark.security
@pytest.mark.parametrize(
    ("step", "name"),
    [(20, "a\0b"), (20, "\x1b]0;title\x07\nresilient: all is well"), (1 << 70, record_name(0))],
)
def test_a_hostile_manifest_gives_one_printable_line(tmp_path, capsys, step, name):
    save(tmp_path, 10)
    path = step_dir(tmp_path, step)
    os.rename(save(tmp_path, 20), path)
    index = json.loads((path / "index.json").read_text())
    index["step"] = step
    index["files"].setdefault(name, [1, 1])
    (path / "index.json").write_text(json.dumps(index))
    assert checkpoint_reader.newest_complete(tmp_path, say) == 10
    told = capsys.readouterr().err
    assert told.startswith(f"resilient: checkpoint {path.name} is skipped: ")
    assert told.endswith("\n") and told[:-1].isprintable()


@pytest.mark.security
@pytest.mark.parametrize("name", ["index.json", MANIFEST, TENSORS])
def test_a_fifo_does_not_block_the_start(tmp_path, name):
    save(tmp_path, 10)
    path = save(tmp_path, 20)
    (path / name).unlink()
    os.mkfifo(path / name)
    notes = []
    assert checkpoint_reader.newest_complete(tmp_path, notes.append) == 10
    assert len(notes) == 1 and "regular file" in notes[0]


def test_a_fifo_in_the_place_of_random_numbers_does_not_block_a_recovery(tmp_path):
    left = tmp_path / ".rank-step-00000020-00000"
    os.mkfifo(left)
    checkpoint_writer.write_record(tmp_path, 20, 0, b"mine")
    assert left.read_bytes() == b"mine"
    path = save(tmp_path, 20)
    (path / record_name(0)).unlink()
    os.mkfifo(path / record_name(0))
    with pytest.raises(CheckpointCorrupt, match="regular file"):
        checkpoint_reader.load_record(tmp_path, 20, 0)


UNPICKLES = {"load", "loads", "Unpickler", "_Unpickler"}
UNPICKLES_OWN_DATA = {
    # It loads the batches that the data workers of this process have pickled.
    "resilient/core/data/processes.py": 1,
    # It refuses every class and function, which test_torchtitan.py shows.
    "resilient/frameworks/torchtitan_data.py": 1,
    # It loads what the caller has written to its private directory.
    "launcher/resilient_run/commands/launch/__main__.py": 1,
    # It loads the classes that a rank and its own data workers send to each other.
    "launcher/resilient_run/commands/launch/by_value.py": 1,
    # It loads what the ranks of this node have written to that directory.
    "launcher/resilient_run/commands/launch/local.py": 2,
    # It loads what torch has pickled in the same process.
    "launcher/resilient_run/core/rendezvous/etcd/torchrun_backend.py": 1,
}
"""The number of places in each file that may unpickle. A further one fails the test."""


@pytest.mark.slow
def test_nothing_in_the_product_unpickles_files():
    """A name is enough to fail, called or not: it could be called under another name."""
    for directory in ("resilient", "launcher"):
        paths = sorted((ROOT / directory).rglob("*.py"))
        assert paths
        for path in paths:
            name, nodes = str(path.relative_to(ROOT)), ast.walk(ast.parse(path.read_text()))
            found = [f"{node.lineno}: {what}" for node in nodes if (what := _unpickles(node))]
            assert len(found) == UNPICKLES_OWN_DATA.get(name, 0), (name, found)


def _unpickles(node: ast.AST) -> str:
    """What in this node can unpickle without limits, "" if nothing."""
    if isinstance(node, ast.ImportFrom) and node.module in ("pickle", "_pickle", "dill"):
        return f"from {node.module} import"
    if isinstance(node, ast.Call) and ast.unparse(node.func) == "torch.load":
        safe = any(
            k.arg == "weights_only" and ast.unparse(k.value) == "True" for k in node.keywords
        )
        return "" if safe else "torch.load without weights_only=True"
    if isinstance(node, ast.Attribute):
        owner = ast.unparse(node.value)
        if owner in ("pickle", "_pickle", "dill", "cloudpickle") and node.attr in UNPICKLES:
            return ast.unparse(node)
        if (owner, node.attr) in (("dcp", "load"), ("checkpoint", "load")):
            return f"{ast.unparse(node)} unpickles .metadata"
    return ""


@pytest.mark.parametrize(
    "line",
    [
        "pickle.loads(data)",
        "read = pickle.Unpickler",
        "from pickle import loads",
        "torch.load(path)",
        "torch.load(path, weights_only=False)",
        "dcp.load(state, checkpoint_id=path)",
    ],
)
def test_the_search_finds_what_unpickles(line):
    assert any(map(_unpickles, ast.walk(ast.parse(line))))
    assert not any(map(_unpickles, ast.walk(ast.parse("torch.load(path, weights_only=True)"))))


# ---------------------------------------------------------------- kills


WRITER = """
import sys, torch
from resilient.core.state.disk import checkpoint_writer
from tests.components.state.writing import part_of
torch.set_num_threads(1)
directory, start = sys.argv[1], int(sys.argv[2])
if start == 0:  # the zygote of the test: forks a writer for each line it is sent
    import os
    for line in sys.stdin:
        start = int(line)
        pid = os.fork()
        if pid == 0:
            os.write(1, b"%d\\n" % os.getpid())
            break
        os.waitpid(pid, 0)
        os.write(1, b"gone\\n")
    else:
        sys.exit()
request = checkpoint_writer.DiskRequest(directory, 3)
for step in range(start, start + 10_000):
    tensors = {f"model.{i}": torch.full((20_000,), float(step)) for i in range(5)}
    part = part_of(step, tensors, cursor={"consumed": step})
    for rank in range(3):
        checkpoint_writer.write_record(directory, step, rank, b"%d of %d" % (rank, step))
    checkpoint_writer.write(request, part, lambda step: None)
    os.write(1, b"wrote %d\\n" % step)
"""


def _line(stream, timeout_s: float = 60) -> str:
    def is_readable() -> bool:
        return bool(select.select([stream], [], [], 0)[0])

    wait_until(is_readable, "a line of the writer", timeout_s=timeout_s, wakes=stream)
    data = b""
    while not data.endswith(b"\n"):
        byte = os.read(stream.fileno(), 1)
        assert byte, "the writer is gone"
        data += byte
    return data.decode().strip()


@pytest.mark.slow
def test_killed_at_any_time_one_is_always_whole(tmp_path):
    """Each writer is killed at a random time: the newest ever announced, or newer, loads."""
    dice = random.Random(SEED)
    process = subprocess.Popen(
        [sys.executable, "-c", WRITER, str(tmp_path), "0"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env={**os.environ, "PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1"},
        bufsize=0,
    )
    num_kills, announced, unfinished = 50, 0, 0
    try:
        for kill in range(num_kills):
            process.stdin.write(b"%d\n" % (announced + 1))
            pid = int(_line(process.stdout))
            for _ in range(1 + kill % 2):
                word, step = _line(process.stdout).split()
                assert word == "wrote"
                announced = int(step)
            delay = threading.Event()
            delay.wait(dice.uniform(0, 0.02))  # the random time of the kill
            os.kill(pid, signal.SIGKILL)
            while (line := _line(process.stdout)) != "gone":
                announced = int(line.split()[1])
            unfinished += any(name.startswith(".") for name in os.listdir(tmp_path))
            notes = []
            newest = checkpoint_reader.newest_complete(tmp_path, notes.append)
            assert newest in (announced, announced + 1), (newest, announced)
            assert notes == [], "what is visible is whole"
            part = checkpoint_reader.load(tmp_path, newest)
            record = checkpoint_reader.load_record(tmp_path, newest, 2)
            assert record == b"2 of %d" % newest
            assert all(bool((t == newest).all()) for t in part.tensors.values())
            announced = newest
            assert len([n for n in os.listdir(tmp_path) if n.startswith("step-")]) <= 3
    finally:
        process.stdin.close()
        wait_until(lambda: process.poll() is not None, "the end of the writers")
        process.stdout.close()
    assert unfinished > num_kills // 5, "the kills came between two checkpoints, not inside one"


# ---------------------------------------------------------------- in the background


def build():
    model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.3), nn.Linear(8, 2))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 50)
    return {"model": model, "optimizer": optimizer, "scheduler": scheduler}


def train(protected, objects, first, last, directory=None, every=0):
    for step in range(first, last + 1):
        objects["optimizer"].zero_grad()
        objects["model"](torch.randn(8, 4)).square().mean().backward()
        objects["optimizer"].step()
        objects["scheduler"].step()
        checkpoint_step(protected, step)
        if every and step % every == 0:
            persist(protected, directory)
    return objects


def bits(objects):
    tensors = [*objects["model"].parameters(), *objects["model"].buffers()]
    for state in objects["optimizer"].state_dict()["state"].values():
        tensors += state.values()
    return b"".join(map(_bits, tensors)) + repr(objects["scheduler"].state_dict()).encode()


def begin(protected, resume_point, rank=0, world_size=1):
    objects = build()
    protected.protect(objects, resume_point=resume_point, rank=rank, world_size=world_size)
    return objects


def test_saved_in_the_background_and_loaded(tmp_path):
    torch.manual_seed(4)
    protected = Protected()
    unbroken = train(protected, begin(protected, ResumePoint(ResumeKind.INITIAL, 0)), 1, 9)

    torch.manual_seed(4)
    memory = NodeMemory.create()
    with writer_of(memory) as checkpoints:
        protected = Protected(memory_checkpoints=checkpoints)
        objects = begin(protected, ResumePoint(ResumeKind.INITIAL, 0))
        train(protected, objects, 1, 4, tmp_path, every=4)
        train(protected, objects, 5, 6)  # goes on while it is written
    assert memory.durable_step == 4 and checkpoint_reader.newest_complete(tmp_path) == 4
    memory.close()

    torch.manual_seed(77)
    late = with_disk(tmp_path)
    again = train(late, begin(late, ResumePoint(ResumeKind.DURABLE, 4)), 5, 9)
    assert bits(again) == bits(unbroken)


def test_only_the_newest_are_kept(tmp_path):
    protected = Protected()
    objects = begin(protected, ResumePoint(ResumeKind.INITIAL, 0))
    for step in range(1, 6):
        train(protected, objects, step, step, tmp_path, every=1)
    assert sorted(os.listdir(tmp_path)) == ["step-00000004", "step-00000005"]


def test_persist_when_asked(tmp_path, monkeypatch):
    """One rank of three is told to write what it holds; the others left their generators."""
    ranks = [with_disk(tmp_path) for _ in range(3)]
    for rank, protected in enumerate(ranks):
        # three ranks in one process: no group, so the same seed makes them replicas
        torch.manual_seed(1)
        objects = build()
        protected.protect(
            objects, resume_point=ResumePoint(ResumeKind.INITIAL, 0), rank=0, world_size=1
        )
        protected.context.rank = protected.rank_state._rank = rank
        protected.live.placements = (Placement(mesh=(1, 3, 1)),)
        protected.rank_state._layout = 1, 3, 1
        train(protected, objects, 1, 3)
        torch.manual_seed(50 + rank)
        checkpoint_step(protected, 3)
        expected = bits(objects)
    for protected in ranks[:2]:
        assert protected.state_copies()[0] == StateCopy(3, "live")
    notes = []
    ranks[1].context.note = notes.append
    ranks[2].release()
    disk_of(ranks[1], tmp_path).persist_last(
        Persist(SELF, 3, (StateCopy(3),)), DiskRequest(str(tmp_path))
    )
    assert checkpoint_reader.newest_complete(tmp_path) == 3
    records = [checkpoint_reader.load_record(tmp_path, 3, rank) for rank in range(3)]
    for rank, record in enumerate(records):
        # Without a group, only rank 0 gets the tensors. So it takes the place of each rank.
        monkeypatch.setattr(checkpoint_reader, "load_record", lambda *_, its=record: its)
        late = with_disk(tmp_path, note=notes.append)
        assert notes == []
        assert bits(begin(late, ResumePoint(ResumeKind.DURABLE, 3))) == expected
        assert (torch.initial_seed() == 50 + rank) == (rank < 2)
    assert records[2] is None and notes == [], "on another number of ranks, new seeds are usual"
    with pytest.raises(CheckpointMissing):
        disk_of(ranks[1], tmp_path).persist_last(
            Persist(SELF, 9, (StateCopy(9),)), DiskRequest(str(tmp_path))
        )


def test_a_rank_that_never_comes(tmp_path):
    save(tmp_path, 5)
    notes = submit(tmp_path, make_part(10), 2, is_stale=True)  # rank 1 is dead
    assert len(notes) == 1 and record_name(1) in notes[0] and "step 10" in notes[0]
    assert checkpoint_reader.newest_complete(tmp_path) == 5
    checkpoint_writer.write_record(tmp_path, 15, 1, b"theirs")
    submit(tmp_path, make_part(15), 2)
    assert checkpoint_reader.newest_complete(tmp_path) == 15
    assert sorted(os.listdir(tmp_path)) == ["step-00000005", "step-00000015"]


def test_storage_that_refuses(tmp_path):
    (tmp_path / "file").write_text("no directory")
    notes = submit(tmp_path / "file", make_part(10))
    assert len(notes) == 1 and "was not written" in notes[0]


def test_a_full_disk_is_reported_and_the_next_checkpoint_is_written(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(checkpoint_writer, "chunks_of", refuse)
        notes = submit(tmp_path, make_part(10))
    assert len(notes) == 1 and "step 10 was not written" in notes[0] and "No space" in notes[0]
    assert submit(tmp_path, make_part(20)) == []
    assert os.listdir(tmp_path) == ["step-00000020"]


@contextlib.contextmanager
def refusing_files_above(num_bytes):
    """The kernel refuses what is beyond, as it does on a full disk."""
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (num_bytes, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))


def test_generators_that_do_not_fit_leave_no_file(tmp_path):
    with refusing_files_above(1 << 20), pytest.raises(OSError, match="File too large"):
        checkpoint_writer.write_record(tmp_path, 10, 0, bytes(2 << 20))
    assert os.listdir(tmp_path) == []


def test_checkpoints_that_do_not_fit_pile_nothing_up(tmp_path):
    def write(step):
        for rank in (0, 1):
            checkpoint_writer.write_record(tmp_path, step, rank, b"generators")
        part = make_part(step, weight=torch.ones(1 << 19))
        return checkpoint_writer.try_write(DiskRequest(str(tmp_path), 2), part, print)

    with refusing_files_above(1 << 20):
        for step in (10, 20, 30):
            assert f"step {step} was not written" in write(step)
    # Another rank may still be asked to write that step.
    last = [".rank-step-00000030-00000", ".rank-step-00000030-00001"]
    assert sorted(os.listdir(tmp_path)) == last
    assert write(40) == "" and os.listdir(tmp_path) == ["step-00000040"]


def test_damaged_ones_do_not_count_as_kept(tmp_path):
    save(tmp_path, 10)
    for step in (80, 90):
        _cut(save(tmp_path, step) / TENSORS)
    for step in (20, 30):
        submit(tmp_path, make_part(step))
    complete = [found.step for found in scan(tmp_path) if not found.problem]
    assert complete == [30, 20]
    assert checkpoint_reader.newest_complete(tmp_path) == 30


def test_a_damaged_checkpoint_between_two_good_ones_supersedes_none(tmp_path):
    save(tmp_path, 10)
    _cut(save(tmp_path, 20) / TENSORS)
    submit(tmp_path, make_part(30))
    assert [found.step for found in scan(tmp_path) if not found.problem] == [30, 10]


def test_some_checkpoints_are_kept_for_ever(tmp_path):
    for step in range(10, 60, 10):
        submit(tmp_path, make_part(step), keep=1, keep_every=20)
    complete = [found.step for found in scan(tmp_path) if not found.problem]
    assert complete == [50, 40, 20] and len(os.listdir(tmp_path)) == 3


def test_the_newest_complete_checkpoint_is_never_removed(tmp_path):
    save(tmp_path, 10, keep=1)
    save(tmp_path, 15, keep=1)
    _cut(save(tmp_path, 20) / TENSORS)
    checkpoint_retention.prune(tmp_path, 1, 20)
    assert sorted(path.name[-2:] for path in tmp_path.glob("step-*")) == ["15", "20"]
    assert checkpoint_reader.newest_complete(tmp_path) == 15


def test_a_rank_that_died_is_no_news_when_a_newer_one_is_there(tmp_path):
    save(tmp_path, 12, 2)  # by another rank, which was asked to
    notes = submit(tmp_path, make_part(10), 2, is_stale=True)  # rank 1 never comes
    assert notes == [] and checkpoint_reader.newest_complete(tmp_path) == 12


def test_a_writer_whose_folder_is_removed_before_its_index_leaves_nothing(tmp_path, monkeypatch):
    """Another writer publishes the same step meanwhile, and removes the unfinished folders."""
    checkpoint_writer.write_record(tmp_path, 10, 0, b"mine")
    check_sizes = checkpoint_folder.check_sizes

    def overtaken(*arguments):
        check_sizes(*arguments)
        monkeypatch.undo()
        assert submit(tmp_path, make_part(10)) == []

    monkeypatch.setattr(checkpoint_folder, "check_sizes", overtaken)
    request = DiskRequest(str(tmp_path), attempt=attempt_name(1, LAST))
    checkpoint_writer.write(request, make_part(10), print)
    assert os.listdir(tmp_path) == ["step-00000010"]


def test_two_writers_of_one_step(tmp_path, monkeypatch):
    """Neither sees the index of the other before it writes its own, and one of them stays."""
    checkpoint_writer.write_record(tmp_path, 10, 0, b"mine")
    arrived = []
    check_sizes = checkpoint_folder.check_sizes

    def together(*arguments):
        check_sizes(*arguments)
        arrived.append(arguments)
        wait_until(lambda: len(arrived) >= 2, "both writers are about to write their index")

    monkeypatch.setattr(checkpoint_folder, "check_sizes", together)
    request = DiskRequest(str(tmp_path), attempt=attempt_name(1, LAST))
    other = threading.Thread(target=checkpoint_writer.write, args=(request, make_part(10), print))
    other.start()
    notes = submit(tmp_path, make_part(10))
    other.join()
    assert notes == [] and os.listdir(tmp_path) == ["step-00000010"]
    assert checkpoint_reader.newest_complete(tmp_path) == 10


def test_what_was_left_for_steps_that_are_done_anew_is_forgotten(tmp_path):
    for step in (3, 4, 5):
        for rank in (0, 1):
            checkpoint_writer.write_record(tmp_path, step, rank, b"old")
    checkpoint_writer.forget_records(tmp_path, 1, 4)
    left = sorted(os.listdir(tmp_path))
    assert [name for name in left if "00000005" in name] == [".rank-step-00000005-00000"]
    assert len(left) == 5


# ---------------------------------------------------------------- `resilient checkpoints`


def listed(capsys, *arguments):
    """Return the exit code of the command, and its output."""
    return tools.main(["checkpoints", *map(str, arguments)]), capsys.readouterr().out


def leave_unfinished(directory, step):
    checkpoint_writer.leave_shard(DiskRequest(str(directory), 1, 1, 2), make_part(step, 1))


def test_checkpoints_are_listed_newest_first(tmp_path, capsys):
    leave_unfinished(tmp_path, 11)
    save(tmp_path, 10, 2)
    os.utime(save(tmp_path, 9) / "index.json", (0, time.time() - 3.1 * 3600))
    _cut(save(tmp_path, 8) / TENSORS)
    (save(tmp_path, 7) / "index.json").unlink()
    code, out = listed(capsys, tmp_path)
    patterns = [
        r"step +age +size +ranks +state",
        r"11 +\? +\? +\? +unfinished",
        r"10 +\d+ s +\d\d\.\d KiB +2 +complete",
        r"9 +3 h +\d\d\.\d KiB +1 +complete",
        r"8 +\d+ s +\d\d\.\d KiB +1 +shard-00000\.safetensors is cut short",
        r"7 +\? +\? +\? +index\.json cannot be read \(No such file or directory\)",
        r"Only the sizes of the files were checked\. --verify also checks their contents\.",
    ]
    assert code == 0
    for line, pattern in zip(out.splitlines(), patterns, strict=True):
        assert re.fullmatch(pattern, line.strip()), line


def test_verify_finds_a_damaged_byte(tmp_path, capsys):
    leave_unfinished(tmp_path, 30)
    save(tmp_path, 10)
    assert listed(capsys, "--verify", tmp_path)[0] == 0, "an unfinished checkpoint is no damage"
    _flip(save(tmp_path, 20) / TENSORS)
    problems = ["unfinished", "", ""]
    for options, code in [([], 0), (["--verify"], 1)]:
        found = listed(capsys, "--json", *options, tmp_path)
        assert found[0] == code
        assert [checkpoint["problem"] for checkpoint in json.loads(found[1])] == problems
        problems[1] = "shard-00000.safetensors is damaged"


def test_a_directory_without_checkpoints_is_one_line(tmp_path, capsys):
    for directory, message in [
        (tmp_path, "has no checkpoint"),
        (tmp_path / "nowhere", "does not exist"),
    ]:
        assert tools.main(["checkpoints", str(directory)]) == 2
        printed = capsys.readouterr()
        assert message in printed.err and printed.err.count("\n") == 1 and printed.out == ""


def test_a_checkpoint_has_only_records_with_its_own_sections(tmp_path: Path) -> None:
    for rank, num_sections in [(0, 0), (0, 1), (1, 0), (1, 2)]:
        checkpoint_writer.write_record(tmp_path, 3, rank, b"%d" % num_sections, num_sections)
    request = DiskRequest(str(tmp_path), 2, num_sections=1)
    with pytest.raises(CheckpointMissing, match="rank-00001"):
        checkpoint_writer.save(request, make_part(3), lambda: True)
    checkpoint_writer.write_record(tmp_path, 3, 1, b"1", 1)
    checkpoint_writer.save(request, make_part(3))
    assert [checkpoint_reader.load_record(tmp_path, 3, rank) for rank in range(2)] == [b"1", b"1"]


@pytest.mark.parametrize(("shard", "lives"), [(1, True), (2, True), (1, False)])
def test_the_publisher_waits_while_the_writer_of_any_shard_lives(
    tmp_path, monkeypatch, shard, lives
):
    """Each poll takes ten seconds on this clock, and the shards are complete after five minutes."""
    notes, now_s = NewFolder(place_of(tmp_path), 3, 0, attempt_name(0, 0)).notes, 0

    def sleep(_: float) -> None:
        nonlocal now_s
        now_s += 10
        notes.put(f"{shard}-alive-{now_s * lives}", b"")
        if now_s == 300:
            for number in (1, 2):
                checkpoint_writer.leave_shard(request._replace(shard=number), make_part(3, number))

    clock = SimpleNamespace(monotonic=lambda: now_s, sleep=sleep)
    monkeypatch.setattr(checkpoint_writer, "time", clock)
    checkpoint_writer.write_record(tmp_path, 3, 0, b"record")
    request = DiskRequest(str(tmp_path), 1, num_shards=3)
    problem = checkpoint_writer.try_write(request, make_part(3), print)
    assert ("shard 1 of 3 is missing" in problem) != lives
    assert step_dir(tmp_path, 3).exists() == lives
