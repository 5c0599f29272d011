"""A later node gets the complete entries of the compilers, and nothing else, from trusted nodes."""

import asyncio
import json
import os
import threading
from collections import Counter

import msgspec
import pytest

from resilient.core.protocol.model import Plan, RankRun, ResumeKind, ResumePoint
from resilient_run.builtin.compiler_cache import files, sharing
from resilient_run.core.agent.network import OtherAgents
from resilient_run.core.decisions.cluster.parts import NodePlans
from tests.support.waiting import wait_for, wait_until_async

HASH = "c" * 52
GRAPH, KERNEL = f"inductor/fxgraph/cc/{HASH}/{HASH}", f"triton/{HASH.upper()}/add.cubin"


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    for name in (
        "FIRST_PAUSE_S",
        "LONGEST_PAUSE_S",
        "RETRY_S",
        "LISTING_LASTS_S",
        "LISTING_LASTS_SCANS",
    ):
        monkeypatch.setattr(sharing, name, 0.001)
    monkeypatch.setattr(sharing, "BYTES_PER_S", float("inf"))
    monkeypatch.setattr(files, "MIN_FREE_BYTES", 0)
    monkeypatch.setattr(files, "BEGAN_S", 1)


class Job:
    """Nodes in one process. The folder of a node has the two caches."""

    def __init__(self, folder):
        self.folder, self.agents, self.lines, self.questions = folder, {}, [], []

    def add(self, node, entries=(), *, folder=None, key=b"key", has_secret=True):
        async def ask(other, topic):
            self.questions.append((other, topic.split()[0]))
            return await self.agents[other].answer(topic)

        own = self.folder / (folder or node)
        variables = {"TORCHINDUCTOR_CACHE_DIR": f"{own}/inductor"}
        variables["TRITON_CACHE_DIR"] = f"{own}/triton"
        others = OtherAgents(self.agents.keys, None, ask, lambda: key, has_secret)
        self.agents[node] = sharing.CacheSharing(node, others, lambda: variables, self.lines.append)
        for name in entries:
            self.write(node, name)
        return self.agents[node]

    def write(self, node, name, time_s=1):
        (path := self.folder / node / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"{name} of {node}")
        os.utime(path, (time_s, time_s))

    def names(self, node):
        paths = filter(os.path.isfile, (self.folder / node).rglob("*"))
        return {str(path.relative_to(self.folder / node)) for path in paths}

    async def enter(self, node, *others, generation=1):
        """Give a node its first ranks, and wait until it has stopped asking."""
        plan = plan_of(*others, node, generation=generation)
        self.agents[node].follow(NodePlans(plan, {}).of(node))
        await wait_for(self.agents[node]._task or asyncio.sleep(0))


def plan_of(*nodes, generation=0):
    runs = tuple(RankRun(node, 0, 0, 1) for node in nodes)
    return Plan(generation, runs, ("", 0), ResumePoint(ResumeKind.INITIAL, 0))


def test_a_standby_node_gets_each_new_entry_of_each_stage_once(tmp_path):
    job, later = Job(tmp_path), f"inductor/cc/{HASH}.py"
    job.add("first", [GRAPH]), job.add("last", [KERNEL]), job.add("standby")

    async def wait():
        job.agents["standby"].follow(NodePlans(plan_of("first", "last"), {}).of("standby"))
        await wait_until_async(lambda: job.names("standby") == {GRAPH, KERNEL}, "the entries")
        job.write("last", later)
        await wait_until_async(lambda: later in job.names("standby"), "a later entry")
        await job.enter("standby", "first")

    asyncio.run(wait())
    assert (tmp_path / "standby" / KERNEL).read_text() == f"{KERNEL} of last"
    assert sum(what == "files" for _, what in job.questions) == 3 and len(job.lines) == 1


def test_only_complete_entries_travel_and_none_is_replaced(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "SETTLE_S", 1e6)
    job, half, whole = Job(tmp_path), f"inductor/aa/{HASH}", f"inductor/bb/{HASH}"
    stays = [f"inductor/locks/{HASH}.lock", f"triton/{HASH}/tmp.pid_1/add.ptx", "triton/ssh/key"]
    built = [f"{half}.cpp", f"{whole}.cpp", f"{whole}.so"]
    job.add("first", [GRAPH, *built, f"{half}.so", *stays])
    job.write("first", KERNEL, os.stat(tmp_path).st_mtime)
    (tmp_path / "first" / f"{whole}.so").chmod(0o755)
    (tmp_path / "first" / f"{whole}.py").symlink_to(tmp_path / "first/triton/ssh/key")
    job.add("late", [GRAPH])
    asyncio.run(job.enter("late", "first"))
    assert job.names("late") == {GRAPH, *built}
    assert (tmp_path / "late" / GRAPH).read_text() == f"{GRAPH} of late"


def test_an_index_of_triton_arrives_only_after_the_files_that_it_lists(tmp_path):
    job, whole, half = Job(tmp_path), f"triton/{HASH.upper()}", f"triton/{HASH}"
    job.add("first", [KERNEL]), job.add("late")
    for folder in whole, half:
        job.write("first", name := f"{folder}/__grp__add.json")
        (tmp_path / "first" / name).write_text(json.dumps({"child_paths": {"add.cubin": ""}}))
        os.utime(tmp_path / "first" / name, (2, 2))
    asyncio.run(job.enter("late", "first"))
    assert job.names("late") == {KERNEL, f"{whole}/__grp__add.json"}


