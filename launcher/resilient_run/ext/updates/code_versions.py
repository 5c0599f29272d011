"""The code versions of one node, and how the node gets those that another node has taken.

A node asks other agents for the checksums of a version, and takes each file from its own disk if it
has this checksum. Only the remaining files travel, and only with a secret outside of etcd.
A file or a library that differs counts only if the job has imported it.

A worker waits by itself until its version is in the source cache. All files
are read in threads, so a slow file system never blocks the event loop.
"""

from __future__ import annotations

import asyncio
import hmac
import json
import os
import random
import sys
from collections.abc import Callable, Collection, Coroutine, Iterable
from contextlib import suppress
from fnmatch import fnmatch
from typing import Any

import msgspec

from resilient.errors import ConfigError
from resilient.ext.updates import source_cache as tables
from resilient.ext.updates import version as versions
from resilient.ext.updates.messages import RunsCode, UpdatePoint
from resilient.ext.updates.source_cache import (
    GENERATED,
    IMPORTED,
    SOURCES,
    VERSIONS,
    SourceCache,
    source_key,
)
from resilient.ext.updates.version import CodeVersion, Folders, checksum, read_file, version_in
from resilient_run.core.agent.network import OtherAgents
from resilient_run.core.decisions.cluster.parts import NodePlan
from resilient_run.core.threads import in_thread
from resilient_run.core.zygote.zygote import Launch, first_path

QUESTION = "code"
TIMEOUT_S, RETRY_S, NUM_ATTEMPTS = 10.0, 0.5, 3
MAX_ANSWER_BYTES = 8 * versions.MAX_BYTES
STANDBY_S = 30.0
"""The longest time after which a node without ranks asks again what the job has imported."""
MAX_ASKED = 8
"""An attempt asks only so many nodes if one of them does not answer."""
MAX_PREFIXES, PREFIX_LENGTH = 400, 6
"""A question has room for the beginnings of so many checksums. Beyond this, it asks for all."""
_NO_ANSWER, _NOWHERE = "no node that has this code answers", "no node has this code"
_SIGNATURE_BYTES = 32


class _CodeListing(msgspec.Struct, frozen=True):
    """A version without its sources, and the tables of the same names in the source cache."""

    version: CodeVersion
    imported: set[str]
    generated: dict[str, str]


