"""Everything that a worker process keeps from one generation to the next (`ProcessContext`).

Process groups, hooks and the `Job` belong to one generation, and are created again for the next
one.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import Any, Protocol

import torch

from resilient.core import extensions
from resilient.core.data.base import ShardCache
from resilient.core.extensions import ByType
from resilient.core.loop.metrics import MetricsLog
from resilient.core.protocol import wire
from resilient.core.protocol.mesh.axes import Axes
from resilient.core.protocol.mesh.parallel import Parallel
from resilient.core.protocol.messages import Notice
from resilient.core.protocol.page import Page
from resilient.core.protocol.startup import WorkerSettings
from resilient.core.setup.build import BuildCache
from resilient.core.setup.first_call import FirstCall
from resilient.core.state.protect import Protected
from resilient.core.state.small_state.rng import Generators, RandomState
from resilient.errors import Interrupted


class AgentConnection(Protocol):
    """The methods of `AgentClient` that a `Job` uses. `NoAgent` has them, too.

    Attributes:
        has_stop_notice, deferred_exit, around_handler, paused_generation, is_interruptible: see
            `AgentClient`.
    """

    page: Page
    has_stop_notice: bool
    got_sigterm: bool
    deferred_exit: SystemExit | None
    around_handler: Callable[[], AbstractContextManager[None]]
    paused_generation: int
    has_agent: bool
    is_interruptible: bool

    @property
    def has_handled_signal(self) -> bool: ...
    def send(self, message: wire.Message) -> None: ...
    def ask_for_stop_notice(self, *, always: bool) -> None: ...
    def defer_exits(self) -> None: ...
    def abort(self, generation: int) -> None: ...
    def is_aborted(self, generation: int) -> bool: ...
    def has_order(self) -> bool: ...
    def notice[Kind: Notice](self, kind: type[Kind]) -> Kind: ...
    def wait_abort(self, generation: int, timeout_s: float) -> bool: ...
    def call_at_abort(self, call: Callable[[], None] | None) -> None: ...


class NoAgent:
    """Replaces the agent if `resilient-run` has not started this process. There is no recovery."""

    def __init__(self) -> None:
        self.page = Page.create("alone")
        self.has_stop_notice = self.is_interruptible = False
        self.has_handled_signal = self.got_sigterm = False
        self.deferred_exit: SystemExit | None = None
        self.around_handler: Callable[[], AbstractContextManager[None]] = nullcontext
        self.paused_generation = -1
        self.has_agent = False

    def send(self, message: wire.Message) -> None:
        pass

    def ask_for_stop_notice(self, *, always: bool) -> None:
        pass

    def defer_exits(self) -> None:
        pass

    def abort(self, generation: int) -> None:
        pass

    def is_aborted(self, generation: int) -> bool:
        return False

    def notice[Kind: Notice](self, kind: type[Kind]) -> Kind:
        return kind()

    def has_order(self) -> bool:
        return False

    def wait_abort(self, generation: int, timeout_s: float) -> bool:
        return False

    def call_at_abort(self, call: Callable[[], None] | None) -> None:
        pass


@dataclass
class ProcessContext:
    """Everything that this process keeps from one generation to the next.

    Attributes:
        client: the connection to the agent.
        protected: the training state.
        settings: the options of `resilient-run`. The defaults apply without an agent.
        step: the number of steps that have ended in this state.
        first_world_size: number of ranks (with a mesh: of replicas) with which this start of the
            job began. The default size of the global batch follows from it.
        first_call: the values of the first call of the train function, also in an earlier start.
        options: the arguments of `@resilient.train` that turn on an extension.
        script: the train function and its arguments. None without an agent.
        extensions: the `WorkerExtension`s that are on, in the order of their hooks.
        parallel: the argument of `@resilient.train`, which also stands for `mesh=`.
        has_result: the train function has returned something else than None.
        has_protected: a call in this process has come to `job.protect`.
        is_trial: a command compares the results of this job with those of other runs.
        metrics: writes the values of `job.log`.
        node_directory: a temporary directory that the workers of this node share, or "".
        first_random_state: state of the random number generators before the first call of the train
            function.
        streams: open sources of iterable data, which the next generation uses again.
        builds: results of `job.build`, which the next generation uses again.
        resizing_option, grace_s: see `WorkerSettings`.
    """

    client: AgentConnection
    protected: Protected
    settings: WorkerSettings = field(default_factory=WorkerSettings)
    device: torch.device | None = None
    step: int = 0
    first_world_size: int = 1
    first_call: FirstCall = field(default_factory=FirstCall)
    options: ByType = field(default_factory=ByType)
    script: tuple[Callable[..., Any], dict[str, Any]] | None = None
    extensions: ByType = field(init=False)
    parallel: Parallel | None = None
    has_result: bool = False
    has_protected: bool = False
    is_trial: bool = False
    metrics: MetricsLog = field(default_factory=lambda: MetricsLog("", print))
    node_directory: str = ""
    first_random_state: Generators | None = None
    streams: ShardCache = field(default_factory=ShardCache)
    random_state: RandomState = field(default_factory=RandomState)
    builds: BuildCache = field(default_factory=BuildCache)
    resizing_option: str = ""
    grace_s: float = 30.0

    def __post_init__(self) -> None:
        self.extensions = ByType(extensions.create(extensions.LIBRARY, "worker_extension", self))

    @property
    def page(self) -> Page:
        return self.client.page

    def axes_of(self, mesh: tuple[int, int, int] | None) -> Axes | None:
        """Return the axes for these sizes of a plan, or None if the script has asked for none."""
        return None if self.parallel is None or mesh is None else self.parallel.axes_of(mesh)

    @property
    def has_own_mesh(self) -> bool:
        """Whether the script has passed `mesh=`, and so keeps its replicas equal by itself."""
        return self.parallel is not None and bool(self.parallel.listed)

    @property
    def may_resize(self) -> bool:
        """Whether the user lets the job continue with another size or on another mesh."""
        if self.resizing_option or (parallel := self.parallel) is None:
            return bool(self.resizing_option)
        has_choice = parallel.min_world_size > 1 or len(parallel.tensor + parallel.pipeline) > 2
        return has_choice and not isinstance(self.client, NoAgent)

    def check(self, generation: int) -> None:
        """Raise Interrupted if the agent has aborted this generation."""
        if self.client.is_aborted(generation):
            raise Interrupted("the job has interrupted this rank")

    def wait(self, generation: int, timeout_s: float) -> None:
        """Sleep, but raise Interrupted as soon as this generation is aborted."""
        self.client.wait_abort(generation, timeout_s)
        self.check(generation)