def test_nothing_travels_at_the_start_or_on_a_shared_file_system(tmp_path):
    job = Job(tmp_path)
    job.add("first", [GRAPH]), job.add("second"), job.add("late", folder="first")
    asyncio.run(job.enter("second", "first", generation=0))
    asyncio.run(job.enter("late", "first"))
    assert job.questions == [("first", "names")] and not job.lines


def test_another_kind_of_processor_gets_nothing(tmp_path):
    first = Job(tmp_path).add("first", [GRAPH])
    assert GRAPH.encode() in asyncio.run(first.answer(f"names {files.machine_kind()} "))
    assert asyncio.run(first.answer("names another ")) is None


@pytest.mark.security
@pytest.mark.parametrize(
    ("of_first", "of_late"),
    [({"has_secret": False}, {}), ({}, {"has_secret": False}), ({"key": b"another"}, {})],
)
def test_nothing_travels_without_a_secret_or_with_a_wrong_signature(tmp_path, of_first, of_late):
    job = Job(tmp_path)
    job.add("first", [GRAPH], **of_first), job.add("late", **of_late)
    asyncio.run(job.enter("late", "first"))
    assert not job.names("late")


@pytest.mark.security
def test_a_node_sends_no_entry_that_only_earlier_jobs_have_used(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "BEGAN_S", 100)
    job, of_other_job = Job(tmp_path), f"inductor/cc/{HASH}.py"
    job.add("first", [GRAPH, of_other_job]), job.add("late")
    job.write("first", KERNEL, 101)
    os.utime(tmp_path / "first" / GRAPH, (101, 1))  # this job has read it
    asyncio.run(job.enter("late", "first"))
    assert job.names("late") == {GRAPH, KERNEL}


@pytest.mark.security
def test_a_node_writes_nothing_outside_of_its_caches(tmp_path):
    job = Job(tmp_path)
    first, _ = job.add("first"), job.add("late")
    names = [f"triton/{HASH}/../../outside", f"/{tmp_path}/{HASH}", f"inductor/{HASH}.pth", GRAPH]

    def answer(topic):
        listing = {"digest": "", "sizes": dict.fromkeys([*names, KERNEL], 1)}
        sent = listing if topic.startswith("names") else dict.fromkeys([*names, KERNEL], b"x")
        return first._sign(topic, data := msgspec.msgpack.encode(sent)) + data

    first._answer = answer
    for folder in "late/triton", "elsewhere":
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "late" / KERNEL).parent.symlink_to(tmp_path / "elsewhere")
    asyncio.run(job.enter("late", "first"))
    assert job.names("") == {f"late/{GRAPH}"} and "is a link" in job.lines[0]


@pytest.mark.parametrize(("limit", "value"), [("MAX_FILES", 1), ("MIN_FREE_BYTES", 1 << 60)])
def test_a_node_stops_at_its_limits_with_one_line(tmp_path, monkeypatch, limit, value):
    monkeypatch.setattr(files, limit, value)
    job = Job(tmp_path)
    job.add("first", [GRAPH]), job.add("last", [KERNEL]), job.add("late")
    asyncio.run(job.enter("late", "first", "last"))
    assert len(job.names("late")) == (value == 1)
    assert len(job.lines) == 1 and "takes no more" in job.lines[0]


def test_a_node_offers_its_newest_files_up_to_a_size(tmp_path, monkeypatch):
    job = Job(tmp_path)
    job.add("first", [GRAPH]), job.add("late")
    job.write("first", KERNEL, 2)
    monkeypatch.setattr(files, "MAX_BYTES", len(f"{GRAPH} of first"))
    asyncio.run(job.enter("late", "first"))
    assert job.names("late") == {KERNEL}


def test_a_hanging_file_system_takes_one_thread_and_a_node_keeps_to_its_rate(tmp_path, monkeypatch):
    monkeypatch.setattr(sharing, "BYTES_PER_S", 1e-6)
    first, returns, calls = Job(tmp_path).add("first"), threading.Event(), []
    monkeypatch.setattr(files.CacheFiles, "newest", lambda _: calls.append(returns.wait()) or {})
    topic = f"names {files.machine_kind()} "

    async def ask():
        hanging = asyncio.create_task(first.answer(topic))
        others = await wait_for(asyncio.gather(*(first.answer(topic) for _ in range(1000))))
        returns.set()
        assert await hanging and {*others, await first.answer(topic)} == {b""}

    asyncio.run(ask())
    assert len(calls) == 1


def test_many_late_nodes_ask_different_ones(tmp_path):
    job, asked = Job(tmp_path), Counter()
    plan = NodePlans(plan_of(*map(str, range(100))), {}).of(None)
    for number in range(1000):
        (late := job.add(f"late{number}"))._plan = plan
        asked.update(late._sources())
    assert len(asked) == 100 and max(asked.values()) < 250  # the mean is 80


def test_the_default_directory_is_that_of_inductor():
    from torch._inductor.runtime.cache_dir_utils import default_cache_dir

    assert str(files.CacheFiles({}).roots["inductor"]) == default_cache_dir()
