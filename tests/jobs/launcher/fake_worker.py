"""A decorated script without torch: speaks the worker's side of the wire, and does as files say.

In its directory: `finish` ends the train function; `raise-N` makes rank N raise (its text is the
class of the error); `hang-N` makes rank N stand still, heedless of aborts; `stop-N` makes rank N
send itself SIGSTOP after LAST_STEP; with `disk-full` no checkpoint can be written. It prints what
it is told. It commits LAST_STEP steps and then goes on without, so that all ranks come to the same
one.
"""

import glob
import json
import os
import select
import signal
import socket
import sys
import time

from resilient.core.protocol import events as ev
from resilient.core.protocol import startup, wire
from resilient.core.protocol.activity import Activity
from resilient.core.protocol.model import ErrorInfo, StateCopy
from resilient.core.protocol.page import Page
from resilient.core.protocol.storage import Persist, Persisted
from resilient.ext.inject.messages import InjectStart

LAST_STEP = 10
# Not from os.environ, where a spare ends when it reads its rank.
ranks_at_start = {name: os.getenvb(name.encode()) for name in ("RANK", "LOCAL_RANK", "MASTER_PORT")}
ranks_at_start = {name: value and value.decode() for name, value in ranks_at_start.items()}
handover = startup.take_handover()
assert handover is not None
channel, page = socket.socket(fileno=handover.socket_fd), Page(handover.page_fd)


def tell(message: wire.Message) -> None:
    channel.send(wire.encode(message))


def show(**what: object) -> None:
    os.write(1, (json.dumps(what) + "\n").encode())


def report(
    kind: type[ev.WorkerInterrupted] | type[ev.WorkerFinished], generation: int, step: int
) -> None:
    tell(kind(wire.SELF, generation=generation, step=step, state_copies=(StateCopy(step),)))


def run(start: wire.Start) -> None:
    """One generation: until it finishes, raises or is aborted."""
    show(
        start=start.generation, rank=start.rank, pid=os.getpid(), step=start.resume_point.step,
        injections=InjectStart.of(start).injections, needed_bytes=start.needed_bytes,
        environment=start.environment,
    )  # fmt: skip
    page.enter(start.generation)
    tell(ev.WorkerJoined(wire.SELF, start.generation))
    step = start.resume_point.step
    page.set_step(step)
    tell(ev.WorkerRestored(wire.SELF, start.generation))
    page.act(Activity.TRAINING)
    stepped = False
    while True:
        if os.path.exists("finish"):
            report(ev.WorkerFinished, start.generation, step)
            return
        if os.path.exists(f"raise-{start.rank}"):
            with open(f"raise-{start.rank}") as file:
                error = ErrorInfo(file.read(), "script.py:1 in f", "a traceback\n")
            tell(
                ev.WorkerFailed(wire.SELF, start.generation, step, error, False, (StateCopy(step),))
            )
            return
        if os.path.exists(f"hang-{start.rank}"):
            os.unlink(f"hang-{start.rank}")
            while True:
                time.sleep(0.01)
        if select.select([channel], [], [], 0.02)[0]:
            message = wire.decode_from_agent(channel.recv(200_000))
            if isinstance(message, wire.FindCollective):
                tell(wire.CollectiveFound(""))
                continue
            show(told=type(message).__name__, rank=start.rank)
            if isinstance(message, wire.Abort | wire.Pause):
                report(ev.WorkerInterrupted, start.generation, step)
                return
        page.progress()
        if step == LAST_STEP:
            if os.path.exists(f"stop-{start.rank}"):
                os.unlink(f"stop-{start.rank}")
                os.kill(os.getpid(), signal.SIGSTOP)
            continue
        if glob.glob("raise-*"):  # a real step needs all ranks
            continue
        step += 1
        page.set_needed_bytes(100 + start.rank)
        page.commit(step)
        if not stepped:
            tell(ev.WorkerStepped(wire.SELF, start.generation, step))
            stepped = True


signal.signal(signal.SIGTERM, lambda signum, frame: tell(wire.GotSigterm()))
show(up=os.getpid(), **ranks_at_start)
tell(ev.WorkerReady(wire.SELF))
while True:
    message = wire.decode_from_agent(channel.recv(200_000))
    if isinstance(message, wire.Start):
        run(message)
        continue
    show(told=type(message).__name__)
    if isinstance(message, Persist):
        full = os.path.exists("disk-full")
        step, note = (None, "no space") if full else (message.step, "")
        tell(Persisted(wire.SELF, step, note, message.attempt))
    elif isinstance(message, wire.ReturnFromMain):
        sys.exit(0)
    elif isinstance(message, wire.EndScript):
        sys.exit(message.exit_code)
