"""A later node gets the code of the job, or leaves with one line."""

import asyncio
import errno
import os
import re

import pytest

from resilient.core.protocol.messages import extras
from resilient.core.protocol.model import Plan, RankRun, ResumeKind, ResumePoint
from resilient.errors import ConfigError
from resilient.ext.updates import version
from resilient.ext.updates.loading import NOT_KEPT
from resilient.ext.updates.messages import RunsCode
from resilient.ext.updates.source_cache import LOST, SOURCES, VERSIONS
from resilient_run.core.agent.network import OtherAgents
from resilient_run.core.decisions.cluster.parts import NodePlans
from resilient_run.core.zygote.zygote import Launch
from resilient_run.ext.updates import code_exchange, code_versions, taking
from resilient_run.ext.updates.code_versions import CodeVersions
from tests.ext.updates.components.processes import Node
from tests.support.waiting import wait_until_async

FILES = {"recipe.py": "print('old')", "unused.py": "idle", "conf/run.yaml": "rate: 1"}


class Job:
    """The node "first" has taken a version. Each node has a folder of its own."""

    def __init__(self, folder, *, has_secret):
        self.folder, self.has_secret, self.agents, self.lines = folder, has_secret, {}, []
        self.answers = []
        self.first = self.add("first", {})
        self.first.run("import recipe")
        self.digest = self.first.digest

    def add(self, name, edits, key=b"key"):
        async def ask(node, topic):
            self.answers.append(self.agents.get(node) and await self.agents[node].answer(topic))
            return self.answers[-1]

        known = {"first"}  # the only node of the plan, even if it has left since

        async def look_around():
            known.clear()
            known.update(self.agents)
            return True

        others = OtherAgents(lambda: known, look_around, ask, lambda: key, self.has_secret)
        launch = Launch("script", str(self.folder / name / "train.py"))
        self.agents[name] = CodeVersions(launch, name, others, self.lines.append, self.lines.append)
        node = Node(self.folder / name, self.agents[name].cache)
        node.write(FILES | edits)
        return node

    def take(self, like, ignored=()):
        launch = Launch("script", str(self.folder / "first" / "train.py"))
        return asyncio.run(taking.take(self.agents["first"], launch, like, ignored))

    def join(self, name):
        """Show the plan to a node. Return its lines when it has one, or has the version."""
        agent, point = self.agents[name], ResumePoint(ResumeKind.INITIAL, 0)

        async def follow():
            plan = Plan(
                0,
                (RankRun("first", 0, 0, 1),),
                ("", 0),
                point,
                extras=extras(RunsCode(code=self.digest)),
            )
            agent.follow(NodePlans(plan, {}).of(name))
            await wait_until_async(lambda: self.lines or agent.cache.keys(VERSIONS), "an answer")

        self.lines.clear()
        asyncio.run(follow())
        return "\n".join(self.lines)


@pytest.mark.security
def test_code_travels_only_with_the_right_signature(tmp_path, monkeypatch):
    for module in code_exchange, code_versions:
        monkeypatch.setattr(module, "RETRY_S", 0)
    job = Job(tmp_path, has_secret=True)
    late = job.add("late", {"recipe.py": "print('new')"})
    assert job.join("late") == "" and late.run("import recipe", digest=job.digest) == "old"
    sent = b"".join(job.answers)
    assert b"'old'" in sent and b"idle" not in sent
    deceived = job.add("deceived", {}, key=b"another")
    assert "no node answers" in job.join("deceived") and not deceived.cache.keys(SOURCES)