class CodeVersions:
    """All code versions of this node.

    Args:
        say: prints one line for the user.
        leave: ends this node with a reason.
        cache: the source cache of an earlier job of this agent.
    """

    def __init__(
        self,
        launch: Launch,
        node: str,
        others: OtherAgents,
        say: Callable[[str], None],
        leave: Callable[[str], None],
        cache: SourceCache | None = None,
    ) -> None:
        self.cache = cache or SourceCache.create()
        self._launch, self._node, self._others = launch, node, others
        self._say, self._leave = say, leave
        self._plan: NodePlan | None = None
        self._has_had_ranks = False
        self._tasks: dict[str, asyncio.Task[Any]] = {}
        self._said: set[str] = set()
        self._refused: set[str] = set()
        self._packed = "", b""  # the newest answer with sources, after what it contains

    def follow(self, plan: NodePlan) -> None:
        """Get the version of a published plan. Leave the job if this is impossible."""
        self._plan = plan
        self._has_had_ranks |= plan.own is not None
        if code := RunsCode.among(plan.extras).code:
            self._once(self._follow, code)

    def prepare(self, digest: str) -> None:
        """Get the version of a new process, or let this process know why it cannot be had."""
        if digest in self._refused:  # the user may have copied the files since
            self.cache.put(tables.REFUSALS, {digest: ""}, replaces=True)
            self._refused.remove(digest)
        if digest:
            self._once(self._prepare, digest)

    async def take(self, like: str, ignored: Collection[str] = ()) -> str:
        """Take a version from the folders of another one, and return its digest.

        Args:
            ignored: patterns for the names of files that the other version does not read.

        Raises:
            ConfigError: this node lacks the other version, cannot read or keep the new one, or
                could not return from it.
        """
        try:
            return await _call(self._take, like, ignored)
        except OSError as error:
            raise ConfigError(f"the new code cannot be taken: {error}") from None

    async def obtain(self, digest: str, holder: str = "") -> str:
        """Put a version in the cache, and return "" or why not. holder: a node that has it."""
        while True:
            with suppress(OSError):  # a lack of file descriptors says nothing about the code
                if self.cache.has(VERSIONS, digest):
                    return ""
                break
            await asyncio.sleep(RETRY_S)
        return await asyncio.shield(self._once(self._obtain, digest, holder))

    def changed(self, old: str, new: str) -> list[str]:
        """Return the files in which two versions of this node differ."""
        found = (version_in(self.cache, digest) for digest in (old, new))
        one, other = (both.files | both.configuration if both else {} for both in found)
        names = {name for name, _ in one.items() ^ other.items()}
        return sorted(names - self.cache.keys(GENERATED))

    async def answer(self, topic: str = "") -> bytes:
        """Answer "listing DIGEST" or "sources DIGEST PREFIX,...", with prefixes of checksums.
        Nothing follows the signature if this node lacks the version."""
        return await _call(self._answer, topic)

    def _once[T](
        self, work: Callable[..., Coroutine[Any, Any, T]], digest: str, *more: str
    ) -> asyncio.Task[T]:
        """Return the task that does this work for a version. Start it unless it still runs."""
        key = f"{work.__name__} {digest}"
        if key not in self._tasks:
            task = self._tasks[key] = asyncio.create_task(work(digest, *more))
            task.add_done_callback(lambda _: self._tasks.pop(key))
        return self._tasks[key]

    def _is_current(self, digest: str) -> bool:
        return self._plan is not None and RunsCode.among(self._plan.extras).code == digest

    async def _follow(self, digest: str) -> None:
        while (why := await self.obtain(digest)) == _NO_ANSWER and self._is_current(digest):
            self._say_once("this node waits for the code of the job, because no node answers")
        if why == _NOWHERE:
            self._say_once("no node has the job's code any more, so the files on disk count")
            self.cache.put(tables.LOST, {digest: ""})
            return
        # A node without ranks does not run the train function, which may import further files.
        pause_s = 2 * RETRY_S
        while why in ("", _NO_ANSWER, _NOWHERE):
            await asyncio.sleep(pause_s := min(2 * pause_s, STANDBY_S))
            if self._has_had_ranks or not self._is_current(digest):
                return
            why = await self._fetch(digest, "")
            why = "" if self._has_had_ranks else why
        if self._is_current(digest):
            self._leave(f"this node does not join the job: {why}")

    async def _prepare(self, digest: str) -> None:
        if (why := await self.obtain(digest)) and not self._is_current(digest):
            is_probation = (
                self._plan is not None
                and UpdatePoint.of(self._plan.resume_point).probation is not None
            )
            if is_probation and not self._has_had_ranks and why not in (_NO_ANSWER, _NOWHERE):
                # It lacks the code to which the job may return. Its machine is not to blame.
                self._leave(f"this node does not join the job: {why}")
                return
            refusal = f"node {self._node} cannot run this code: {why}"
            self.cache.put(tables.REFUSALS, {digest: refusal}, replaces=True)
            self._refused.add(digest)

    def _say_once(self, line: str) -> None:
        if line not in self._said:
            self._said.add(line)
            self._say(line)

    # ------------------------------------------------------------ asking other agents

    async def _obtain(self, digest: str, holder: str) -> str:
        """Ask the known nodes first, because a list of all nodes grows with the job."""
        for _ in range(NUM_ATTEMPTS - 1):
            if (why := await self._fetch(digest, holder)) != _NO_ANSWER:
                break
            await asyncio.sleep(RETRY_S)
        if why not in (_NO_ANSWER, _NOWHERE):
            return why
        if await self._others.look_around() and self._node in self._others.nodes():
            return await self._fetch(digest, holder)
        await asyncio.sleep(RETRY_S)
        return _NO_ANSWER

    async def _fetch(self, digest: str, holder: str) -> str:
        """Ask the known nodes until one has the version. Return "" or why this has failed."""
        nodes, why = set(self._others.nodes()), _NOWHERE
        ranked = list(self._plan.ranked) if self._plan is not None else []
        order = random.sample(ranked, min(2, len(ranked)))
        order.append(holder or "".join(ranked[:1]))  # not first, or it would serve all nodes
        order += random.sample(sorted(nodes), len(nodes))
        others = (node for node in dict.fromkeys(order) if node != self._node and node in nodes)
        for num_asked, node in enumerate(others):
            if why == _NO_ANSWER and num_asked >= MAX_ASKED:
                break
            try:
                if data := await self._ask(node, f"listing {digest}"):
                    listing = msgspec.convert(json.loads(data), _CodeListing)
                    return await self._complete(digest, listing, node)
            except ConnectionError, ValueError, msgspec.MsgspecError:
                why = _NO_ANSWER
            except OSError as error:
                return f"it cannot keep the code: {error}"
        return why

    async def _complete(self, digest: str, listing: _CodeListing, node: str) -> str:
        if why := await _call(self._other_releases, listing):
            return why
        missing = await _call(self._read_own_files, listing)
        if missing and self._others.are_trusted:
            wanted = {name: listing.version.files[name] for name in missing}
            prefixes = sorted({value[:PREFIX_LENGTH] for value in wanted.values()})
            prefixes = prefixes if len(prefixes) <= MAX_PREFIXES else []
            topic = f"sources {digest} {','.join(prefixes)}"
            await _call(self._unpack, wanted, await self._ask(node, topic))
        elif needed := missing & listing.imported:
            return (
                f"it lacks the job's version of {_some(needed)}, and a job without a secret sends "
                "no code. Give this node the same files, or start all nodes with "
                "RESILIENT_RDZV_SECRET and without secret=none"
            )
        await _call(self._put, digest, listing)
        return ""

    async def _ask(self, node: str, topic: str) -> bytes:
        """Return an answer. It is signed, because a connection can be taken over after its
        handshake."""
        signed = await self._others.ask(node, topic) or b""
        signature, data = signed[:_SIGNATURE_BYTES], signed[_SIGNATURE_BYTES:]
        if not hmac.compare_digest(signature, await _call(self._sign, topic, data)):
            raise ConnectionError(f"node {node} has not answered")
        return data

    # ------------------------------------------------------------ in threads

    def _sign(self, topic: str, data: bytes) -> bytes:
        return hmac.digest(self._others.key(), f"\0{topic}\0".encode() + data, "sha256")

    def _answer(self, topic: str) -> bytes:
        (kind, _, rest), cache, data = topic.partition(" "), self.cache, b""
        digest, _, prefixes = rest.partition(" ")
        version = version_in(cache, digest)
        if version is not None and kind == "listing":
            listing = _CodeListing(version, cache.keys(IMPORTED), cache.texts(GENERATED))
            data = versions.as_json(listing)
        elif version is not None and self._others.are_trusted:
            content, data = self._packed
            if content != version.digest + prefixes:
                keys = (source_key(*file) for file in version.files.items())
                wanted = tuple(prefixes.split(","))
                sources = [cache.get(SOURCES, key) or b"" for key in keys if key.startswith(wanted)]
                data = msgspec.msgpack.encode(sources)
                self._packed = version.digest + prefixes, data
        return self._sign(topic, data) + data

    def _unpack(self, wanted: dict[str, str], data: bytes) -> None:
        sent = {
            checksum(source): source for source in msgspec.msgpack.decode(data, type=list[bytes])
        }
        if not sent.keys() >= set(wanted.values()):
            raise ValueError("the answer lacks a file")
        versions.keep(self.cache, {name: sent[value] for name, value in wanted.items()})

    def _put(self, digest: str, listing: _CodeListing) -> None:
        cache, files = self.cache, listing.version.files
        cache.put(GENERATED, listing.generated)
        cache.put(IMPORTED, dict.fromkeys(listing.imported, ""))
        if (known := version_in(cache, digest)) is not None:
            added = {name: files[name] for name in files.keys() - known.files.keys()}
            cache.put(tables.additions_to(digest), added)
        listing.version.put_in(cache, digest)

    def _other_releases(self, listing: _CodeListing) -> str:
        if self._launch.python != sys.executable:
            return ""  # only the ranks know the packages of another interpreter
        own, theirs = versions.installed_releases(sys.path[1:]), listing.version.releases
        differences = [
            f"it has {name} {own[name]}, but the job has {theirs[name]}"
            for name in sorted(listing.imported & own.keys() & theirs.keys())
            if own[name] != theirs[name]
        ]
        return "; ".join(differences)

    def _read_own_files(self, listing: _CodeListing) -> set[str]:
        """Keep the files that this node has with the right content, and return the others."""
        folders, known = Folders(first_path(self._launch)), self.cache.keys(SOURCES)
        found, missing = {}, set()
        for name, wanted in listing.version.files.items():
            if source_key(name, wanted) in known or name in listing.generated:
                continue
            if not self._may_read(name, folders):
                continue  # the process that loads this file checks and keeps it
            source = read_file(folders.path_of(name), versions.MAX_BYTES)
            is_elsewhere = source is None and name.startswith((os.sep, os.pardir))
            if source is not None and checksum(source) == wanted:
                found[name] = source
            elif self._others.are_trusted or not is_elsewhere:  # PYTHONPATH may differ
                missing.add(name)
        versions.keep(self.cache, found)
        return missing

    def _may_read(self, name: str, folders: Folders) -> bool:
        """Return whether another node may name this file. A stranger could otherwise try out the
        content of any file."""
        is_code = name.endswith(".py") or name == folders.name_of(self._launch.target)
        return is_code or self._others.are_trusted

    def _take(self, like: str, ignored: Collection[str]) -> str:
        if (old := version_in(self.cache, like)) is None:
            raise ConfigError("this node does not have the code of the job yet")
        folders, arguments = Folders(first_path(self._launch)), self._launch.arguments
        read = {
            name: versions.read_if_present(folders.path_of(name))
            for name, value in old.files.items()
            if self._may_read(name, folders) or self.cache.has(SOURCES, source_key(name, value))
        }
        known = {name: source for name, source in read.items() if source is not None}
        new = versions.take(self.cache, folders, old.roots, known, arguments, old.releases)
        if new.gap not in ("", old.gap):  # a mount that has always failed has no code of the job
            raise ConfigError(f"the search for the new modules is incomplete: {new.gap}")
        names = self._changed_for_good(old, new, folders)
        if names := {name for name in names if not any(fnmatch(name, one) for one in ignored)}:
            raise ConfigError(
                f"{_some(names)} has changed, and a return to the old code could not undo this. "
                f"Undo the change, or add `--ignore {min(names)}` if the old code does not read it"
            )
        new.put_in(self.cache, new.digest)
        return new.digest if self.changed(like, new.digest) else like

    def _changed_for_good(self, old: CodeVersion, new: CodeVersion, folders: Folders) -> set[str]:
        """Return the changed files that the old code would read from disk, too."""
        not_kept = self.cache.keys(GENERATED) | (new.files.keys() - old.files.keys())
        used = {name: self.cache.keys(tables.loads_of(name)) for name in not_kept}
        names = new.configuration.keys() - old.configuration.keys()
        for name, value in old.configuration.items():
            content = versions.read_if_present(folders.path_of(name), versions.MAX_BYTES)
            if content is None or checksum(content) != value:
                names.add(name)
        for name in filter(used.get, used):
            content = versions.read_if_present(folders.path_of(name))
            if content is not None and checksum(content) not in used[name]:
                names.add(name)
        return names


async def _call[T](function: Callable[..., T], *arguments: object) -> T:
    return await asyncio.wrap_future(in_thread(function, *arguments))


def _some(names: Iterable[str]) -> str:
    first, *others = sorted(names)
    return f"{first} (and {len(others)} more)" if others else first
