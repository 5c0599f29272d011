"""The votes with which the ranks confirm that the results of their collectives are right.

An aborted NCCL collective ends without an error, and passes wrong values on to ranks that have not
yet heard of the abort. So no rank can tell by itself whether its results are right.

A *vote* adds up one word of each rank. A rank gives its token only if all work on its device has
ended, and it has not begun an abort. The *verdict* is good if the sum has all tokens. Then no rank
has aborted one of the collectives before this vote. **A result counts only after a good verdict.**
The section "Aborted collectives" in docs/internals/design.md has the whole argument.

With NCCL, the devices vote before each optimizer step (devices/words.py), and the host reads the
verdict only a step later. The script may have wrong weights until then, so `torch.save` and
`Module.state_dict` wait for the verdict. For later collectives, see `Votes.before_replacing`.

The host casts all other votes, over the runtime's own gloo group. There, the word of a rank that
enters a section alone cannot meet a collective of the script. Gloo gives no wrong values, so these
votes need no sum. They only compare the words, which takes log2(ranks) rounds of messages.
"""

import enum
import functools
import math
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, NoReturn

import torch
import torch.distributed as dist

from resilient.core.devices import nccl
from resilient.core.devices.generation import GenerationContext
from resilient.core.devices.words import DeviceWords, Word, flags_in, word_of
from resilient.core.loop.context import ProcessContext
from resilient.core.patches import around, patch
from resilient.core.state.gather import MaximaQueue, group_of
from resilient.core.state.threads import start_thread
from resilient.core.state.verdict import Verdict
from resilient.core.stderr import say
from resilient.core.torch_private import waits
from resilient.core.torch_private.process_groups import backend_of, is_group_fake
from resilient.errors import ConfigError, Interrupted

ABORT_WAIT_S = 10.0
"""How long to wait for an abort after a sign of a fault. It usually comes within milliseconds."""
_PATIENCE_S = 1.0
"""After this time, a rank begins to suspect that the ranks are at different places."""
_MAX_PATIENCE_S = 8.0
_POLL_S = 0.001
_ABORT_SPREAD_S, _MAX_WAITING_SHARE = 0.25, 0.01
"""How long an abort may take to reach all ranks, and the share of its time that a rank waits so."""
_REQUEST, _FLAG = 1, 2
"""Only one rank makes requests, so the lowest bit of the sum is apart from the flags."""
_NUM_FLAGS = 3
"""A vote of the hosts carries so many bits."""


class VotePlace(enum.IntEnum):
    """The kind of place at which a rank votes. The tokens depend on it."""

    OPTIMIZER = enum.auto()
    CHECKPOINT = enum.auto()
    SECTION = enum.auto()
    """This also stands for every other place between two steps."""
    SECTION_END = enum.auto()
    """The end of `job.section`, where the ranks also find out whether all have completed it."""


