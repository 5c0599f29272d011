"""Keeps the script's files from changing the result when the job goes back to a checkpoint.

A recovery restores the state, but the disk keeps what the *abandoned* steps after the checkpoint
have done. A repeated step could load the best weights of a later one, or delete a file twice.

1. A step that replaces or deletes a file, or reads one that was written during the training, asks
   for a checkpoint. Slow steps get it at once. Fast ones get it a few steps later.
2. After a return, the ranks find the files of the abandoned steps. The journal of the node has each
   change that Python has reported. The log of reads and the checkpoint show any other change of a
   file that they know; see reads.py and known.py. backup.py stands in for a lost node. Such a file
   is good again as soon as anyone has written it.
3. Until then, a step that reads it gets a copy of its earlier content. Only small files have
   copies, but a large model has slow steps. A file that did not exist at the checkpoint seems to
   be missing, unless the script has left it as a note; see notes.py. Any other read ends the job.
4. Code that runs again may repeat its deletions, its renames and its `mkdir`.

**The files themselves are never rolled back.** They may be the user's only weights, and the job may
end before it has written them again.

The journal has only the thread of the train function, because no other one belongs to a step. A
dataset may fill a cache, and reads too many files to copy them. So only its reads are checked.
"""

import builtins
import functools
import io
import math
import os
import shlex
import shutil
import stat
import threading
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from itertools import chain
from pathlib import Path
from typing import Any, NoReturn, Protocol

from msgspec.structs import replace

from resilient.core.files import notes, operations
from resilient.core.files.backup import Backup, LostRead
from resilient.core.files.journal import MISSING, Change, Journal, Kind, Stamp, stamp_of
from resilient.core.files.known import Difference, KnownFile, KnownFiles
from resilient.core.files.operations import Origin, notify
from resilient.core.files.reads import MAX_COUNT, ReadLog
from resilient.core.patches import around, patch
from resilient.core.protocol.model import Version
from resilient.core.stderr import say
from resilient.errors import ConfigError

SET_UP = Version(-1)
"""The version of the changes before `job.protect`."""

_PAST = Version(0, -1)
"""The version of a change that no step repeats."""

_OVERWRITTEN = Version(1 << 62)
"""The version of a file of the loop that a repeated setup has replaced. No step has its content."""

_UNKNOWN = Version(1 << 61)
"""The version of a change that no journal has."""

ROUTINE_STEPS = 100
"""A file that the script uses routinely asks for a checkpoint only once in so many steps."""

_STEPS_UNTIL_VERDICT = 3
"""The vote after a change is cast in the next step, and its verdict is read in the one after it."""

_MAX_TEXT_BYTES = 64 << 10
_MAX_SHARED_DIRECTORIES = 100


class Loop(Protocol):
    """The training loop, as far as the files depend on it."""

    def version(self) -> Version:
        """Return the newest version from which the job would run the current code again."""

    def repeats_code(self) -> bool:
        """Return whether the restored state already includes the code that runs now."""

    def follows_record(self) -> bool:
        """Return whether a checkpoint whose record is made already may include the current code."""

    def before_replacing(self) -> bool:
        """See `Votes.before_replacing`."""

    def refuse(self, error: ConfigError) -> None:
        """Raise the error, in such a way that the script cannot swallow it."""


class AbsentFileError(ConfigError, FileNotFoundError):
    """The file does not exist at this step. A script that expects this goes on as without a
    fault. For any other one, this is a refusal."""


