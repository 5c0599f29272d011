"""Connects `job.service`, `job.versions` and `job.wait` with one call of the train function."""

import sys
from collections.abc import Callable
from functools import partial
from typing import Any

from resilient.core.loop.call import TrainCall
from resilient.core.loop.extension import CallExtension, Objects
from resilient.core.state.objects.shard import shards_in
from resilient.errors import ConfigError
from resilient.ext.services.messages import WaitSettings
from resilient.ext.services.orders import Load, Loaded, Service
from resilient.ext.services.publishing import VersionWriter
from resilient.ext.services.versions import Versions
from resilient.ext.services.waiting import ServiceWaits
from resilient.ext.services.worker import ServicesWorker


class Services(CallExtension):
    """The services of one call of the train function. Their first use turns this extension on."""

    def __init__(self, call: TrainCall) -> None:
        self._call, self.orders = call, call.context.extensions[ServicesWorker].orders
        self.waits = ServiceWaits(call.context, call.steps, call.thread)
        # A stop may come in a long wait, and then needs the step before. Only some ranks may wait.
        call.steps.checkpoints.wishes.append(lambda: True)
        self._created: list[Versions] = []
        self._attached: list[Versions] = []

    def service(
        self, name: str, load: Load | None, loaded: Loaded | None, timeout_s: float | None
    ) -> Service:
        """See `Job.service`."""
        call, context, steps = self._call, self._call.context, self._call.steps
        steps.check()

        def place() -> tuple[int, bool]:
            if call.is_dry_run:
                raise ConfigError("a rehearsal gives no orders to a service")
            steps.check()
            return steps.step, not (call.generation_context.generation or steps.has_stepped)

        # JSON has no infinity.
        default_s = WaitSettings.of(context.settings).wait_timeout_s or sys.float_info.max
        limit_s = default_s if timeout_s is None else timeout_s
        return Service(name, self.orders, (load, loaded), limit_s, place)

    def add_versions(self, versions: Versions) -> None:
        """See `Job.versions`."""
        self._call.begin_building()
        if self._call.steps.is_protected:
            raise ConfigError("job.versions() comes before job.protect()")
        self._created.append(versions)

    def own_objects(self, objects: Objects, unwrap: Callable[[Any], Any]) -> Objects:
        """Give each result of `job.versions` its slots, and a name unless it has one."""
        if self._created and shards_in(objects):
            raise ConfigError("job.versions() does not support the shards of a framework")
        given = set(map(id, objects.values()))
        for versions in self._created:
            versions.allocate(unwrap, objects.values())
        numbered = enumerate(self._created)
        return {f"versions-{n}": one for n, one in numbered if id(one) not in given}

    def feature_in_use(self) -> str:
        return "job.versions()" if self._created else ""

    def before_loop(self, objects: Objects) -> None:
        call, context, steps = self._call, self._call.context, self._call.steps
        writer = partial(
            VersionWriter, call.generation_context, steps.votes.wait_for_all, context.page.progress
        )
        for name, value in sorted(objects.items()):
            if isinstance(value, Versions) and not call.is_dry_run:
                value.attach(name, context, steps, writer)
                self._attached.append(value)

    def before_step_end(self) -> None:
        for versions in self._attached:
            versions.take_if_due(self._call.context, self._call.steps)

    def after_step(self) -> None:
        if self.orders.services:
            self.orders.note_commit()

    def between_steps(self) -> None:
        self._publish()  # a task of `job.every` may give orders

    def after_batches(self) -> None:
        self._publish()

    def before_section(self) -> None:
        self._publish()

    def _publish(self) -> None:
        for versions in self._attached:
            versions.publish()

    def finish(self) -> None:
        self.waits.finish()

    def close(self) -> None:
        self.waits.close()
        self.orders.end_call()
        self._created, self._attached = [], []
