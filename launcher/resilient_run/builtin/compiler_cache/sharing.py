"""Fetches the entries that the compilers of the job have cached on other nodes.

A node without ranks asks a few nodes of the job for the names of their files, and then for the
files that it lacks. It repeats this while it waits, and once more when it gets its first ranks.

* **Nothing waits for it.** A rank that lacks an entry compiles it, as it would without this module.
  All work on files is done in threads.
* **No node serves the whole job.** The askers choose their sources at random. A node prepares one
  answer at a time, keeps to a rate, and tells all other askers to come back later.
* **It is code.** So it travels only if the job has a secret outside of etcd, and each answer is
  signed.
"""

import asyncio
import hashlib
import hmac
import math
import os
import random
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future

import msgspec

from resilient_run.builtin.compiler_cache import files
from resilient_run.core.agent.network import OtherAgents
from resilient_run.core.decisions.cluster.parts import NUM_SOURCES, NodePlan
from resilient_run.core.threads import in_thread

QUESTION = "compiled"
BATCH_BYTES, BATCH_FILES = 4 << 20, 250
"""A question asks for no further file beyond these limits. It has room for so many tags."""
BYTES_PER_S = 50e6
"""The rate at which a node answers, so that its links stay free for the training."""
FIRST_PAUSE_S, LONGEST_PAUSE_S = 2.0, 120.0
"""The pause between two rounds. It doubles after each round that has brought nothing."""
RETRY_S, NUM_ATTEMPTS = 0.1, 7
"""The wait for a busy node doubles with each attempt."""
LISTING_LASTS_S, LISTING_LASTS_SCANS = 2.0, 100
"""A listing serves for so long, and for so many times the time that its scan has taken."""

_SIGNATURE_BYTES = 32


class _CacheListing(msgspec.Struct, frozen=True):
    """The sizes of the files of a node by name. They are left out if the asker knows the digest."""

    digest: str
    sizes: dict[str, int] = {}


