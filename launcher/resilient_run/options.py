"""The checked options of the command line and the environment, which the agent needs."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from resilient.core.detector import Limits
from resilient.core.model import Config
from resilient.core.node import NodeConfig
from resilient_run.logs import LogOptions
from resilient_run.rdzv import RendezvousOptions
from resilient_run.zygote import Launch


@dataclass(frozen=True)
class HealthOptions:
    """The options of the health checks.

    Attributes:
        checks: the checks of the user, see `resilient.health.custom_checks`.
        interval_s: the time between two rounds in seconds. 0: there are only checks before the
            start.
        checkpoint_dir: the directory that is checked too. Before the start, a file is written to
            it.
    """

    checks: tuple[str, ...] = ()
    interval_s: float = 10.0
    checkpoint_dir: str = ""


class KubeflowOptions(NamedTuple):
    """The address of the Kubeflow status server, and the files that a request needs."""

    url: str
    ca_file: str
    token_file: str


@dataclass(frozen=True)
class Options:
    """The options of one node.

    Attributes:
        node: the name of the node, which is unique in the job.
        held_name: the `NodeName` that reserves this name on the host.
        host: the address at which other nodes reach this one. The stores also use it (MASTER_ADDR).
        master_port: the port of the first store. 0: any port.
        ports: the ports on which this agent may listen. None: any port.
        interface: the network interface with this address. "": it is not known, or there is no
            other node.
        detect_hangs: False for `--hang-timeout off`.
        injections: the faults to inject, as given with `--inject`.
        checkpoint_every: the number of steps between two checkpoints. 0: there is only one when the
            job has to stop.
        checkpoint_keep: the number of newest checkpoints that are kept.
        checkpoint_keep_every: each checkpoint whose step is divisible by this number is kept, too.
            0: none.
        checkpoint_copy_to: the URL in an object storage to which the checkpoints are copied. "":
            none.
        memory_checkpoint_every: the number of steps between two checkpoints in the memory of the
            node. 0: there are none. None: they cost about 0.5 % of the time.
        signals_to_handle: the value of torchrun's option `--signals-to-handle`.
        signals: the numbers of these signals.
        error_file: the file for the first failure of the job. "": none.
        dashboard: host and port of the page of the job. None: there is no page.
        metrics: host and port of the metrics for Prometheus. None: there are no metrics.
        tensorboard: the directory for the event files of TensorBoard. "": there are none.
        kubeflow: None if Kubeflow Trainer does not ask for the progress of the job.
        slow_ranks: "report" names slow ranks, "replace" also replaces their processes, "rebalance"
            also gives them fewer samples, and "off" does nothing.
    """

    launch: Launch
    config: Config
    num_slots: int
    logs: LogOptions
    limits: Limits
    run_id: str
    argv: tuple[str, ...] = ()
    role: str = "default"
    node: str = "localhost"
    held_name: Any = None
    host: str = "127.0.0.1"
    ports: range | None = None
    interface: str = ""
    rendezvous: RendezvousOptions = field(default_factory=RendezvousOptions)
    master_port: int = 0
    detect_hangs: bool = True
    injections: tuple[str, ...] = ()
    checkpoint_dir: str = ""
    checkpoint_every: int = 0
    checkpoint_keep: int = 2
    checkpoint_keep_every: int = 0
    checkpoint_compress: bool = False
    checkpoint_copy_to: str = ""
    verify_every: int = 0
    memory_checkpoint_every: int | None = None
    signals_to_handle: str = "SIGTERM,SIGINT,SIGHUP,SIGQUIT"
    signals: tuple[int, ...] = field(default=(15, 2, 1, 3))
    virtual_local_rank: bool = False
    health: HealthOptions = field(default_factory=HealthOptions)
    error_file: str = ""
    dashboard: tuple[str, int] | None = None
    metrics: tuple[str, int] | None = None
    tensorboard: str = ""
    kubeflow: KubeflowOptions | None = None
    slow_ranks: str = "report"
    rehearse: bool = False

    @property
    def node_config(self) -> NodeConfig:
        """The options that `node.step` needs."""
        return NodeConfig(
            self.node,
            self.num_slots,
            fence_margin_s=min(2.0, self.rendezvous.ttl_s / 4),
            interrupt_timeout_s=self.config.interrupt_timeout_s,
            orphan_timeout_s=self.config.orphan_timeout_s,
            give_up_s=self.config.min_nodes_timeout_s if self.rendezvous.has_peers else math.inf,
            grace_s=self.config.grace_s,
            persists=self.config.persists,
        )