@pytest.mark.security
def test_without_a_secret_a_node_needs_all_that_the_job_has_imported(tmp_path, monkeypatch):
    job = Job(tmp_path, has_secret=False)
    assert b"old" not in asyncio.run(job.agents["first"].answer(f"sources {job.digest}"))
    job.add("edited", {"recipe.py": "print('new')"})
    assert "version of recipe.py" in job.join("edited")
    monkeypatch.setattr(version, "installed_releases", lambda _: {"torch": "0.1"})
    job.add("untidy", {"unused.py": "new", "notes.py": ""})
    assert job.join("untidy") == ""
    monkeypatch.setattr(version, "installed_releases", lambda _: {"Python": "2.7"})
    job.add("ancient", {})
    assert re.search(r"Python 2\.7.* 3\.", job.join("ancient"))


def test_new_nodes_take_their_own_files_if_all_old_ones_are_gone(tmp_path):
    job = Job(tmp_path, has_secret=True)
    del job.agents["first"]
    late = job.add("late", {"recipe.py": "print('new')"})
    assert "on disk count" in job.join("late") and late.cache.has(LOST, job.digest)
    assert late.run("import recipe", digest=job.digest) == "new"
    late.write({"recipe.py": "print('newer')"})
    assert late.run("import recipe", digest=job.digest) == "new"


@pytest.mark.slow
def test_a_node_holds_several_versions(tmp_path):
    job = Job(tmp_path, has_secret=False)
    agent, old = job.agents["first"], job.digest
    assert job.take(old) == old
    job.first.write({"recipe.py": "print('new')", "conf/run.yaml": "rate: 2"})
    with pytest.raises(ConfigError, match=r"conf/run.yaml has changed.*return"):
        job.take(old, ["other.yaml"])
    new = job.take(old, ["conf/*"])
    assert taking.changed(agent.cache, old, new) == ["conf/run.yaml", "recipe.py"]
    assert job.first.run("import recipe", f"print(CODE.enter({old!r}))", new) == "new\nFalse"
    assert job.first.run("import recipe", digest=old) == "old"


@pytest.mark.security
def test_a_stranger_cannot_run_one_file_in_the_place_of_another(tmp_path):
    job, foreign = Job(tmp_path, has_secret=False), "print('foreign')"
    job.first.write({"other.py": foreign, "private.txt": foreign})
    names = "recipe.py", "other.py", "private.txt"
    files = dict.fromkeys(names, version.checksum(foreign.encode()))
    version.CodeVersion(files, {}, {}, [], 0).put_in(job.add("stranger", {}).cache, "false")
    assert asyncio.run(job.agents["first"].obtain("false")) == ""
    assert job.first.run("import recipe", digest="false") == "old"
    assert "private.txt" not in str(job.first.cache.keys(SOURCES))


def test_a_node_does_not_ask_a_thousand_silent_ones(tmp_path, monkeypatch):
    for module in code_exchange, code_versions:
        monkeypatch.setattr(module, "RETRY_S", 0)
    job = Job(tmp_path, has_secret=True)
    job.agents.update(dict.fromkeys(map(str, range(1000))))
    for num_attempts in 1, 1 + code_exchange.NUM_ATTEMPTS:  # at first, it knows none of them
        assert "answers" in asyncio.run(job.agents["first"].obtain("another"))
        assert len(job.answers) == num_attempts * code_exchange.MAX_ASKED


def test_an_update_overlooks_no_file(tmp_path, monkeypatch):
    job, stat = Job(tmp_path, has_secret=False), os.stat
    job.first.write({"marked.py": NOT_KEPT})
    job.first.run("import marked")
    assert job.take(job.digest) == job.digest
    job.first.write({"marked.py": f"{NOT_KEPT}\nrate = 2", "added.py": ""})
    with pytest.raises(ConfigError, match=r"marked.py has changed"):
        job.take(job.digest)

    def failing_stat(path, **options):
        if str(path).endswith(broken):
            raise OSError(errno.EIO, "no storage")
        return stat(path, **options)

    monkeypatch.setattr(os, "stat", failing_stat)
    for broken in "unused.py", "added.py":
        with pytest.raises(ConfigError, match=f"no storage: .*{broken}"):
            job.take(job.digest)
