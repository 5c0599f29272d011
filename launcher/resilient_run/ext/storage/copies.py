"""Has the checkpoints of a job copied to another place, and back to a node with an empty disk.

Each transfer runs in a process of its own; see transfer.py. So neither the training nor the
event loop of the agent waits for the network, and a transfer can be killed at any moment.
"""

import asyncio
import json
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import msgspec
from msgspec.structs import replace

from resilient.core.places import Place, place_of
from resilient.core.protocol.model import Outcome
from resilient.core.protocol.storage import GIVEN_UP, CheckpointOptions, ClaimStatus, next_step_name
from resilient.errors import CheckpointError, ConfigError
from resilient_run.core.exit_codes import CannotBegin
from resilient_run.core.lifeline import Lifeline
from resilient_run.core.threads import in_thread
from resilient_run.core.waits import wait_until_stuck

POLL_S = 0.25
RETRY_S = 30.0
PATIENCE_S = 5.0
"""If the last upload takes longer, one line says that the job waits for it."""
LAST_UPLOAD_S = 1800.0
"""How long the other nodes wait for the last upload of a training, if another one follows."""

NO_TIME = "a second signal has come, or --shutdown-timeout is too short for the upload"
DONE, FAILED, OUTAGE = "done", "failed: ", "outage: "  # they begin the last line of a transfer
STORED = "stored: "  # the beginning of a line with the newest complete step in the storage


def read_returns(directory: Place) -> list[int]:
    """Return the steps to which roll-backs have returned since the last transfer."""
    try:
        return [int(word) for word in directory.read(GIVEN_UP).split()]
    except FileNotFoundError, ValueError:
        return []