class CacheSharing:
    """Both sides of the exchange on one node.

    Args:
        of_script: returns the variables with which the script has moved the caches.
        say: prints one line for the user.
    """

    def __init__(
        self,
        node: str,
        others: OtherAgents,
        of_script: Callable[[], Mapping[str, str]],
        say: Callable[[str], None],
    ) -> None:
        self._node, self._others, self._of_script, self._say = node, others, of_script, say
        self._plan: NodePlan | None = None
        self._task: asyncio.Task[None] | None = None
        self._has_ranks = asyncio.Event()
        self._place = random.random()  # of the first source among the nodes
        self._digests: dict[str, str] = {}  # the listings of which this node has all files
        self._num_files = self._num_bytes = 0  # that it has taken
        self._work: Future[bytes] | None = None  # the newest answer
        self._rests_until_s = self._listed_until_s = -math.inf
        self._listing, self._names_by_tag = _CacheListing(""), dict[str, str]()

    def follow(self, plan: NodePlan) -> None:
        """Take in a published plan. The nodes of the first one compile at the same time."""
        self._plan = plan
        if plan.own is not None:
            self._has_ranks.set()
        if self._task is None and self._others.are_trusted:
            is_late = plan.generation > 0 or plan.own is None
            self._task = asyncio.create_task(self._keep_warm() if is_late else asyncio.sleep(0))

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()

    # ------------------------------------------------------------ asking other agents

    async def _keep_warm(self) -> None:
        pause_s, has_said = FIRST_PAUSE_S, False
        try:
            while True:
                is_last, num_before = self._has_ranks.is_set(), self._num_files
                for source in self._sources():
                    await self._take_from(source)
                if self._num_files and not has_said:
                    has_said = True
                    self._say(f"this node has {self._num_files} files of the job's compiler cache")
                if is_last:
                    return
                is_idle = self._num_files == num_before
                pause_s = min(2 * pause_s, LONGEST_PAUSE_S) if is_idle else FIRST_PAUSE_S
                ranks = asyncio.ensure_future(self._has_ranks.wait())
                try:
                    await asyncio.wait([ranks], timeout=pause_s)
                finally:
                    ranks.cancel()
        except (OSError, RuntimeError) as error:  # the second one: no further thread can start
            self._say(f"this node takes no more of the job's compiler cache, because {error}")

    def _sources(self) -> list[str]:
        """Return nodes that are spread over the ranks. Each stage of a pipeline has its own
        entries."""
        assert self._plan is not None
        nodes = [node for node in self._plan.ranked if node != self._node]
        count = min(NUM_SOURCES, len(nodes))
        places = ((self._place + index / count) % 1 for index in range(count))
        return [nodes[int(place * len(nodes))] for place in places]

    async def _take_from(self, source: str) -> None:
        """Add the files of a node that this one lacks. The next round makes up for a failure."""
        own = await _call(self._files)
        known = f"{source} {own.roots}"  # the script may name its directories later
        question = f"names {files.machine_kind()} {self._digests.get(known, '')}"
        if (listing := await self._ask(source, question, _CacheListing)) is None:
            return
        is_complete = True
        for batch in await _call(lambda: list(self._batches(own, listing))):
            question = f"files {files.machine_kind()} {','.join(map(_tag_of, batch))}"
            if (sent := await self._ask(source, question, dict[str, bytes])) is None:
                return
            contents = {name: sent[name] for name in batch if name in sent}
            is_complete &= await _call(self._add, own, contents)
        if is_complete:
            self._digests[known] = listing.digest

    async def _ask[T](self, source: str, topic: str, kind: type[T]) -> T | None:
        """Return an answer, or None. It is signed, because a connection can be taken over after
        its handshake."""
        for attempt in range(NUM_ATTEMPTS):
            if (signed := await self._others.ask(source, topic)) != b"":
                return await _call(self._open, topic, signed or b"", kind)
            await asyncio.sleep(RETRY_S * 2**attempt * random.uniform(0.5, 1))
        self._place = random.random()  # other nodes may have fewer askers
        return None

    # ------------------------------------------------------------ answering

    async def answer(self, topic: str = "") -> bytes | None:
        """Answer "names KIND DIGEST" or "files KIND TAG,...", with the kind of the asking machine.

        Returns:
            b"" if this node is busy, and None if it has nothing for this asker.
        """
        if not self._others.are_trusted:
            return None
        # A thread that hangs in a file system keeps this node busy, so no further one begins.
        if (self._work and not self._work.done()) or time.monotonic() < self._rests_until_s:
            return b""
        self._work = in_thread(self._answer, topic)
        return await asyncio.wrap_future(self._work) or None

    # ------------------------------------------------------------ in threads

    def _files(self) -> files.CacheFiles:
        return files.CacheFiles({**os.environ, **self._of_script()})

    def _sign(self, topic: str, data: bytes) -> bytes:
        key = hmac.digest(self._others.key(), f"\0{QUESTION}".encode(), "sha256")
        return hmac.digest(key, f"{topic}\0".encode() + data, "sha256")

    def _answer(self, topic: str) -> bytes:
        what, machine, rest = [*topic.split(" ", 2), "", ""][:3]
        if machine != files.machine_kind():
            return b""
        own = self._files()
        if what == "names":
            listing = self._list(own)
            data = msgspec.msgpack.encode(
                _CacheListing(rest) if rest == listing.digest else listing
            )
        else:
            data = msgspec.msgpack.encode(dict(self._read(own, rest.split(","))))
        self._rests_until_s = time.monotonic() + len(data) / BYTES_PER_S
        return self._sign(topic, data) + data

    def _list(self, own: files.CacheFiles) -> _CacheListing:
        if (began_s := time.monotonic()) > self._listed_until_s:
            sizes = own.newest()
            self._listing = _CacheListing(_tag_of(" ".join(sizes)), sizes)
            self._names_by_tag = {_tag_of(name): name for name in sizes}
            now_s = time.monotonic()
            self._listed_until_s = now_s + max(
                LISTING_LASTS_S, LISTING_LASTS_SCANS * (now_s - began_s)
            )
        return self._listing

    def _read(self, own: files.CacheFiles, tags: list[str]) -> Iterator[tuple[str, bytes]]:
        """Yield files of the listing. No question can name any other path."""
        num_bytes = 0
        for name in filter(None, map(self._names_by_tag.get, tags)):
            if num_bytes < BATCH_BYTES and (content := own.read(name)) is not None:
                num_bytes += len(content)
                yield name, content

    def _open[T](self, topic: str, signed: bytes, kind: type[T]) -> T | None:
        signature, data = signed[:_SIGNATURE_BYTES], signed[_SIGNATURE_BYTES:]
        if not hmac.compare_digest(signature, self._sign(topic, data)):
            return None
        try:
            return msgspec.msgpack.decode(data, type=kind)
        except msgspec.MsgspecError:
            return None

    def _batches(self, own: files.CacheFiles, listing: _CacheListing) -> Iterator[list[str]]:
        """Yield the names that this node lacks. On a shared file system, there are none."""
        batch, num_bytes = list[str](), 0
        for name, size in sorted(listing.sizes.items(), key=lambda pair: files.is_index(pair[0])):
            if files.is_name(name) and not own.has(name):
                batch.append(name)
                num_bytes += size
            if num_bytes >= BATCH_BYTES or len(batch) == BATCH_FILES:
                yield batch
                batch, num_bytes = [], 0
        if batch:
            yield batch

    def _add(self, own: files.CacheFiles, contents: dict[str, bytes]) -> bool:
        """Add files, and return False if an index must wait for a later round."""
        is_complete = True
        for name, content in contents.items():
            if files.is_index(name) and not own.has_listed(name, content):
                is_complete = False
                continue
            num_bytes = self._num_bytes + len(content)
            if num_bytes > files.MAX_BYTES or self._num_files == files.MAX_FILES:
                raise OSError(f"it has reached its limit with {self._num_files} files")
            own.add(name, content)
            self._num_files, self._num_bytes = self._num_files + 1, num_bytes
        return is_complete


def _tag_of(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:12]


async def _call[T](function: Callable[..., T], *arguments: object) -> T:
    return await asyncio.wrap_future(in_thread(function, *arguments))