class FileTracker:
    """Follows the file operations of one rank in one call of the train function.

    Attributes:
        known: see `record`. Set it before the steps begin.
        backup: None if the node is the only place that the job has. Set it before the steps begin.
        wanted_step: this rank wants a checkpoint of this step, or of a later one.

    Args:
        directory: a temporary one, which the ranks of the node share in all generations.
    """

    def __init__(
        self, loop: Loop, directory: Path, *, generation: int, rank: int, local_rank: int
    ) -> None:
        with suppress(OSError):
            directory.mkdir(exist_ok=True)
        self.wanted_step = -1
        self._loop, self._directory = loop, directory
        self._journal = Journal(directory, generation, local_rank)
        self._reads = ReadLog(directory / f"reads-{rank}")
        self.known = KnownFiles()
        self.backup: Backup | None = None
        self._thread = os.getpid(), threading.get_ident()
        self._restored: Version | None = None  # None: the setup runs
        self._began_ns = 0  # the time of the first step on this node
        self._earlier = dict(self._journal.changes)  # those that this call has not repeated yet
        self._abandoned: dict[Stamp, Change] = {}
        self._differences: dict[Stamp, Difference] = {}
        self._missing: dict[str, KnownFile] = {}  # these existed at the checkpoint
        self._changed_paths: set[str] = set()  # since an abandoned step has read them
        self._num_tests = Counter[str]()  # of a missing file, in the step that has deleted it
        self._unconfirmed: list[Change] = []
        self._uses: dict[object, tuple[float, float]] = {}  # the last steps of a use and a wish
        self._named: set[str] = set()
        self._created: dict[str, notes.Calls] = {}  # the newest file of the step in progress
        self._patches, self._watches_exits = ExitStack(), False

    # ------------------------------------------------------------ the course of a call

    def directories_of_set_up(self) -> list[Change]:
        """Return the directories that a setup has created, which a new node must know, too."""
        found = [one for one in self._journal.changes.values() if one.version == SET_UP]
        return [one for one in found if one.kind is Kind.MADE_DIRECTORY][:_MAX_SHARED_DIRECTORIES]

    def begin_set_up(self, directories: Iterable[Change]) -> None:
        """Begin to follow the script. `directories`: those of the setups on all nodes."""
        self._earlier = {change.path: change for change in directories} | self._earlier
        operations.listen(self)
        if self._earlier:
            patch(os, "mkdir", around(self._mkdir), until=self._patches)

    def go_back(self, restored: Version, backed_up: Iterable[Change] = ()) -> list[Change]:
        """Mark the files of this node's abandoned steps, and return the changes that all ranks must
        know. One rank of the node calls this.

        Args:
            backed_up: changes of any nodes, the oldest first.
        """
        changes, found = self._journal.read(), self.directories_of_set_up()
        for path, change in {change.path: change for change in backed_up}.items():
            if path not in changes or changes[path].time_ns < change.time_ns:
                changes[path] = change
        for path, change in changes.items():
            if change.abandoned is None and change.version < restored:
                continue
            stamp, is_setup_right = stamp_of(path), not restored.step
            if change.abandoned not in (None, stamp) or (
                change.version == _OVERWRITTEN and is_setup_right
            ):
                changes[path] = replace(change, abandoned=None, version=_PAST)
                continue
            # A rank may have died between the note of a deletion and the deletion.
            is_made = change.kind is Kind.WRITTEN or not os.path.lexists(path)
            found.append(replace(change, abandoned=stamp) if is_made else change)
            changes[path] = found[-1]
        self._journal.take_over(changes)
        if self.backup is not None:
            self.backup.add_changes([change for change in found if change.abandoned])
        return found

    def begin_steps(
        self,
        restored: Version,
        changes: Iterable[Change],
        differences: Iterable[Difference],
        lost_reads: Iterable[LostRead] = (),
    ) -> None:
        """End the setup.

        Args:
            changes: the results of `go_back` on all nodes.
            differences: between the files and the restored checkpoint, as all ranks know it.
        """
        with suppress(OSError):
            for read, content in lost_reads:
                self._reads.adopt(read, content)
        self._changed_paths, self._restored = self._reads.go_back(restored), restored
        with suppress(OSError):
            (marker := self._directory / "began").open("a").close()
            self._began_ns = marker.stat().st_mtime_ns
        for change in changes:
            if change.version == SET_UP:
                if change.path not in self._journal.changes:
                    self._journal.add(change)
                continue
            self._earlier[change.path] = change
            if change.abandoned not in (None, MISSING):
                self._abandoned[change.abandoned] = change
        for difference in sorted(
            differences, key=lambda one: (one.known.is_own, one.known.modified_ns)
        ):
            if difference.stamp != MISSING:
                self._differences[difference.stamp] = difference  # the last writer knows best
                continue
            path = difference.known.path
            if path in self._earlier:  # else the user may have removed it between two starts
                self._missing[path] = difference.known
            elif difference.is_abandoned:
                self._earlier[path] = Change(path, Kind.DELETED, _UNKNOWN, abandoned=MISSING)
        for known, stamp, is_abandoned in self._differences.values():
            if is_abandoned:
                change = Change(known.path, Kind.WRITTEN, _UNKNOWN, abandoned=stamp)
                self._abandoned.setdefault(stamp, change)
        if self._earlier:
            _patch_renames()
            patch(os, "mkdir", around(self._mkdir), until=self._patches)
        if (
            self._changed_paths
            or self._abandoned
            or any(change.abandoned for change in self._earlier.values())
        ):
            for owner in builtins, io:
                patch(owner, "open", around(self._open), until=self._patches)
            for name in "exists", "isfile":
                patch(os.path, name, around(self._exists), until=self._patches)

    def end_step(self) -> None:
        self._created = {}
        while self._unconfirmed:
            change = self._unconfirmed[0]
            if self._loop.version().step < change.version.step + _STEPS_UNTIL_VERDICT:
                break
            del self._unconfirmed[0]
            if self._journal.changes.get(change.path) is change:
                notify(lambda change=change: self._add(replace(change, is_unconfirmed=False)))

    def check_end(self) -> None:
        """Raise ConfigError if the training has left a file that may have wrong values."""
        step = self._loop.version().step
        for stamp, change in self._abandoned.items():
            is_repeated = change.is_unconfirmed and change.version.step < step
            if is_repeated and notify(stamp_of, change.path) == stamp:
                raise ConfigError(
                    f"{change.path} may have wrong values. Step {change.version.step} replaced it "
                    "after a collective that a fault may have aborted, and the repeated steps have "
                    "not written it again. The protected state is right. Check this file, and then "
                    "remove it, or accept it with `touch`"
                )

    def crash(self) -> None:
        """Note that the script sends a signal to itself, or ends its process."""
        if self._origin() is Origin.SCRIPT:
            self.keep_note(notes.present_calls())

    def keep_note(self, crash: notes.Calls) -> None:
        """Let the newest file of this step stay visible, if it was made for this crash."""
        for path, creation in self._created.items():
            if path in self._journal.changes and notes.always_leads_to(creation, crash):
                self._add(replace(self._journal.changes[path], is_note=True))

    def _exit(self, below: Any, *args: Any) -> None:
        notify(self.crash)
        below(*args)

    def record(self) -> bytes:
        """Return what a checkpoint keeps of the files of this rank."""
        return notify(self.known.dump) or b""

    def close(self) -> None:
        operations.listener = None
        if self.backup is not None:
            self.backup.close()
        self._patches.close()

    # ------------------------------------------------------------ reads

    def read(self, path: str, *, may_redirect: bool) -> str | None:
        if self._restored is None or path.startswith(f"{self._directory}/"):
            return None  # the checks of the setup verify what it has read
        change = self._abandoned_change(path)
        is_used = change is not None or path in self.known or path in self._changed_paths
        is_old = not is_used and os.stat(path).st_ctime_ns < self._began_ns
        if is_old and not (self._differences and stamp_of(path) in self._differences):
            return None
        if (origin := self._origin()) is Origin.RUNTIME:
            return None
        version, stamp = self._loop.version(), stamp_of(path)
        if change is None and (origin is not Origin.SCRIPT or stamp == MISSING):
            return None
        if change is None and not self._reads.has_read_other(path, stamp, version):
            self._note_read(path, stamp, version)
            return None
        if may_redirect and origin is Origin.SCRIPT and (copy := self._copy(path, stamp, version)):
            self._want_checkpoint(("read", False), is_routine=False)
            return copy
        change = change or Change(path, Kind.WRITTEN, _UNKNOWN, abandoned=stamp)
        if change.abandoned == MISSING and self._is_new(change):
            return None
        self._refuse(path, change, origin)

    def _note_read(self, path: str, stamp: Stamp, version: Version) -> None:
        is_text = _is_small_text(path)
        self._want_checkpoint(("read", is_text), is_routine=is_text)
        self.known.note_read(path)
        if (read := self._reads.add(path, stamp, version)) and self.backup is not None:
            # The private file of another program may have credentials, which must stay on the node.
            may_leave = path in self._journal.changes or os.stat(path).st_mode & stat.S_IROTH
            self.backup.add_read(read, self._reads.find(path, version) if may_leave else None)

    def _copy(self, path: str, stamp: Stamp, version: Version) -> str | None:
        """Return a file with the content that a path has had at this version, or None."""
        if copy := self._reads.find(path, version):
            return copy
        known = self._missing.get(path) if stamp == MISSING else None
        if (difference := self._differences.get(stamp)) is not None:
            known = difference.known
        if known is None or known.path != path or known.content is None:
            return None
        self._say(path, "is read with its content at the checkpoint, until it is written again")
        return self._reads.copy_with(path, known.content)

    def _say(self, path: str, text: str) -> None:
        if path not in self._named:
            self._named.add(path)
            say(f"{path} {text}")

    def _abandoned_change(self, path: str) -> Change | None:
        """Return the abandoned change that has left a file as it is now, or None."""
        change = self._earlier.get(path)
        if change is not None and change.abandoned == MISSING and not os.path.lexists(path):
            # The file of another program, such as a flag, may come and go at any time.
            version, known = self._loop.version(), self._missing.get(path)
            is_own = change.created or (known and known.is_own) or self._reads.find(path, version)
            return change if is_own and version <= change.version else None
        return self._abandoned.get(stamp_of(path)) if self._abandoned else None

    def _is_new(self, change: Change) -> bool:
        """Return whether a path did not exist at the restored step."""
        if (restored := self._restored) is None:
            return False
        if change.absent is not None and change.absent[0] < restored <= change.absent[1]:
            return True
        return change.created is not None and change.created >= restored

    def _refuse(self, path: str, change: Change, origin: Origin) -> NoReturn:
        assert self._restored is not None
        verb = "deleted" if change.abandoned == MISSING else "written"
        cause = f"step {change.version.step} had already {verb} this file"
        cure = "Give each save a name of its own, and delete a file only when no step needs it"
        restart = "To continue, first put the earlier file there, or accept this one"
        if difference := self._differences.get(change.abandoned or MISSING):
            time_s = "{}.{:09d}".format(*divmod(difference.known.modified_ns, 10**9))
            restart += f". Then run `touch -m -d @{time_s} {shlex.quote(path)}`"
        if self.backup is not None and self.backup.location:
            restart += f". Also remove {self.backup.location}, which remembers the change"
        if change.version == _UNKNOWN:
            cause = "this file had already been replaced"
        elif change.version == _OVERWRITTEN:
            cause = f"the repeated setup has {verb} this file"
            cure = "Let the setup do so only `if job.step == 0`"
        text = (
            f"the script reads {path} in step {self._loop.version().step}, but {cause} when the "
            f"job went back to step {self._restored.step}, and there is no copy of its earlier "
            f"content. {cure}, or keep the content in a protected object. {restart}"
        )
        if self._is_new(change):
            raise AbsentFileError(text)
        if origin is Origin.SCRIPT:
            self._loop.refuse(ConfigError(text))
        raise ConfigError(text)

    def _open(self, below: Any, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        if isinstance(mode, str) and set(mode) <= set("rbt"):
            file = notify(self.read, file, may_redirect=True) or file
        return below(file, mode, *args, **kwargs)

    def _exists(self, below: Any, path: Any) -> bool:
        existed = notify(self._has_existed, path)
        return bool(below(path) if existed is None else existed)

    def _has_existed(self, path: str) -> bool | None:
        """Return whether a file existed at this step, or None if the disk has the answer."""
        change = self._abandoned_change(path)
        if change is None or self._origin() is Origin.RUNTIME:
            return None
        if change.is_note:
            return None
        if self._is_new(change):
            if change.abandoned != MISSING:
                self._say(path, f"counts as missing until step {change.version.step} is repeated")
            return False
        version = self._loop.version()
        if self._reads.find(path, version):
            return True
        self._num_tests[path] += version == change.version  # it may wait for the deletion
        return (path in self._missing and self._num_tests[path] <= MAX_COUNT) or None

    # ------------------------------------------------------------ changes

    def write(self, path: str, *, is_exclusive: bool = False, is_link: bool = False) -> None:
        is_of_loop = self._restored is not None or path in self._earlier
        if not is_of_loop or self._origin() is not Origin.SCRIPT:
            return
        done = self._done_before(path) if is_exclusive else None
        if done and done.is_note:
            return
        if done and done.created and (done.kind is Kind.LINKED or self._abandoned_change(path)):
            with suppress(FileNotFoundError):
                os.remove(path)
        parent = self._done_before(os.path.dirname(path))
        if parent is not None and parent.kind is Kind.DELETED:
            os.makedirs(parent.path, exist_ok=True)
        if os.path.isfile(path) or not os.path.exists(path):
            self._note(path, Kind.LINKED if is_link else Kind.WRITTEN)

    def touch(self, path: str) -> None:
        """`Path.touch` only sets the time of a file that an abandoned step has created."""
        change = self._abandoned_change(path)
        if change is not None and change.abandoned != MISSING and self._is_new(change):
            self.write(path)

    def make_directory(self, path: str) -> None:
        if not os.path.lexists(path) and self._origin() is Origin.SCRIPT:
            self._note(path, Kind.MADE_DIRECTORY)

    def delete(self, path: str, *, is_directory: bool) -> None:
        if self._origin() is Origin.SCRIPT and self._provide(path, is_directory=is_directory):
            self._note(path, Kind.DELETED)

    def empty_directory(self, path: str) -> None:
        if self._origin() is Origin.SCRIPT and self._provide(path, is_directory=True):
            is_temporary = self._is_temporary(path)
            for inner in _tree(path)[1:]:
                self._note(inner, Kind.DELETED, is_temporary=is_temporary)

    def _provide(self, path: str, *, is_directory: bool) -> bool:
        """Give a repeated deletion something to delete, because an audit hook cannot skip it.
        Return whether the path exists."""
        if not os.path.lexists(path) and self._done_before(path):
            os.makedirs(path if is_directory else os.path.dirname(path), exist_ok=True)
            if not is_directory:
                Path(path).touch()
        return os.path.lexists(path)

    def rename(self, source: str, target: str) -> None:
        if not os.path.lexists(source) or self._origin() is not Origin.SCRIPT:
            return
        self.prepare_move(source, target)
        is_temporary = self._is_temporary(source)
        for inner in _tree(source):
            kind = Kind.MOVED_DIRECTORY if os.path.isdir(inner) else Kind.WRITTEN
            kind = Kind.LINKED if os.path.islink(inner) else kind
            moved = self._abandoned_change(inner)
            self._note(target + inner.removeprefix(source), kind, moved=moved)
            self._note(inner, Kind.DELETED, is_temporary=is_temporary)

    def prepare_move(self, source: str, target: str) -> None:
        """Remove the directory that this code has moved to the same place before."""
        done = self._done_before(target)
        is_moved = done and done.kind is Kind.MOVED_DIRECTORY and done.created == done.version
        if done and is_moved and done.version == self._loop.version() and os.path.isdir(source):
            with suppress(FileNotFoundError):
                shutil.rmtree(target)

    def has_renamed(self, source: str, target: str) -> bool:
        """Return whether a rename must be left out, because it has been made before."""
        done = self._done_before(target)
        if done is None or not self._done_before(source) or self._origin() is not Origin.SCRIPT:
            return False
        is_same_step = done.version == self._loop.version() and os.path.lexists(target)
        if os.path.lexists(source) and not (is_same_step and self._abandoned_change(source)):
            return False
        if is_same_step:
            for inner in _tree(target):
                os.utime(inner, follow_symlinks=False)  # so all ranks see that it is good again
                self.known.note_change(inner, is_own=not self._loop.follows_record(), replaces=True)
        return True

    def _mkdir(self, below: Any, path: Any, *args: Any, **kwargs: Any) -> None:
        if kwargs.get("dir_fd") is not None or not notify(self._has_made, path):
            below(path, *args, **kwargs)

    def _has_made(self, path: str) -> bool:
        done = self._done_before(path)
        if not (done and done.created and os.path.isdir(path)):
            return False
        del self._earlier[path]  # a further `mkdir` fails, as it has done the first time
        return True

    def _done_before(self, path: str) -> Change | None:
        """Return the change of a path in an earlier call, if the code that runs now may have made
        it."""
        change = self._earlier.get(path)
        if change is None or self._restored is None:
            return change if change and change.version == SET_UP else None
        is_repeated = change.abandoned or change.version >= self._restored
        return change if is_repeated or self._loop.repeats_code() else None

    def _is_temporary(self, path: str) -> bool:
        change = self._journal.changes.get(path)
        return change is not None and change.created == self._loop.version()

    def _note(
        self, path: str, kind: Kind, *, is_temporary: bool = False, moved: Change | None = None
    ) -> None:
        """Add a change to the journal, and ask for a checkpoint if it destroys something."""
        exists, known = os.path.lexists(path), self._journal.changes.get(path)
        is_unconfirmed = False
        if self._restored is None:
            version = SET_UP
            if kind is not Kind.MADE_DIRECTORY and known is None:
                return
            if known is not None and known.kind is Kind.WRITTEN and known.version != SET_UP:
                version = _OVERWRITTEN
        else:
            version = self._loop.version()
            if destroys := exists and not (is_temporary or self._is_temporary(path)):
                if not (is_text := _is_small_text(path)):
                    is_unconfirmed = not self._loop.before_replacing() and kind is Kind.WRITTEN
                self._want_checkpoint(path, is_routine=is_text)
            if moved is None and kind in (Kind.WRITTEN, Kind.DELETED):
                is_own = not self._loop.follows_record()
                self.known.note_change(path, is_own=is_own, replaces=destroys)
        earlier = self._earlier.pop(path, None)  # the journal of this node may not have it
        first = earlier.created if earlier else None
        created = first and min(first, version) if exists else version
        abandoned = moved.abandoned if moved else None
        self._add(Change(path, kind, version, created, abandoned, is_unconfirmed=is_unconfirmed))
        if is_unconfirmed:
            self._unconfirmed.append(self._journal.changes[path])
        if kind in (Kind.WRITTEN, Kind.LINKED) and not exists:
            self._created = {path: notes.present_calls()}
            self._watch_exits()

    def _add(self, change: Change) -> None:
        self._journal.add(change)
        if self.backup is not None and self._restored is not None:
            kept = self._journal.changes.get(change.path)
            self.backup.add_changes([kept or change], is_gone=kept is None)

    def _watch_exits(self) -> None:
        if not self._watches_exits:  # these functions raise no audit event
            self._watches_exits = True
            for name in "_exit", "abort":
                patch(os, name, around(self._exit), until=self._patches)

    # ------------------------------------------------------------ both

    def _origin(self) -> Origin:
        """Return the origin of the operation. Another thread or process counts as a loader."""
        origin = operations.origin()
        is_own = (os.getpid(), threading.get_ident()) == self._thread
        return origin if is_own or origin is Origin.RUNTIME else Origin.LOADER

    def _want_checkpoint(self, use: object, *, is_routine: bool) -> None:
        """Ask for a checkpoint of the step in progress.

        A checkpoint can take as long as a step. So a use that `is_routine`, or that comes in each
        step, asks only once in `ROUTINE_STEPS`.

        Args:
            use: the path of a change. Reads share a key, because each step may read another file.
        """
        step = self._loop.version().step + 1
        used, wanted = self._uses.get(use, (-math.inf, -math.inf))
        if not (is_routine or step <= used + 1) or step >= wanted + ROUTINE_STEPS:
            wanted = self.wanted_step = max(step, self.wanted_step)
        self._uses[use] = step, wanted


def _is_small_text(path: str) -> bool:
    """Return whether a file may be a status, a lock or a flag, and has no tensors."""
    with suppress(OSError, UnicodeDecodeError):
        if os.path.isfile(path) and os.path.getsize(path) <= _MAX_TEXT_BYTES:
            return "\0" not in Path(path).read_bytes().decode()
    return False


def _tree(path: str) -> list[str]:
    """Return a path, and everything in it."""
    levels = () if os.path.islink(path) else os.walk(path)
    return [path, *(os.path.join(top, name) for top, *both in levels for name in chain(*both))]


@functools.cache
def _patch_renames() -> None:
    """The patches stay, because repeated_saves.py has temporary ones for the same functions."""

    def wrap(below: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(below)
        def rename(src: Any, dst: Any, **descriptors: Any) -> None:
            tracker = None if descriptors else operations.listener
            if not (isinstance(tracker, FileTracker) and notify(tracker.has_renamed, src, dst)):
                below(src, dst, **descriptors)

        return rename

    patch(os, "rename", wrap)
    patch(os, "replace", wrap)