class CheckpointCopies:
    """Uploads and downloads the checkpoints of one agent.

    Args:
        checkpoints: the options for the directory. They also say what stays in the storage.
        url: the place of the copies. "": nothing is copied.
        newest: returns the newest step on disk, or None if another node has to upload it.
        claim: returns whether the two places belong to this job.
        say: prints one line for the user.
        stored: is called with each new value of `stored_step`.
        timeout_s: a transfer is killed if it does nothing for this time.

    Attributes:
        stored_step: the newest complete step in the storage after the last transfer, or None.
        writes_last: this node writes the last checkpoint, so it uploads it even without rank 0.
    """

    def __init__(
        self,
        checkpoints: CheckpointOptions,
        url: str,
        newest: Callable[[], int | None],
        claim: Callable[[], ClaimStatus],
        say: Callable[[str], None],
        stored: Callable[[int], None],
        timeout_s: float,
    ) -> None:
        self._checkpoints, self._url, self._timeout_s = checkpoints, url, timeout_s
        self._newest, self._say, self._stored = newest, say, stored
        self._claim = claim
        self.stored_step: int | None = None
        self._task: asyncio.Task[Any] | None = None  # the one that uploads
        self._is_cancelled = self._has_outage = self.writes_last = False

    async def start(self) -> None:
        """Download the newest checkpoint if the disk has only older ones. Then start to upload.

        Raises:
            ConfigError: the storage cannot be used, or has only checkpoints that cannot be used.
        """
        if self._url:
            if error := await self._transfer("download", self._checkpoints, self._url):
                outcome = Outcome.OUTAGE if self._has_outage else Outcome.MISCONFIGURED
                raise CannotBegin(f"--checkpoint-copy-to {self._url}: {error}", outcome)
            chosen, _ = await self._look()
            if 0 < chosen < (self.stored_step or 0):
                raise ConfigError(
                    f"--checkpoint-copy-to {self._url} has step {self.stored_step}, from which a "
                    "later start would continue in spite of --resume-from: choose another URL"
                )
            self._ending = asyncio.get_running_loop().create_future()
            self._task = asyncio.create_task(self._upload_all())

    async def finish(self, retry_s: float, earlier: Sequence[tuple[str, str]] = ()) -> bool:
        """Upload the last checkpoint, after all workers have ended. Return whether it has arrived.

        Args:
            retry_s: how long an upload that fails is tried again.
            earlier: the directories and the URLs of the trainings before this one, whose last
                upload may have failed.
        """
        if self._task is None or (self._step_to_upload() is None and not self.writes_last):
            return True
        self._ending.set_result(None)
        last = self._task = asyncio.create_task(self._upload_last(self._task, retry_s, earlier))
        if self._is_cancelled:
            last.cancel()
        if not (await asyncio.wait([last], timeout=PATIENCE_S))[0]:
            self._say(f"waiting for the upload of the last checkpoint to {self._url}")
            await asyncio.wait([last])
        if error := NO_TIME if last.cancelled() else last.result():
            self._say(
                f"the last checkpoint was not copied to {self._url}: {error}. It is in "
                f"{self._checkpoints.directory}. Start the job again to copy it"
            )
        return not error

    def note_finish(self) -> None:
        """Note that the training is complete. It has gone back for `--resume-from`, although rank 0
        removes the file that says so."""
        self._checkpoints = replace(self._checkpoints, resume_from=0)

    def cancel(self) -> None:
        """Stop all uploads."""
        self._is_cancelled = True
        if self._task is not None:
            self._task.cancel()

    def _step_to_upload(self) -> int | None:
        """Return the result of `newest`, or None unless the places belong to this job."""
        claim = self._claim()
        return None if claim.is_pending or claim.problem else self._newest()

    async def _look(self) -> tuple[int, bool]:
        """Return the step to which `--resume-from` has yet to go back or 0, and whether a roll-back
        has given up checkpoints since the last transfer. The step is -1 if the directory fails."""

        def look() -> tuple[int, bool]:
            with suppress(OSError, CheckpointError):
                return self._checkpoints.chosen_step(), bool(read_returns(self._checkpoints.place))
            return -1, False

        return await asyncio.wrap_future(in_thread(look))

    async def _has_next_step(self, step: int) -> bool:
        """Return whether the file beside a checkpoint is there. It may come after the upload."""

        def look() -> bool:
            with suppress(OSError):
                return self._checkpoints.place.has(next_step_name(step))
            return False

        return await asyncio.wrap_future(in_thread(look))

    async def _upload_all(self) -> None:
        copied, last_error, wait_s = (0, False), "", POLL_S
        while not (await asyncio.wait([self._ending], timeout=wait_s))[0]:
            if (step := self._step_to_upload()) is None:
                continue
            # Until the job has gone back, the newest checkpoint is one that it gives up.
            chosen, has_returned = await self._look()
            present = step, copied == (step, True) or await self._has_next_step(step)
            if chosen > 0 or (present == copied and not has_returned):
                continue
            error = await self._transfer("upload", self._checkpoints, self._url)
            if error and error != last_error:
                self._say(f"the latest checkpoint was not copied to {self._url}: {error}")
            if not error:
                copied = present
            last_error, wait_s = error, RETRY_S if error else POLL_S

    async def _upload_last(
        self, running: asyncio.Task[None], retry_s: float, earlier: Sequence[tuple[str, str]]
    ) -> str:
        """Return why the last upload has failed, or ""."""
        await running
        if problem := self._claim().problem:
            return problem
        if (await self._look())[0] > 0:
            return ""
        loop, wait_s = asyncio.get_running_loop(), POLL_S
        deadline_s = loop.time() + retry_s
        while error := await self._upload_each(earlier):
            if (left_s := deadline_s - loop.time()) <= 0:
                break
            if wait_s == POLL_S:
                self._say(
                    f"the last checkpoint cannot be copied to {self._url}: {error}. The job tries "
                    f"again for {retry_s:g} s"
                )
            wait_s = min(2 * wait_s, RETRY_S)
            await asyncio.sleep(min(wait_s, left_s))
        return error

    async def _upload_each(self, earlier: Sequence[tuple[str, str]]) -> str:
        for directory, url in earlier:
            options = replace(self._checkpoints, directory=str(place_of(directory)), resume_from=0)
            if error := await self._transfer("upload", options, url):
                return error
        if error := await self._transfer("upload", self._checkpoints, self._url):
            return error
        is_missing = (self.stored_step or 0) < (step := self._newest() or 0)
        return f"step {step} is not complete on disk" if is_missing else ""

    async def _transfer(self, action: str, checkpoints: CheckpointOptions, url: str) -> str:
        """Run a transfer in another process. Return why it has failed, or ""."""
        settings = json.dumps(msgspec.to_builtins(checkpoints))
        arguments = action, url, settings, str(self._claim().start_id)
        try:
            process = subprocess.Popen(
                [sys.executable, "-u", "-m", "resilient_run.ext.storage.transfer", *arguments],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                start_new_session=True,  # so that Ctrl-C does not interrupt the upload
            )
            lifeline = Lifeline(process.pid)
        except OSError as error:
            return str(error)
        # The last line has the result. The exit code can be lost if the agent is process 1 of a
        # container.
        result = f"{FAILED}the process of the transfer was killed"
        lines = asyncio.StreamReader()

        async def kill_if_stuck() -> None:  # otherwise no later checkpoint would be uploaded
            nonlocal result
            how = await wait_until_stuck(process.pid, self._timeout_s)
            result = f"{FAILED}the process of the transfer {how}"
            lifeline.close()

        watch = asyncio.create_task(kill_if_stuck())
        try:
            await asyncio.get_running_loop().connect_read_pipe(
                lambda: asyncio.StreamReaderProtocol(lines), process.stdout
            )
            async for data in lines:
                line = data.decode(errors="replace").rstrip("\n")
                if line.startswith((DONE, FAILED, OUTAGE)):
                    result = line
                elif line.startswith(STORED):
                    if url == self._url:
                        self.stored_step = int(line.removeprefix(STORED))
                        self._stored(self.stored_step)
                else:
                    self._say(line)
        finally:
            watch.cancel()
            lifeline.close()  # this kills the process, if this task was cancelled
        self._has_outage = result.startswith(OUTAGE)
        return result.partition(": ")[2]
