"""A later node gets the code of the job, or leaves with one line."""

import asyncio

import pytest

from resilient.code import version
from resilient.code.shelf import LOST, SOURCES, VERSIONS
from resilient.protocol.model import Plan, RankRun, ResumeKind, ResumePoint
from resilient_run.workers import code_versions
from resilient_run.workers.code_versions import CodeVersions, OtherAgents
from resilient_run.zygote.zygote import Launch
from tests.components.code.processes import Node
from tests.support.waiting import wait_until_async

FILES = {"recipe.py": "print('old')", "unused.py": "old", "conf/run.yaml": "rate: 1"}


class Job:
    """The node "first" has taken a version. Each node has a folder of its own."""

    def __init__(self, folder, *, has_secret):
        self.folder, self.has_secret, self.agents, self.lines = folder, has_secret, {}, []
        self.first = self.add("first", {})
        self.first.run("import recipe")
        self.digest = self.first.digest

    def add(self, name, edits, key=b"key"):
        def ask(node, topic):
            return self.agents[node].answer(topic)

        others = OtherAgents(self.agents.keys, ask, lambda: key, self.has_secret)
        launch = Launch("script", str(self.folder / name / "train.py"))
        self.agents[name] = CodeVersions(launch, name, others, self.lines.append, self.lines.append)
        node = Node(self.folder / name, self.agents[name].shelf)
        node.write(FILES | edits)
        return node

    def join(self, name):
        """Show the plan to a node. Return its lines when it has one, or has the version."""
        agent, point = self.agents[name], ResumePoint(ResumeKind.INITIAL, 0)

        async def follow():
            agent.follow(Plan(0, (RankRun("first", 0, 0, 1),), ("", 0), point, code=self.digest))
            await wait_until_async(lambda: self.lines or agent.shelf.keys(VERSIONS), "an answer")

        self.lines.clear()
        asyncio.run(follow())
        return "\n".join(self.lines)


@pytest.mark.security
def test_code_travels_only_with_the_right_signature(tmp_path, monkeypatch):
    monkeypatch.setattr(code_versions, "RETRY_S", 0)
    job = Job(tmp_path, has_secret=True)
    late = job.add("late", {"recipe.py": "print('new')"})
    assert job.join("late") == "" and late.run("import recipe", digest=job.digest) == "old"
    deceived = job.add("deceived", {}, key=b"another")
    assert "no node answers" in job.join("deceived") and not deceived.shelf.keys(SOURCES)


@pytest.mark.security
def test_without_a_secret_a_node_needs_all_that_the_job_has_imported(tmp_path, monkeypatch):
    job = Job(tmp_path, has_secret=False)
    assert b"old" not in asyncio.run(job.agents["first"].answer(f"sources {job.digest}"))
    job.add("edited", {"recipe.py": "print('new')"})
    assert "does not join the job: it lacks the job's version of recipe.py" in job.join("edited")
    monkeypatch.setattr(version, "installed_releases", lambda _: {"torch": "0.1"})
    job.add("untidy", {"unused.py": "new", "notes.py": ""})
    assert job.join("untidy") == ""
    monkeypatch.setattr(version, "installed_releases", lambda _: {"Python": "2.7"})
    job.add("ancient", {})
    assert "it has Python 2.7, but the job has 3." in job.join("ancient")


def test_new_nodes_take_their_own_files_if_all_old_ones_are_gone(tmp_path):
    job = Job(tmp_path, has_secret=True)
    del job.agents["first"]
    late = job.add("late", {"recipe.py": "print('new')"})
    assert "the files on disk count" in job.join("late") and late.shelf.has(LOST, job.digest)
    assert late.run("import recipe", digest=job.digest) == "new"
    late.write({"recipe.py": "print('newer')"})
    assert late.run("import recipe", digest=job.digest) == "new"


def test_a_node_holds_several_versions(tmp_path):
    job = Job(tmp_path, has_secret=False)
    agent, old = job.agents["first"], job.digest
    assert asyncio.run(agent.take(old)) == old
    job.first.write({"recipe.py": "print('new')", "conf/run.yaml": "rate: 2"})
    new = asyncio.run(agent.take(old))
    assert agent.changed(old, new) == ["conf/run.yaml", "recipe.py"]
    assert job.first.run("import recipe", f"print(CODE.enter({old!r}))", new) == "new\nFalse"
    assert job.first.run("import recipe", digest=old) == "old"
