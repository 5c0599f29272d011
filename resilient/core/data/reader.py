"""Reads a kept loader once, and notes what another process needs in order to repeat this.

**A position is found by producing the newest batch again.** A new loader can begin at three places,
which are the values of `Way`. It reads on from there, and its batches must have the checksums of
the first time. A failed attempt may leave any state in the loader, so each call of the train
function makes only one.

A loader has inputs that the training changes, too: the global generators, and its variables (see
variables.py). So the log of a pass has the value of each input that something else has changed
between two reads. It keeps the first and the newest of these *changes*. If some are missing, the
batches in between may rightly differ, so only the first and the newest batches must be equal. This
is no proof if the loader hides a buffer, but such a buffer hardly ever passes by chance.

The generators of persistent data workers are inputs, too (order/worker_generators.py). Only recent
passes keep their inputs, and the log stores a run of equal older passes as a number.

An iterator cannot leave out a batch. So the batches of a skipped step are read, and are dropped
with their errors. The batch before them is their substitute, which a recovery produces again, too.
If they begin a pass, its first read goes on to the batch after them. These reads are *early*.

The log is a part of the small state of its rank. Nothing here is a collective.
"""

import gc
import threading
import zlib
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from multiprocessing.util import Finalize
from types import FrameType, GeneratorType
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace
from torch.utils.data import DataLoader

from resilient.core.data.contents import BatchChecksum, copy_batch
from resilient.core.data.interfaces import Hooks, Way
from resilient.core.data.kinds import is_builtin_iterator
from resilient.core.data.libraries import library_states
from resilient.core.data.lookahead import BatchQueue
from resilient.core.data.order.worker_generators import KEY, WorkerGenerators
from resilient.core.data.variables import Values, Variables
from resilient.core.gradients.batches import mix
from resilient.core.protocol.steps import StepSpans, has_step, joined_steps
from resilient.core.state.objects.values import dump, load
from resilient.core.state.small_state.rng import Generators, RandomState
from resilient.core.torch_private.data_loader import (
    DataWorkerDied,
    LoaderWatch,
    are_all_working,
    is_thread_of_torch,
)
from resilient.core.transient_errors import transient_cause_of
from resilient.errors import CheckpointCorrupt, ConfigError
from resilient.notices import warn

END = object()
"""Takes the place of a batch at the end of a pass."""

MAX_STATE_BYTES = 1 << 20
"""A larger compressed state is not used, because each checkpoint sends it to the next node."""

NUM_VERIFIED = 8
"""A state is used only when so many batches, and one of each data worker, can show it to be right.
A single batch can be equal by chance."""

_OPENING = -1  # the index of the call of `iter`
_MAX_CHANGES, _MAX_CHANGED_BYTES = 4096, 96 << 10  # of one input in one pass
_MIN_CHANGES, _MAX_RECENT_BYTES = 2 + 2 * NUM_VERIFIED, 2 << 20  # for the newest batches
_MAX_EARLIER_BYTES, _MAX_PASSES = 64 << 10, 512
_CLOSE_WAIT_S, _EXIT_WAIT_S = 1.0, 60.0

_FROM_SETUP = {"(first).setup": b""}
"""Is among the seeds if `Variables.first` is from before the restore, unlike in older releases."""


class OtherBatches(Exception):
    """A loader has not repeated its batches. The text says how it has differed."""


class ReadError(NamedTuple):
    """Takes the place of a batch that has raised an error. A DataLoader can go on after it."""

    error: Exception


class Reads(NamedTuple):
    """The number of reads in a pass, the sum of their checksums, and the newest of these."""

    num: int = 0
    total: int = 0
    recent: tuple[int, ...] = (0,)

    @property
    def newest(self) -> int:
        return self.recent[-1]

    def plus(self, checksum: int) -> Reads:
        total = (self.total + mix(self.num, checksum)) % 2**63
        return Reads(self.num + 1, total, (*self.recent, checksum)[-NUM_VERIFIED:])