class Votes:
    """The votes of one generation. All ranks call the same methods in the same order.

    Each method that waits raises Interrupted, or the error of a collective, after a fault. It
    raises ConfigError if the ranks have voted at different places.

    Attributes:
        verdict: the newest verdict that this rank needs, until the host has found it good.
        has_wish: returns whether this rank raises its flag in the vote before the optimizer.
        is_flagged: some rank has done so in the newest such vote that all ranks have read.
        propose_next_step: is called in each such vote of the hosts, and returns a step.
        next_step: the lowest of these steps in the newest vote.
        request: is called before each such vote. It learns whether the one before had a request,
            and returns whether this rank makes one. Only rank 0 may do so.
        cause_of_abort: the error to report, if this rank has aborted the generation for it, or may
            have caused the timeout of a collective.
    """

    def __init__(
        self, context: ProcessContext, generation_context: GenerationContext, device: torch.device
    ) -> None:
        self.verdict: Verdict | None = None
        self.has_wish: Callable[[], bool] = bool
        self.is_flagged = False
        self.propose_next_step: Callable[[], int] = int
        self.next_step = self._read_next_step = 0
        self.request: Callable[[bool], bool] | None = None
        self.cause_of_abort: Exception | None = None
        self._context, self._device = context, device
        self._generation, self._rank = generation_context.generation, generation_context.rank
        self._world_size = generation_context.world_size
        self._needs_confirmation = device.type != "cpu" and self._world_size > 1
        self._has_voted_in_step = self._has_confirmed_update = False
        self._num_votes = 0
        self._waited_s = -math.inf  # the end of the newest wait in `before_replacing`
        self._flags: torch.Tensor | None = None  # the sum of the last vote before an optimizer
        self._on_host = MaximaQueue()
        self._unread: list[Callable[[], Sequence[int]]] = []  # the waits for the votes of the host
        self._places: list[tuple[int, VotePlace]] = []  # of the votes that may still be open
        self._is_closed, self._patches = threading.Event(), ExitStack()
        nccl.coverage.reset()

    def guard_saves(self) -> None:
        """Let the training thread wait for the newest verdict before it saves any weights."""
        thread = os.getpid(), threading.get_ident()

        def when_confirmed(below: Any, *args: Any, **kwargs: Any) -> Any:
            if (os.getpid(), threading.get_ident()) == thread:
                self.settle()
            return below(*args, **kwargs)

        if self._needs_confirmation:
            patch(torch, "save", around(when_confirmed), until=self._patches)
            patch(torch.nn.Module, "state_dict", around(when_confirmed), until=self._patches)

    def before_replacing(self) -> bool:
        """Return whether a vote has confirmed all values that may now take the place of a file.

        A rank that saves alone cannot vote on its collectives since the newest vote. So the new
        file counts only after the next one; see `FileTracker.check_end`. If a collective has given
        wrong values, an abort is on its way. A short wait for it usually saves the old file.

        Raises:
            Interrupted: the abort has come.
        """
        if not (self._needs_confirmation and self.are_on_device):
            return True
        self.settle()
        if nccl.coverage.has_all():
            return True
        torch.accelerator.synchronize(self._device)
        wait_s = min(_ABORT_SPREAD_S, _MAX_WAITING_SHARE * (time.monotonic() - self._waited_s))
        self._context.client.wait_abort(self._generation, wait_s)
        self._waited_s = time.monotonic()
        self._context.check(self._generation)
        if self._on_device is not None and not self._on_device.may_give_token():
            self.leave()
        return False

    def close(self) -> None:
        """Release the votes, because the generation has ended."""
        self._is_closed.set()
        self._patches.close()
        self._unread.clear()
        self._on_host.close()
        self._on_device = self.verdict = None  # they have memory on the GPU
        self.request, self.has_wish, self.propose_next_step = None, bool, int
        nccl.coverage.reset()

    # ------------------------------------------------------------ the vote of a step

    def before_optimizer(self) -> None:
        """Confirm the gradients, with one vote for all optimizers of a step."""
        if self._has_voted_in_step or not self._has_voters():
            return
        self.settle()
        self._read_cast()
        flags = 0 if self._flags is None else flags_in(self._flags)
        requests = self.request is not None and self.request(bool(flags & _REQUEST))
        self._flags = self._vote(_FLAG * self.has_wish() + _REQUEST * requests)
        if not self.are_on_device:
            flags, self.next_step = flags_in(self._flags), self._read_next_step
        self.is_flagged, self._has_voted_in_step = flags >= _FLAG, True
        self._has_confirmed_update = False

    def end_step(self) -> None:
        """Note the end of a step. A later vote confirms its remaining collectives."""
        self._has_voted_in_step = False

    @waits.reported
    def _vote(self, flags: int) -> torch.Tensor:
        """Vote in the back end of the job, and return the memory for the sum of the flags."""
        if self._on_device is None:
            return torch.tensor(self._vote_on_host(VotePlace.OPTIMIZER, flags), device="cpu")
        self._context.check(self._generation)
        total = torch.empty((), dtype=torch.int64, device="cpu", pin_memory=True)
        self.verdict = self._on_device.add_up(self._next_word(VotePlace.OPTIMIZER, flags), total)
        nccl.coverage.extend(self.verdict)
        return total

    def settle(self) -> None:
        """Wait for the newest verdict, and leave the generation if it is bad. This waits for no
        work that was queued after the vote."""
        if self.verdict is not None:
            if not self.verdict.wait():
                self.leave()
            self.verdict = None
            self._places.clear()

    def wait_before_abort(self) -> None:
        """Let the device reach the newest vote, because the script has raised an error after it.

        If the verdict is bad, wrong values may have caused the error, and the job's abort is near.
        """
        verdict, deadline_s = self.verdict, time.monotonic() + ABORT_WAIT_S
        with suppress(RuntimeError):  # the device is lost
            while verdict is not None and not verdict.poll() and time.monotonic() < deadline_s:
                if self._context.client.wait_abort(self._generation, _POLL_S):
                    return

    @property
    def are_on_device(self) -> bool:
        """Whether the devices cast the votes of a step, so that any host may be ahead of them."""
        return self._has_voters() and self._on_device is not None

    @functools.cached_property
    def _on_device(self) -> DeviceWords | None:
        """The way of the words if the job uses NCCL. The default group must exist."""
        has_nccl = backend_of(dist.group.WORLD, self._device.type) in nccl.communicators()
        return DeviceWords(self._device) if has_nccl else None

    def _has_voters(self) -> bool:
        return self._world_size > 1 and dist.is_initialized() and not self._has_fake_group

    @functools.cached_property
    def _has_fake_group(self) -> bool:
        return is_group_fake()

    def _next_word(self, place: VotePlace, flag: int = 0) -> Word:
        if self._needs_confirmation and not self._num_votes:
            start_thread("resilient-places", self._watch_places)
        self._num_votes += 1
        self._places.append((self._num_votes, place))
        name = f"{self._generation} {self._num_votes} {place:d}"
        return word_of(name, self._rank, self._world_size, flag=flag)

    # ------------------------------------------------------------ the votes of the host

    @waits.reported
    def wait_for_all(self, place: VotePlace = VotePlace.SECTION, *, flag: bool = False) -> bool:
        """Vote, and wait until every rank has voted.

        Returns:
            False if a rank has raised its flag, as it does if its section has failed.
        """
        return not (self._vote_on_host(place, flag) if self._has_voters() else flag)

    @waits.reported
    def exchange_flags(self, flags: int) -> int:
        """Vote for a checkpoint, and return each of these bits that any rank has set.

        `confirm` has preceded the read. Without a collective since then, the rank does not wait for
        its device, on which the copy of the checkpoint runs beside the next step.
        """
        if not self._has_voters():
            return flags
        after_device = self._on_device is None or not nccl.coverage.has_all()
        return self._vote_on_host(VotePlace.CHECKPOINT, flags, after_device=after_device)

    def confirm(self) -> None:
        """Vote if the collectives of this rank can be wrong without an error. In any case, no
        other rank needs this one for an earlier vote afterwards."""
        if self._needs_confirmation:
            self.wait_for_all()
        else:
            self._read_cast()

    def confirm_update(self) -> None:
        """Confirm the collectives in and after the newest optimizer step, which may have written
        to the state. Only the first call after this step is collective."""
        self.settle()
        if self._needs_confirmation and not self._has_confirmed_update:
            self._has_confirmed_update = True
            self._confirm_own()

    @contextmanager
    def in_section(self) -> Iterator[None]:
        """Confirm the collectives of the block."""
        if not self._needs_confirmation:
            yield
            return
        with self.voting_at_error(VotePlace.SECTION):
            yield
        self._confirm_own()

    def _confirm_own(self) -> None:
        """Vote, but wait for the other ranks only if this one has an unconfirmed collective."""
        if not nccl.coverage.has_all():
            self.wait_for_all()
        elif self._has_voters():
            self._cast(VotePlace.SECTION)

    @contextmanager
    def voting_at_error(self, place: VotePlace) -> Iterator[None]:
        """Vote without waiting if the block fails. The script may handle the error, and the other
        ranks need the vote then."""
        try:
            yield
        except Exception:
            with suppress(Interrupted, RuntimeError):
                if self._has_voters():
                    self._cast(place, flag=_FLAG, after_device=True)
            raise

    def _vote_on_host(self, place: VotePlace, flag: int = 0, *, after_device: bool = True) -> int:
        """Vote over gloo, and return the flags that any rank has raised."""
        self._context.check(self._generation)
        self._cast(place, flag=flag, after_device=after_device)
        flags = self._read_cast()
        self._places.clear()
        if self._needs_confirmation:
            nccl.coverage.extend(self.verdict)
        return flags

    def _cast(self, place: VotePlace, *, flag: int = 0, after_device: bool = False) -> None:
        """Vote over gloo without waiting for other ranks.

        Args:
            after_device: the rank may have started collectives since its last verdict.
        """
        self.settle()
        name = self._next_word(place).all_tokens
        if after_device:
            if self._needs_confirmation:
                torch.accelerator.synchronize(self._device)
            self._context.check(self._generation)
        is_alive = self._on_device is None or not after_device or self._on_device.may_give_token()
        next_step = self.propose_next_step() if place is VotePlace.OPTIMIZER else 0
        bits = (flag & 1 << bit for bit in range(_NUM_FLAGS))
        self._unread.append(self._on_host.start([name, -name, not is_alive, -next_step, *bits]))

    @waits.reported
    def _read_cast(self) -> int:
        """Wait for the votes over gloo, and return the flags of the last one. A bad one stays,
        because the script may catch the error."""
        bits: list[int] = []
        for wait in self._unread:
            largest, minus_smallest, is_spoiled, minus_step, *bits = wait()
            self._read_next_step = -minus_step
            if is_spoiled or largest != -minus_smallest:
                self.leave()
        self._unread.clear()
        return sum(bits)

    # ------------------------------------------------------------ votes that fail

    @waits.reported
    def leave(self) -> NoReturn:
        """Raise the reason for a bad verdict. Usually, another rank has begun an abort."""
        client = self._context.client
        if not client.wait_abort(self._generation, _PATIENCE_S):
            if (mistake := self._compare_places()) is not None:
                raise mistake
            client.wait_abort(self._generation, ABORT_WAIT_S)
        self._context.check(self._generation)
        text = (
            "the ranks could not synchronize, although none has failed: all ranks must start the "
            "same collectives before and after optimizer.step(), and abort no process group"
        )
        say(text)  # the agent takes the error of a collective for a mere consequence
        raise dist.DistError(text)

    def _watch_places(self) -> None:
        """End the generation if it stands still because the ranks are at different places.

        A vote of the host never meets one of the device, and the training thread may then block in
        any call. To spare the store, the patience grows, and a rank asks once in each standstill.
        Of two ranks, the later one finds the difference.
        """
        patience_s, num_votes, num_compared, client = _PATIENCE_S, 0, 0, self._context.client
        while not self._is_closed.wait(patience_s):
            if num_compared < num_votes == self._num_votes and self._places:
                patience_s, num_compared = min(2 * patience_s, _MAX_PATIENCE_S), num_votes
                if (mistake := self._compare_places()) is not None:
                    self.cause_of_abort = self.cause_of_abort or mistake
                    client.abort(self._generation)
                    if not client.has_agent:
                        say(str(mistake))
                    return
            num_votes = self._num_votes

    def _compare_places(self) -> ConfigError | None:
        """Put the places of the open votes into the store. Return an error if it has others."""
        with suppress(RuntimeError, ValueError, AttributeError):  # the group or its store has ended
            store = group_of(None).get_group_store()
            for number, place in self._places.copy():
                key, own = f"resilient/vote/{self._generation}/{number}", place.name.lower()
                first = store.compare_set(key, "", f"{own} on rank {self._rank}").decode()
                if first.partition(" ")[0] != own:
                    return ConfigError(
                        f"the ranks are at different places ({own} here, and {first}): all ranks "
                        "must make the same steps and enter the same sections, so put "
                        "`if job.rank == 0:` inside the section"
                    )
        return None
