"""The lines of a journal.

A journal has a `Header`, and then a `Record` for each decision of the coordinator. Each line is one
of these structs as JSON. A record has the facts that the coordinator has established, such as the
faults and their root cause. So no reader has to derive them from the events.

The agent appends each line with one write, and can be killed at any byte. So only the last line can
be incomplete, and it is ignored. The report says how many other lines are damaged.

The journals of earlier releases stay readable. So a new field of an event or an effect needs a
default, and no name may change.
"""

from collections.abc import Iterator
from typing import BinaryIO

import msgspec
from msgspec import Struct, field
from msgspec.structs import replace

from resilient.core.protocol import installed
from resilient.core.protocol.events import Event
from resilient.core.protocol.messages import Message, Remark
from resilient.core.protocol.model import Config, Fault, Outcome, Phase, Wait
from resilient_run.core.decisions.cluster.log import Published
from resilient_run.core.decisions.job.failover import FailoverInputs
from resilient_run.core.decisions.state import Decision

METRICS_FOLDER = "metrics"
"""The folder beside the journal that has the values of `job.log`."""
FILE_NAME = "journal.jsonl"
VERSION = 4
MAX_LINE_BYTES = 64 * 2**20
"""No file in a log directory has a longer line, unless it is damaged."""
_published = msgspec.msgpack.Decoder(Published | None)


class Header(Struct, frozen=True):
    """The first line of a journal.

    Attributes:
        start_unix_s, now_s: the start of the agent, since the epoch and on its monotonic clock.
        script: the name of the script without its directory. The command line is left out, because
            it may contain passwords, and users attach journals to bug reports.
        node: the name of the node.
        job, checkpoints: digests of the job id and of the checkpoint directory, by which history.py
            finds the other journals of a training. "": there is none.
        is_requeued: Slurm has started the job again by itself, so no user has chosen to pause it.
    """

    version: int
    config: Config
    start_unix_s: float
    now_s: float = field(name="now")
    script: str = ""
    node: str = ""
    job: str = ""
    checkpoints: str = ""
    is_requeued: bool = False

    def unix_s(self, now_s: float) -> float:
        """Convert a time of the agent's monotonic clock to seconds since the epoch."""
        return self.start_unix_s + (now_s - self.now_s)


class TookOver(Message, frozen=True):
    """The first state of a leader follows from `inputs`. It continues the work of another leader
    only if `inputs.has_predecessor`.

    Attributes:
        reported: the inputs without the last plan.
        published: the last plan with its archive, in MessagePack. JSON could not hold the archive,
            because it allows only texts as keys.
        predecessor: the node that has led before; "" if this node has not seen it.
    """

    term: int
    reported: FailoverInputs
    published: bytes
    predecessor: str = ""

    @classmethod
    def of(cls, term: int, inputs: FailoverInputs, predecessor: str = "") -> TookOver:
        published = msgspec.msgpack.encode(inputs.published)
        return cls(term, replace(inputs, published=None), published, predecessor)

    def __post_init__(self) -> None:
        _ = self.inputs  # a damaged plan must make the line unreadable, and not fail in a reader

    @property
    def inputs(self) -> FailoverInputs:
        return replace(self.reported, published=_published.decode(self.published))


class StepSeen(Remark, frozen=True):
    """The ranks have committed this many steps.

    age_s: how long ago they have committed the last one. None: the leader's node has no ranks, so
        it knows the steps only from the rare summaries of other nodes.
    """

    generation: int
    step: int
    age_s: float | None


class GaveUp(Message, frozen=True):
    """The agent ends without a decision of the coordinator. The record has the reason."""

    outcome: Outcome = Outcome.UNRECOVERABLE


class Record(Struct, frozen=True, omit_defaults=True):
    """An event, and the `Decision` that followed. Fields with their default are not written.

    Attributes:
        now_s: the time of the event, on the monotonic clock of the agent.
        phase: the phase after the event. None: the coordinator has no part in this record.
    """

    now_s: float = field(name="now")
    event: installed.EventOrRemark | TookOver | StepSeen | GaveUp
    phase: Phase | None
    effects: tuple[installed.Effect, ...]
    reason: str = ""
    faults: tuple[Fault, ...] = ()
    cause: Fault | None = None
    wait: Wait | None = None
    has_more: bool = False

    @classmethod
    def of(cls, now_s: float, event: Event, decision: Decision) -> Record:
        return cls(
            now_s,
            event,
            decision.state.phase,
            decision.effects,
            reason=decision.reason,
            faults=decision.faults,
            cause=decision.cause,
            wait=decision.wait,
            has_more=decision.has_more,
        )


def lines_of(file: BinaryIO) -> Iterator[bytes]:
    """Yield the lines, and then the text after the last newline, which is "" or an incomplete line.

    A damaged file can have any size. So reading ends at a line that is too long.
    """
    line = b"\n"
    while line.endswith(b"\n"):
        line = file.readline(MAX_LINE_BYTES)
        yield line
    if len(line) == MAX_LINE_BYTES:
        yield b""


class GrowingFile:
    """A file that a running job appends lines to."""

    def __init__(self, path: str) -> None:
        self.path = path
        self._offset = 0

    def new_lines(self, num_bytes: int = 2**20) -> list[bytes]:
        """Return the complete lines that follow the last call's, of about so many bytes."""
        try:
            with open(self.path, "rb") as file:
                file.seek(self._offset)
                lines = file.readlines(num_bytes)
        except OSError:
            return []
        if lines and not lines[-1].endswith(b"\n"):
            lines.pop()  # the rest of it is still to come
        self._offset += sum(map(len, lines))
        return lines