class PassLog(msgspec.Struct, array_like=True):
    """The log of one iterator of the loader.

    Attributes:
        step: the number of steps before it.
        variables: at its beginning. None: they were dropped to save space, with the changes.
        changes: for each input, the indices of the reads before which it had a new value.
        complete_from: no change with this or a larger index was dropped.
        used: the reads before the newest step, if the script has not made this step.
        first: the checksum of the first batch, if it can be repeated.
        failed: the indices of the reads that have raised an error.
        skipped: the indices of the reads of skipped steps.
        num_early: the number of reads that were made together with the first one.
        length: what the loader has announced, if anything.
        is_borrowed: it comes from another rank, and only `first` is that of this rank.
    """

    epoch: int
    step: int
    variables: Values | None
    changes: dict[str, list[tuple[int, bytes]]] = {}
    complete_from: int = _OPENING
    reads: Reads = Reads()
    used: Reads | None = None
    first: int | None = None
    failed: list[int] = []
    skipped: StepSpans = ()
    num_early: int = 0
    length: int | None = None
    has_ended: bool = False
    is_borrowed: bool = False

    @property
    def num_used(self) -> int:
        return (self.used or self.reads).num

    def note(self, key: str, index: int, value: bytes) -> None:
        """Add a change. The first two stay, because a sampler draws its order there."""
        changes = self.changes.setdefault(key, [])
        changes.append((index, value))
        size = 1 + len(value)
        num_recent = min(_MIN_CHANGES, _MAX_RECENT_BYTES // size)
        if len(changes) > max(3, num_recent, min(_MAX_CHANGES, _MAX_CHANGED_BYTES // size)):
            self.complete_from = max(self.complete_from, changes[3][0])
            del changes[2]

    def of_workers(self) -> Values:
        """Return the generators with which persistent data workers have begun this pass."""
        return {key: its[0][1] for key, its in self.changes.items() if key.startswith(KEY)}

    def drop_workers(self) -> None:
        """Forget the generators of the data workers, which a reading of all passes finds, too."""
        self.changes = {key: its for key, its in self.changes.items() if not key.startswith(KEY)}

    def outline(self) -> PassLog:
        """Return what is needed to make the same reads, without their inputs and checksums."""
        return replace(
            self, variables=None, changes={}, complete_from=_OPENING, reads=Reads(self.reads.num),
            used=self.used and Reads(self.used.num), first=None, failed=list(self.failed),
        )  # fmt: skip

    def toward(self, other: PassLog, index: int, num_between: int) -> PassLog:
        """Return one of the passes that repeat this one at equal distances up to the other one."""
        epoch = self.epoch + (other.epoch - self.epoch) * index // (num_between + 1)
        step = self.step + (other.step - self.step) * index // (num_between + 1)
        return replace(self.outline(), epoch=epoch, step=step)


def _fold(folded: list[Any], log: PassLog) -> None:
    """Add an outline to a list in which passes alternate with the numbers of those between them."""
    if len(folded) >= 3:
        first, num_between, last = folded[-3:]
        beyond = first.toward(last, num_between + 2, num_between)
        is_regular = first.toward(last, num_between + 1, num_between) == last
        if is_regular and (beyond.epoch, beyond.step) == (log.epoch, log.step):
            folded[-2:] = num_between + 1, log
            return
    folded += [0, log] if folded else [log]


def _unfolded(items: list[Any]) -> Iterator[PassLog]:
    for place, item in enumerate(items):
        if isinstance(item, PassLog):
            yield item
        else:
            first, last = items[place - 1], items[place + 1]
            yield from (first.toward(last, index + 1, item) for index in range(item))


class _Bookmark(NamedTuple):
    """The compressed state of the loader, after some reads of the pass with this number.

    Attributes:
        generators: as the loader had left them.
        own_generators: those among its variables, one read later. A state may lack a draw that
            changes only the next epoch.
    """

    number: int
    reads: Reads
    state: bytes
    generators: Generators
    own_generators: Values


class NewPass(NamedTuple):
    """A new iterator, with its log, and the generators before and after its creation."""

    iterator: Any
    log: PassLog
    before: Generators
    after: Generators
    old_threads: frozenset[threading.Thread]


_Encoded = tuple[bytes, PassLog, _Bookmark | None, Values, Values, Values]


class LoaderReader:
    """The only reader of a protected loader in one call of the train function.

    Attributes:
        passes: all passes of the training so far.
        iterator: of the newest pass. None: it is over, or was not found again yet.
        why_no_state: the reason why the newest state of the loader cannot be used, or "".
        held: empty, or the result of the newest read if the loop gets each batch one read late.
            A recovery then produces it again.
        queue: the batches after the newest read, if there is a `lookahead`. A read fills it first.
        collected: the batches of the newest pass that was repeated, after `collect_batches`.

    Args:
        begin: returns a new iterator of the loader for an epoch.
        per_step, state_every: the number of batches in a step, and of steps between two states.
        first: see `Variables`.
    """

    def __init__(
        self,
        loader: Any,
        begin: Callable[[int], Any],
        hooks: Hooks,
        per_step: int,
        state_every: int,
        lookahead: int = 0,
        first: Values | None = None,
    ) -> None:
        self.passes: list[PassLog] = []
        self.iterator: Any = None
        self.held: list[Any] = []
        self.collected: list[Any] | None = None
        self.queue, self.lookahead = BatchQueue(lookahead), lookahead
        self.variables, self.why_no_state = Variables(loader, first), ""
        self._loader, self._begin, self._hooks = loader, begin, hooks
        self._parts = self.variables.parts.values()
        self._watch = LoaderWatch(hooks.check_interrupted)
        self._per_step, self._state_every = per_step, state_every * per_step
        workers = getattr(loader, "num_workers", 0)
        self._num_workers = max(1, workers) if type(workers) is int else 1
        self._random, self._left = RandomState(), Generators()
        self._marks: dict[str, Any] | None = None  # None: a thread changes them
        self._opened: NewPass | None = None  # until its first read
        self._unsummed: list[BatchChecksum] = []
        self._early: deque[Any] = deque()  # a skipped batch has left only its checksum
        self._substitute: Any = END
        self._earlier = b""  # all passes but the newest one
        self._folded: list[Any] = []  # the outlines of `passes[1 : 1 + _num_folded]`; see `_fold`
        self._num_folded = 0
        self._exchanges: list[WorkerGenerators] = []
        self._bookmark: _Bookmark | None = None
        self._unverified: _Bookmark | None = None
        self._num_since_state = self._next_state = 0
        self._before_epoch: Values = {}  # the variables
        self._after_batches: Values = {}
        self._seeds = self.variables.first_generators() | _FROM_SETUP
        self._own: Values = {}  # what the reads of borrowed passes have changed on this rank
        self._is_borrowed = False
        self._mark: list[int] = []  # of a generator, after its newest read

    @property
    def num_read(self) -> int:
        """The number of reads in the newest pass. This does not wait for the device."""
        return self.passes[-1].reads.num + len(self._unsummed)

    @property
    def trained(self) -> int | None:
        """The number of the newest pass at which the script has not only peeked."""
        self.add_up()
        numbers = reversed(range(len(self.passes)))
        return next((number for number in numbers if self.passes[number].num_used), None)

    def is_busy(self) -> bool:
        """Return whether a thread of the loader may change its variables now."""
        return (
            self.iterator is not None
            and (self._marks is None or self.variables.is_busy)
            and not self._hooks.is_after_batches
        )

    @property
    def pass_of_state(self) -> int:
        """The number of the pass in which the saved state was taken, or -1."""
        return -1 if self._bookmark is None else self._bookmark.number

    @property
    def goes_on(self) -> bool:
        """Whether there is a sign that an epoch continues the samples of the last one."""
        log = self.passes[-1] if self.passes else None
        was_left = log is not None and not log.has_ended and log.reads.num != log.length
        return self.variables.has_iterator or (was_left and self._bookmark is not None)

    @property
    def has_state(self) -> bool:
        return self._bookmark is not None and not self.why_no_state

    # ------------------------------------------------------------ the first time

    def open(self) -> NewPass:
        """Create an iterator. It becomes the newest pass with `adopt`."""
        log = PassLog(self._hooks.current_epoch, self._hooks.step, self.variables.read())
        self._exchange_with_workers(log)
        before, threads = self._random.read(), frozenset(threading.enumerate())
        with self._watch.reading(), self._hooks.writes.reading(is_batch=False):
            iterator = self._begin(log.epoch)
        return NewPass(iterator, log, before, self._random.read(), threads)

    def _exchange_with_workers(self, log: PassLog) -> None:
        """Let persistent data workers begin this pass as its log says, and note how they do."""

        def note(key: str, state: bytes) -> None:
            if log.variables is not None:
                log.changes[key] = [(_OPENING, state)]

        self._exchanges = [
            WorkerGenerators(part, path, log.of_workers(), note)
            for path, part in self.variables.parts.items()
            if isinstance(part, DataLoader) and getattr(part, "persistent_workers", False)
        ]

    def adopt(self, opened: NewPass) -> None:
        self.add_up()
        goes_on = bool(self.passes and self.passes[-1].num_used) and self.variables.has_iterator
        if self._early and goes_on:
            warn(
                "skipped steps beyond an epoch",
                "an epoch has ended within its first skipped steps, which were read ahead. So the "
                f"job skips up to {len(self._early)} more batches",
            )
        if self._clear_queue() and goes_on:
            self._hooks.refuse_unless_handled(
                "an epoch has ended before the batches that lookahead= has read ahead. The loader "
                "goes on across epochs, so they would be left out: let the loader end the epoch, "
                "or pass a generator, which keeps them"
            )
        self._early, self._substitute = deque(), END
        if 0 in (skips := self._hooks.next_skips):
            opened.log.num_early = skips.stop * self._per_step
        opened.log.epoch = self._hooks.epoch  # the iterator may be older than its first read
        self.passes.append(opened.log)
        self.iterator, self._opened, self._left = opened.iterator, opened, opened.after
        self._marks, self._next_state = None, 1
        self._encode_earlier()

    def _clear_queue(self) -> int:
        """Return how many batches a new pass drops. A generator goes on with these batches."""
        return 0 if is_builtin_iterator(self._loader) else self.queue.clear()

    def read(self) -> Any:
        """Return the next batch of the newest pass, `END` or a `ReadError`."""
        log, index = self.passes[-1], self.num_read
        if log.has_ended:
            return END
        log.used = None
        self._notice_writes()
        bookmark = self._read_state(index)
        before = self._random.read()
        batch = self._take(log, index)
        self._notice_draws(index, before)
        self._check_goes_on(log, index, batch)
        if batch is END:
            log.has_ended, self.iterator = True, None
            return END
        if isinstance(batch, ReadError):
            log.failed.append(index)
        self._unsummed.append(_checksum(batch))
        if self._opened is not None:
            self._end_opening(self._opened)
        elif self._marks is not None:
            self._marks = self.variables.marks()
        if bookmark is not None:
            own = {} if self._marks is None else self.variables.generators()
            self._unverified, self._num_since_state = bookmark._replace(own_generators=own), 0
        self._num_since_state += 0 not in self._hooks.next_skips  # stay before the substitute
        if self._unverified and self._num_since_state >= self._num_verified:
            self._bookmark, self._unverified = self._unverified, None
        return batch

    @property
    def _num_verified(self) -> int:
        return max(NUM_VERIFIED, self._num_workers) + self._per_step  # a step may be given back

    def _next(self) -> Any:
        try:
            with self._hooks.writes.reading(), self._watch.reading(self.iterator):
                if self.lookahead:
                    return self.queue.take(self.iterator, END)
                return next(self.iterator, END)
        except DataWorkerDied as died:
            self._hooks.blame(died, f"a batch near number {self.num_read}", None)
            raise
        except Exception as error:
            return ReadError(error)
        finally:
            self._mark = _mark_of_generator(self._loader)

    def _notice_draws(self, index: int, before: Generators) -> None:
        """Note the generators from which a read has drawn, unless it found them as it left them."""
        after, log = self._random.read(), self.passes[-1]
        if self._opened is not None:  # a thread may have drawn between the two calls
            for name, state in _named(self._opened.before.without(after)).items():
                log.note(name, _OPENING, state)
            self._left = Generators(*(
                left if name in log.changes else b"" for name, left in self._left._asdict().items()
            ))  # fmt: skip
        if after != before:
            for name, state in _named(before.without(after).without(self._left)).items():
                log.note(name, index, state)
            self._left = self._left._replace(**_named(after.without(before)))

    def _notice_writes(self) -> None:
        """Note what the script has changed in the variables since the last read."""
        if self._mark and self._mark != _mark_of_generator(self._loader):
            self._hooks.writes.was_read_directly = True
        if self._marks is None or self.iterator is None:
            return
        before, self._marks = self._marks, self.variables.marks()
        if self._marks != before:
            for key, _ in self._marks.items() - before.items():
                if data := self.variables.value_of(key):
                    self.passes[-1].note(key, self.num_read, data)

    def _end_opening(self, opened: NewPass) -> None:
        """Ask for the length, which the script may never do. So it must have no effect."""
        self._opened = None
        self._watch_variables(opened.old_threads)
        variables = self.variables.read()
        with self._asking(), self._hooks.writes.reading(is_batch=False), suppress(Exception):
            opened.log.length = len(self._loader)
        if self._marks is not None:
            self.variables.write(variables)
            self._marks = self.variables.marks()

    def _watch_variables(self, old_threads: frozenset[threading.Thread]) -> None:
        is_alone = all(map(is_thread_of_torch, set(threading.enumerate()) - old_threads))
        self._marks = self.variables.marks() if is_alone else None

    def _read_state(self, index: int) -> _Bookmark | None:
        """Return the state if one is due. The data workers have then made equally many batches."""
        if self.lookahead:  # the state would be that after the queue
            return None
        if index < self._next_state or index % self._num_workers or self._unverified or self._early:
            return None
        self._next_state = index + self._state_every
        try:
            with self._asking(), self._hooks.writes.reading(is_batch=False):
                state = library_states.read_state(self._loader, self._parts, self.iterator, index)
            data = zlib.compress(dump(state, "its state"), 1)
        except Exception as error:  # the script does not need this state
            self.why_no_state = f"{type(error).__name__}: {error}"
            return None
        is_large = len(data) > MAX_STATE_BYTES
        self.why_no_state = f"it has more than {MAX_STATE_BYTES >> 20} MiB" if is_large else ""
        if state is None or is_large:
            return None
        self.add_up()
        return _Bookmark(len(self.passes) - 1, self.passes[-1].reads, data, self._left, {})

    def add_up(self) -> None:
        """Bring `reads` of the newest pass up to date."""
        unsummed, self._unsummed = self._unsummed, []
        for checksum in unsummed:
            log = self.passes[-1]
            log.reads = log.reads.plus(checksum.value())
            log.first = log.reads.newest if log.reads.num == 1 else log.first

    def drop(self) -> None:
        """Release the iterator, as the script would at the end of its loop."""
        self.iterator, self._opened, self.held = None, None, []

    def end_batches(self) -> None:
        """Note the variables, with which the next epoch may begin."""
        self._after_batches = self.variables.read()

    def end_pass(self) -> None:
        """Release the iterator within an epoch. If each step begins a pass, the log must not grow
        for ever. Without the old passes, only `Way.START` can fail."""
        self.add_up()
        self.drop()
        self.collected = None
        if len(self.passes) > 2 * _MAX_PASSES:
            self._take_passes([self.passes[0], *self.passes[1 + _MAX_PASSES :]])
            self._bookmark = self._unverified = None

    def end_epoch(self) -> None:
        self.drop()
        self.end_batches()
        self._before_epoch = self._after_batches

    def close(self) -> None:
        """Stop the data workers. An iterator may wait for ever for a thread of its own."""
        self._watch.kill(self._parts)
        closers = library_states.closers_of(self._loader, self._parts, self.iterator)
        held = [self.iterator] if self._marks is None and self.iterator is not None else []
        self.drop()

        def close_all() -> None:
            while closers:
                closers.pop()()
            held.clear()

        if held or closers:
            thread = threading.Thread(target=close_all, daemon=True)
            if closers:  # the library closes the same objects at the exit, which must come later
                Finalize(None, thread.join, [_EXIT_WAIT_S], exitpriority=1000)
            thread.start()
            thread.join(_CLOSE_WAIT_S)

    def _asking(self) -> AbstractContextManager[None]:
        """Undo the draws of a question to the loader, unless its thread may draw meanwhile."""
        return nullcontext() if self.is_busy() else self._set_apart()

    @contextmanager
    def _set_apart(self) -> Iterator[None]:
        before = self._random.read()
        try:
            yield
        finally:
            self._random.write(before.without(self._random.read()))

    # ------------------------------------------------------------ skipped steps

    def for_loop(self, batch: Any) -> Any:
        """Return the result of the newest read, or a substitute if its step is skipped.

        Raises:
            ConfigError: the batch was dropped, but its step is not skipped.
        """
        log, index, skips = self.passes[-1], self.num_read - 1, self._hooks.next_skips
        if batch is END or 0 not in skips:
            if isinstance(batch, BatchChecksum):
                raise ConfigError(
                    "the skipped steps at the beginning of this epoch have not taken all of their "
                    f"batches, which are gone: add {self._hooks.step} to --skip-steps"
                )
            if 1 in skips:
                self._keep_substitute(batch)
            return batch
        log.skipped = joined_steps(log.skipped, [(index, index)])
        if self._substitute is END:
            if self._early and self._early[-1] is END:
                self._check_goes_on(log, index + len(self._early), END)
            return batch
        if isinstance(batch, ReadError):
            warn(
                "skipped error of a loader",
                f"step {self._hooks.step} passes the {type(batch.error).__name__} of batch {index}"
                ". If it has ended a generator in the loader, its other samples are skipped",
            )
        return copy_batch(self._substitute)

    def _keep_substitute(self, batch: Any) -> None:
        if batch is not END and not isinstance(batch, ReadError | BatchChecksum):
            self._substitute = copy_batch(batch)  # the script or the loader may overwrite it

    def _take(self, log: PassLog, index: int) -> Any:
        """Return the result of the read with this index, which may have been an early one."""
        for number in range(log.num_early + 1 if log.num_early and not index else 0):
            self._hooks.progress()
            self._hooks.check_interrupted()
            self._keep_substitute(batch := self._next())
            is_kept = number == log.num_early or batch is END or isinstance(batch, ReadError)
            self._early.append(batch if is_kept else BatchChecksum(batch))
            if batch is END:
                break
        return self._early.popleft() if self._early else self._next()

    def _check_goes_on(self, log: PassLog, index: int, batch: Any) -> None:
        """Raise ConfigError if the error of a skipped step has ended the data, or a part of it."""
        if not log.failed or not has_step(log.skipped, failed := log.failed[-1]):
            return
        is_near = index <= failed + self._num_workers  # each data worker has had one turn then
        if batch is END:
            has_ended = index < log.length if log.length else is_near
        else:
            may_rest = self._early or self.queue.has_ended
            has_ended = is_near and not may_rest and not are_all_working(self.iterator)
        if has_ended:
            error = ConfigError(
                f"the loader does not go on after the error of its batch {failed} in epoch "
                f"{log.epoch}, so a skip would lose further samples. An error ends a generator: "
                "catch it there, or repair the data"
            )
            self._hooks.blame(error, f"batch {failed}", None)
            raise error

    # ------------------------------------------------------------ the small state

    def _encode_earlier(self) -> None:
        """Encode the passes that are over. Old ones lose their inputs, but not their lengths."""
        passes, encode = self.passes, msgspec.msgpack.encode
        needed = min(self.trained or 0, self._bookmark.number if self._bookmark else 2**63)
        for log in passes[1 + self._num_folded : needed]:
            log.drop_workers()
        of_workers = (its for log in passes[needed:-1] for its in log.of_workers().values())
        limit = _MAX_EARLIER_BYTES + sum(map(len, of_workers))
        for number in range(1 + self._num_folded, needed):
            has_inputs = passes[number].variables is not None
            if has_inputs and len(encode([passes[0], *passes[number:-1]])) <= limit:
                break
            passes[number], self._num_folded = passes[number].outline(), number
            _fold(self._folded, passes[number])
        first = passes[: min(1, len(passes) - 1)]
        self._earlier = encode([*first, *self._folded, *passes[1 + self._num_folded : -1]])

    def encode(self) -> bytes:
        """Return the log, or b"" before the first pass."""
        if not self.passes:
            return b""
        self._notice_writes()
        self.add_up()
        variables = self._seeds, self._before_epoch, self._after_batches
        return msgspec.msgpack.encode((self._earlier, self.passes[-1], self._bookmark, *variables))

    def decode(self, data: bytes) -> None:
        """Take a result of `encode`.

        Raises:
            CheckpointCorrupt: the bytes are no log.
        """
        try:
            found = msgspec.msgpack.decode(data, type=_Encoded)
            self._earlier, newest, self._bookmark, self._seeds = found[:4]
            self._before_epoch, self._after_batches = found[4:]
            earlier = msgspec.msgpack.decode(self._earlier, type=list[PassLog | int])
            self._take_passes([*_unfolded(earlier), newest])
        except msgspec.MsgspecError as error:
            raise CheckpointCorrupt(f"the position in the data cannot be read: {error}") from None
        trained, epoch = self.trained, self._hooks.epoch
        while self.passes and self.passes[-1].epoch == epoch and not self.passes[-1].num_used:
            self.passes.pop()  # the script will take these peeks again
        if trained is not None and self.passes[trained].epoch < epoch:
            self._before_epoch = self._after_batches
        self._encode_earlier()

    def _take_passes(self, passes: list[PassLog]) -> None:
        self.passes, self._folded, self._num_folded = passes, [], 0

    def forget(self) -> None:
        """Begin a new log between two epochs, because other batches follow."""
        self._take_passes([])
        self._bookmark, self._seeds = None, self.variables.first_generators() | _FROM_SETUP

    def forget_state(self) -> None:
        self._bookmark = None

    def collect_batches(self) -> None:
        """Repeat the newest pass from its beginning, and keep its batches."""
        self.collected, self._bookmark = [], None

    def borrow(self, data: bytes, first: int) -> None:
        """Take the log of another rank, with this rank's first checksum of the newest pass."""
        seeds, self._is_borrowed = self._seeds, True
        self.decode(data)
        self._seeds, self._bookmark, trained = seeds, None, self.trained
        for number, log in enumerate(self.passes):
            log.is_borrowed, log.failed, log.first = True, [], first if number == trained else None
            log.drop_workers()
        self._take_passes(self.passes)
        self._encode_earlier()

    # ------------------------------------------------------------ after a fault

    def possible(self, way: int) -> Way:
        """Return this way, or else the next one that exists and is not the same as another one."""
        goes_on = is_builtin_iterator(self._loader)
        if way == Way.STATE and self._bookmark is not None:
            return Way.STATE
        has_earlier = self.passes[0].epoch < self.passes[-1].epoch or self._used_in_epoch()[1:]
        if way <= Way.PASS and has_earlier and not goes_on:
            return Way.PASS
        return Way(max(way, Way.START))

    def _first_of(self, way: Way) -> int:
        """Return the number of the first pass that this way repeats."""
        if way is Way.STATE and self._bookmark is not None:
            return self._bookmark.number
        return {Way.PASS: self.trained or 0, Way.START: 0}.get(way, len(self.passes))

    def _used_in_epoch(self) -> list[int]:
        """Return the passes of the epoch that are no peeks. A loader that repeats has several."""
        epoch = self._hooks.epoch
        return [n for n, log in enumerate(self.passes) if log.epoch == epoch and log.num_used]

    def repeat_epochs(self, way: Way) -> None:
        """Bring a new loader to the beginning of the current epoch, as far as this way needs it.

        Raises:
            OtherBatches: the way has failed.
        """
        if self._seeds.keys().isdisjoint(_FROM_SETUP):
            self.variables.first = Variables(self._loader).first
        self.variables.begin_with(self._seeds)
        first = self._first_of(way)
        parts = self.variables.parts.values()
        if way is Way.PASS and any(getattr(part, "persistent_workers", False) for part in parts):
            self._repeat(0, way, 1)  # only the first pass draws the seed of these data workers
            self.drop()
        for number, log in enumerate(self.passes):
            if number >= first and log.epoch < self._hooks.epoch:
                self._repeat(number, way, log.reads.num + log.has_ended)
                self.drop()
        if self._is_borrowed:
            self._before_epoch = self._after_batches = self._before_epoch | self._own
        self.variables.write(self._before_epoch)

    def repeat_pass(self, way: Way, *, with_end: bool) -> None:
        """Bring the loader to its position in the current epoch, after `repeat_epochs`.

        Args:
            with_end: also repeat the read that has found the end, because the loop will not.

        Raises:
            OtherBatches: the way has failed.
        """
        first = self._first_of(way)
        for number in self._used_in_epoch()[:-1]:
            if number >= first:
                self._repeat(
                    number, way, self.passes[number].reads.num + self.passes[number].has_ended
                )
                self.drop()
        log, threads = self.passes[-1], frozenset(threading.enumerate())
        log.reads, log.used, log.has_ended = log.used or log.reads, None, log.has_ended and with_end
        log.failed = [index for index in log.failed if index < log.reads.num]
        self._repeat(len(self.passes) - 1, way, log.reads.num + log.has_ended)
        self._watch_variables(threads)

    def _repeat(self, number: int, way: Way, stop: int) -> None:
        """Make the reads of a pass before the index `stop` again, and compare their batches."""
        bookmark = self._bookmark
        if way is not Way.STATE or bookmark is None or bookmark.number != number:
            bookmark = None
        try:
            with self._set_apart():
                self._read_again(self.passes[number], bookmark, stop, number == self.trained)
        except OtherBatches, OSError, DataWorkerDied, ConfigError:
            raise  # another way would not help
        except Exception as error:
            self._hooks.check_interrupted()  # the loader may use collectives
            is_last_way = way is Way.START and self.passes[number].epoch == self._hooks.epoch
            if is_last_way or transient_cause_of(error):
                raise
            raise OtherBatches(f"it raises {error!r}") from error
        finally:
            self._hooks.show_step(None)

    def _read_again(
        self, log: PassLog, bookmark: _Bookmark | None, stop: int, is_newest: bool
    ) -> None:
        reads = bookmark.reads if bookmark else Reads()
        is_complete = log.complete_from <= reads.num
        changes = self._open_again(log, bookmark)
        self._clear_queue()
        self._early, self._substitute = deque(), END
        self.collected = None if self.collected is None else []
        for index in range(reads.num, stop):
            self._hooks.progress()
            self._hooks.check_interrupted()
            self._hooks.show_step(log.step + index // self._per_step)
            self._apply(changes[index])
            batch = self._take_again(log, index)
            if bookmark is not None and index == bookmark.reads.num:
                library_states.end_continuing(self._parts)
                self._apply(bookmark.own_generators)
            if (batch is END) != (index == log.reads.num):
                raise OtherBatches(f"epoch {log.epoch} has another number of batches")
            if batch is not END:
                reads = reads.plus(_checksum(None if index in log.failed else batch).value())
            if not index and log.first not in (None, reads.newest):
                raise OtherBatches(f"epoch {log.epoch} begins with another batch")
        self._apply(changes[stop])
        if log.is_borrowed:
            self._own |= dict(self.variables.read().items() - (log.variables or {}).items())
        if is_newest:
            self._compare(log, reads, is_complete=is_complete)

    def _compare(self, log: PassLog, reads: Reads, *, is_complete: bool) -> None:
        """Raise OtherBatches if the repeated reads of the newest pass were other ones."""
        if log.is_borrowed:
            log.reads, log.is_borrowed = reads, False
            self._encode_earlier()
        if reads != log.reads and (is_complete or reads.recent != log.reads.recent):
            raise OtherBatches(f"epoch {log.epoch} has other batches before batch {reads.num}")

    def _take_again(self, log: PassLog, index: int) -> Any:
        """Repeat a read, and raise its error if this is a new one."""
        batch, is_skipped = self._take(log, index), has_step(log.skipped, index)
        if isinstance(batch, ReadError) and index not in log.failed:
            if not (is_skipped and log.is_borrowed):
                raise batch.error
            log.failed.append(index)
        self.held = [batch] * len(self.held)
        if self.collected is not None and batch is not END and index not in log.failed:
            self.collected.append(batch)
        num_given = log.reads.num - len(self.held)
        is_before_skip = index + 1 == num_given or has_step(log.skipped, index + 1)
        if is_before_skip and not is_skipped and 0 in self._hooks.next_skips:
            self._keep_substitute(batch)
        return batch

    def _open_again(self, log: PassLog, bookmark: _Bookmark | None) -> dict[int, Values]:
        """Create the iterator of a pass. Return the changes of its inputs, by index."""
        changes: dict[int, Values] = defaultdict(dict)
        start = bookmark.reads.num if bookmark else 0
        for key, values in log.changes.items():
            for index, value in values:
                if index == _OPENING or index >= start or key not in Generators._fields:
                    changes[index if index >= start else _OPENING][key] = value
        if log.variables is not None:
            log.variables |= self._own if log.is_borrowed else {}
            self.variables.write(log.variables)
        self._hooks.show_step(log.step)
        self._apply(changes[_OPENING])
        self._exchange_with_workers(log)
        with self._watch.reading(), self._hooks.writes.reading(is_batch=False):
            if bookmark is None:
                self.iterator = self._begin(log.epoch)
                return changes
            state = load(zlib.decompress(bookmark.state))
            self.iterator = library_states.continue_from(
                state, self._loader, self._parts, lambda: self._begin(log.epoch)
            )
        self._random.write(bookmark.generators)
        return changes

    def _apply(self, changes: Values) -> None:
        for key, value in changes.items():
            if key in Generators._fields:
                self._random.write(Generators(**{key: value}))
            elif not key.startswith(KEY):
                self.variables.assign(key, value)


def _checksum(batch: Any) -> BatchChecksum:
    if isinstance(batch, BatchChecksum):
        return batch
    return BatchChecksum(None if isinstance(batch, ReadError) else batch)


def _mark_of_generator(generator: Any) -> list[int]:
    """Return a value that changes with its variables. Unlike `f_locals`, it keeps none alive."""
    if type(generator) not in (GeneratorType, FrameType):
        return []
    mark = _mark_of_generator(getattr(generator, "gi_yieldfrom", None))
    for value in gc.get_referents(generator):
        if type(value) is FrameType:  # a frame object that the script has asked for
            mark += _mark_of_generator(value)
        elif type(value) is not dict:
            mark.append(value if type(value) is int else id(value))
    return mark


def _named(generators: Generators) -> Values:
    return {name: state for name, state in generators._asdict().items() if state}
