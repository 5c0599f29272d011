"""Exports the progress of the job to TensorBoard and to Kubeflow Trainer.

The ranks have no additional work. The agent already knows their steps, and `job.log` already writes
its values to the log directory. Each exporter has a thread of its own, so a disk or a server that
hangs delays neither the event loop of the agent nor the other exporter.
"""

from __future__ import annotations

import asyncio
import http.client
import json
import math
import ssl
import threading
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from resilient.errors import ConfigError
from resilient.report.metrics import LoggedValues
from resilient_run.options import KubeflowOptions, Options
from resilient_run.output.console import StepTimer

LAST_EXPORT_S = 5.0
"""How long the end of the job waits for the exporters."""
REQUEST_TIMEOUT_S = 10.0


class Exporter:
    """A thread that calls `export` periodically, and once more at the end of the job.

    Attributes:
        status: the newest result of `Agent.describe` in which this node had ranks, or None.
        has_succeeded: the job has completed its training.
        should_stop: the event that is set when all workers have ended.
    """

    name: str
    interval_s: float

    def __init__(self, say: Callable[[str], None]) -> None:
        self.status: Mapping[str, Any] | None = None
        self.has_succeeded = False
        self.should_stop = threading.Event()
        self.thread = threading.Thread(target=self._run, name="resilient-export", daemon=True)
        self._say = say

    def show(self, status: Mapping[str, Any]) -> None:
        if status["steps"]:
            self.status = status

    def export(self, *, is_last: bool) -> None:
        raise NotImplementedError

    def _run(self) -> None:
        is_last = has_failed = False
        while not is_last:
            is_last = self.should_stop.wait(self.interval_s)
            try:
                self.export(is_last=is_last)
            except Exception as error:  # the training continues, and the next attempt may succeed
                if not has_failed:
                    self._say(f"{self.name} could not be updated: {error}")
                has_failed = True


class Exporters:
    """All exporters that the options ask for."""

    def __init__(self, say: Callable[[str], None]) -> None:
        self._say = say
        self._all: list[Exporter] = []

    def start(self, options: Options, run_directory: str) -> None:
        """Start the threads. Raise a ConfigError if `--tensorboard` cannot work."""
        if options.tensorboard:
            # TensorBoard expects only one writer in a directory.
            node = options.node if options.rendezvous.has_peers else ""
            self._all.append(TensorBoard(Path(options.tensorboard, node), run_directory, self._say))
        if options.kubeflow is not None:
            self._all.append(Kubeflow(options.kubeflow, self._say))
        for exporter in self._all:
            exporter.thread.start()

    def show(self, status: Mapping[str, Any]) -> None:
        """Give the exporters a new result of `Agent.describe`."""
        for exporter in self._all:
            exporter.show(status)

    async def end(self, *, has_succeeded: bool) -> None:
        """Export for the last time. Wait for at most LAST_EXPORT_S."""
        for exporter in self._all:
            exporter.has_succeeded = has_succeeded
            exporter.should_stop.set()
        deadline_s = time.monotonic() + LAST_EXPORT_S
        for exporter in self._all:
            await asyncio.to_thread(exporter.thread.join, deadline_s - time.monotonic())
            if exporter.thread.is_alive():
                self._say(f"the last update of {exporter.name} did not end in {LAST_EXPORT_S:g} s")


