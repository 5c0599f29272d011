"""Gets a code version from the other nodes of the job, and answers their questions.

A node asks other agents for the checksums of a version, and takes each file from its own disk if it
has this checksum. Only the remaining files travel, and only with a secret outside of etcd.
A file or a library that differs counts only if the job has imported it.

All files are read in threads, so a slow file system never blocks the event loop.
"""

import asyncio
import hmac
import json
import os
import random
import sys
from collections.abc import Callable, Iterable

import msgspec

from resilient.ext.updates import source_cache as tables
from resilient.ext.updates import version as versions
from resilient.ext.updates.source_cache import (
    GENERATED,
    IMPORTED,
    SOURCES,
    SourceCache,
    source_key,
)
from resilient.ext.updates.version import CodeVersion, Folders, checksum, read_file, version_in
from resilient_run.core.agent.network import OtherAgents
from resilient_run.core.threads import in_thread
from resilient_run.core.zygote.zygote import Launch, first_path
from resilient_run.ext.updates.messages import NO_ANSWER, NOWHERE, RETRY_S

NUM_ATTEMPTS = 3
MAX_ASKED = 8
"""An attempt asks only so many nodes if one of them does not answer."""
MAX_PREFIXES, PREFIX_LENGTH = 400, 6
"""A question has room for the beginnings of so many checksums. Beyond this, it asks for all."""
_SIGNATURE_BYTES = 32


class _CodeListing(msgspec.Struct, frozen=True):
    """A version without its sources, and the tables of the same names in the source cache."""

    version: CodeVersion
    imported: set[str]
    generated: dict[str, str]


class CodeExchange:
    """The questions and the answers of one node.

    Args:
        ranked: returns the nodes that have ranks in the newest plan.
    """

    def __init__(
        self,
        launch: Launch,
        node: str,
        others: OtherAgents,
        cache: SourceCache,
        ranked: Callable[[], list[str]],
    ) -> None:
        self._launch, self._node, self._others = launch, node, others
        self._cache, self._ranked = cache, ranked
        self._packed = "", b""  # the newest answer with sources, after what it contains

    async def answer(self, topic: str) -> bytes:
        """See `CodeVersions.answer`."""
        return await call_in_thread(self._answer, topic)

    # ------------------------------------------------------------ asking other agents

    async def obtain(self, digest: str, holder: str) -> str:
        """Ask the known nodes first, because a list of all nodes grows with the job."""
        for _ in range(NUM_ATTEMPTS - 1):
            if (why := await self.fetch(digest, holder)) != NO_ANSWER:
                break
            await asyncio.sleep(RETRY_S)
        if why not in (NO_ANSWER, NOWHERE):
            return why
        if await self._others.look_around() and self._node in self._others.nodes():
            return await self.fetch(digest, holder)
        await asyncio.sleep(RETRY_S)
        return NO_ANSWER

    async def fetch(self, digest: str, holder: str) -> str:
        """Ask the known nodes until one has the version. Return "" or why this has failed."""
        nodes, why = set(self._others.nodes()), NOWHERE
        ranked = self._ranked()
        order = random.sample(ranked, min(2, len(ranked)))
        order.append(holder or "".join(ranked[:1]))  # not first, or it would serve all nodes
        order += random.sample(sorted(nodes), len(nodes))
        others = (node for node in dict.fromkeys(order) if node != self._node and node in nodes)
        for num_asked, node in enumerate(others):
            if why == NO_ANSWER and num_asked >= MAX_ASKED:
                break
            try:
                if data := await self._ask(node, f"listing {digest}"):
                    listing = msgspec.convert(json.loads(data), _CodeListing)
                    return await self._complete(digest, listing, node)
            except ConnectionError, ValueError, msgspec.MsgspecError:
                why = NO_ANSWER
            except OSError as error:
                return f"it cannot keep the code: {error}"
        return why

    async def _complete(self, digest: str, listing: _CodeListing, node: str) -> str:
        if why := await call_in_thread(self._other_releases, listing):
            return why
        missing = await call_in_thread(self._read_own_files, listing)
        if missing and self._others.are_trusted:
            wanted = {name: listing.version.files[name] for name in missing}
            prefixes = sorted({value[:PREFIX_LENGTH] for value in wanted.values()})
            prefixes = prefixes if len(prefixes) <= MAX_PREFIXES else []
            topic = f"sources {digest} {','.join(prefixes)}"
            await call_in_thread(self._unpack, wanted, await self._ask(node, topic))
        elif needed := missing & listing.imported:
            return (
                f"it lacks the job's version of {some_of(needed)}, and a job without a secret "
                "sends no code. Give this node the same files, or start all nodes with "
                "RESILIENT_RDZV_SECRET and without secret=none"
            )
        await call_in_thread(self._put, digest, listing)
        return ""

    async def _ask(self, node: str, topic: str) -> bytes:
        """Return an answer. It is signed, because a connection can be taken over after its
        handshake."""
        signed = await self._others.ask(node, topic) or b""
        signature, data = signed[:_SIGNATURE_BYTES], signed[_SIGNATURE_BYTES:]
        if not hmac.compare_digest(signature, await call_in_thread(self._sign, topic, data)):
            raise ConnectionError(f"node {node} has not answered")
        return data

    # ------------------------------------------------------------ in threads

    def _sign(self, topic: str, data: bytes) -> bytes:
        return hmac.digest(self._others.key(), f"\0{topic}\0".encode() + data, "sha256")

    def _answer(self, topic: str) -> bytes:
        (kind, _, rest), cache, data = topic.partition(" "), self._cache, b""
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
        versions.keep(self._cache, {name: sent[value] for name, value in wanted.items()})

    def _put(self, digest: str, listing: _CodeListing) -> None:
        cache, files = self._cache, listing.version.files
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
        folders, known = Folders(first_path(self._launch)), self._cache.keys(SOURCES)
        found, missing = {}, set()
        for name, wanted in listing.version.files.items():
            if source_key(name, wanted) in known or name in listing.generated:
                continue
            if not self.may_read(name, folders):
                continue  # the process that loads this file checks and keeps it
            source = read_file(folders.path_of(name), versions.MAX_BYTES)
            is_elsewhere = source is None and name.startswith((os.sep, os.pardir))
            if source is not None and checksum(source) == wanted:
                found[name] = source
            elif self._others.are_trusted or not is_elsewhere:  # PYTHONPATH may differ
                missing.add(name)
        versions.keep(self._cache, found)
        return missing

    def may_read(self, name: str, folders: Folders) -> bool:
        """Return whether another node may name this file. A stranger could otherwise try out the
        content of any file."""
        is_code = name.endswith(".py") or name == folders.name_of(self._launch.target)
        return is_code or self._others.are_trusted


async def call_in_thread[T](function: Callable[..., T], *arguments: object) -> T:
    return await asyncio.wrap_future(in_thread(function, *arguments))


def some_of(names: Iterable[str]) -> str:
    first, *others = sorted(names)
    return f"{first} (and {len(others)} more)" if others else first