class TensorBoard(Exporter):
    """Writes the values of `job.log` to an event file, as means over the ranks of this node.

    A step is written when all these ranks have committed it. Until then, a fault may interrupt the
    step, and the values of the newer generation replace the older ones. A step that was written is
    never written again, even if the job returns to a checkpoint.
    """

    name, interval_s = "TensorBoard", 1.0

    def __init__(self, directory: Path, run_directory: str, say: Callable[[str], None]) -> None:
        super().__init__(say)
        try:
            from tensorboard.compat.proto.event_pb2 import Event
            from tensorboard.summary.writer.record_writer import RecordWriter
        except ImportError:
            raise ConfigError("--tensorboard needs tensorboard: pip install tensorboard") from None
        # TensorBoard reads the files of a directory in the order of their names.
        self._path = directory / f"events.out.tfevents.{time.time():.6f}.resilient"
        try:
            directory.mkdir(parents=True, exist_ok=True)
            self._path.touch()
        except OSError as error:
            raise ConfigError(
                f"--tensorboard: cannot write to {directory}: {error.strerror}"
            ) from None
        self._event, self._records = Event, RecordWriter(self)
        self._unwritten = bytearray()
        self._logged = LoggedValues(run_directory, keeps_nan=True)
        # The values of the ranks by step, name and generation.
        self._pending: dict[int, dict[str, dict[int, list[float]]]] = {}
        self._newest: dict[str, int] = {}  # the newest written step of each name
        self._add(file_version="brain.Event:2")

    def export(self, *, is_last: bool) -> None:
        self._flush()  # while the disk is full, new values wait in the log directory
        # Read the steps before the files, so that the files have all values of these steps.
        num_committed = min(self.status["steps"].values()) if self.status else 0
        for step, generation, values in self._logged.new_lines():
            for name, value in values.items():
                by_generation = self._pending.setdefault(step, {}).setdefault(name, {})
                by_generation.setdefault(generation, []).append(value)
        for step in sorted(self._pending):
            if is_last or step < num_committed:
                self._add_step(step, self._pending.pop(step))
        self._flush()

    def _add_step(self, step: int, logged: dict[str, dict[int, list[float]]]) -> None:
        if not self._newest:
            # TensorBoard then discards what an earlier run has written from this step on.
            self._add(step=step, session_log={"status": "START"})
        scalars = []
        for name, by_generation in logged.items():
            if step > self._newest.get(name, -1):
                self._newest[name] = step
                values = by_generation[max(by_generation)]
                scalars.append({"tag": name, "simple_value": sum(values) / len(values)})
        if scalars:
            self._add(step=step, summary={"value": scalars})

    def _add(self, **fields: Any) -> None:
        self._records.write(self._event(wall_time=time.time(), **fields).SerializeToString())

    def write(self, record: bytes) -> None:
        """Take a record from the `RecordWriter`."""
        self._unwritten += record

    def _flush(self) -> None:
        """Append the new records. If the disk is full, a later call writes the rest."""
        while self._unwritten:
            with open(self._path, "ab", buffering=0) as file:
                del self._unwritten[: file.write(self._unwritten)]


class Kubeflow(Exporter):
    """Posts the progress, the remaining time and the loss to the status of a TrainJob.

    Each post replaces the previous status. So only the node with rank 0 posts.
    """

    name, interval_s = "the status of the Kubeflow TrainJob", 5.0  # Kubeflow asks for this interval

    def __init__(self, options: KubeflowOptions, say: Callable[[str], None]) -> None:
        super().__init__(say)
        self._options = options
        self._timer = StepTimer()

    def show(self, status: Mapping[str, Any]) -> None:
        if 0 in status["states"]:
            super().show(status)
        else:
            self.status = None

    def export(self, *, is_last: bool) -> None:
        status = self.status
        if status is None:
            return
        step, total = max(status["steps"].values()), status["total_steps"]
        step_s = self._timer.step_s(status)
        metrics = {name: status[name] for name in ("loss", "world_size", "recoveries")}
        fields: dict[str, Any] = {
            "lastUpdatedTime": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
            "metrics": [
                {"name": name, "value": f"{value:.6g}"}
                for name, value in metrics.items()
                if value is not None
            ],
        }
        if self.has_succeeded:
            fields.update(progressPercentage=100, estimatedRemainingSeconds=0)
        elif total:
            fields["progressPercentage"] = min(100 * step // total, 100)
            if step_s is not None and total >= step and not is_last:
                left_s = math.ceil((total - step) * step_s)
                fields["estimatedRemainingSeconds"] = min(left_s, 2**31 - 1)
        self._post(json.dumps({"trainerStatus": fields}))

    def _post(self, body: str) -> None:
        # Kubernetes replaces the token and the certificate while the job runs.
        token = "".join(Path(self._options.token_file).read_text().split())
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(self._options.ca_file)
        # Unlike urllib, this client uses no proxy and follows no redirect, so the token is safe.
        url = urlsplit(self._options.url)
        client = http.client.HTTPSConnection(url.netloc, timeout=REQUEST_TIMEOUT_S, context=context)
        try:
            headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
            client.request("POST", url.path, body, headers)
            with client.getresponse() as answer:
                if answer.status != http.HTTPStatus.OK:
                    raise OSError(f"the server has answered {answer.status} {answer.reason}")
        finally:
            client.close()
