"""The options that the kernel of an agent needs. options.py has the table of all options."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from resilient.core.protocol.model import Config
from resilient_run.core.decisions.cluster.hang_detector import Limits
from resilient_run.core.decisions.cluster.node_state import NodeConfig
from resilient_run.core.rendezvous_options import RendezvousOptions
from resilient_run.core.zygote.zygote import Launch

if TYPE_CHECKING:
    from torch.distributed.elastic.multiprocessing import LogsSpecs

    from resilient_run.core.network.names import NodeName


@dataclass(frozen=True)
class AgentOptions:
    """The checked values for one node. An attribute with the name of an option has its value.

    Attributes:
        program_runner: see `WorkerSettings`.
        log_suffix: follows `run_id` in the name of the log directory.
        node: the name of the node, which is unique in the job.
        held_name: the `NodeName` that reserves this name on the host.
        host: the address at which other nodes reach this one. The stores also use it (MASTER_ADDR).
        master_port: the port of the first store. 0: any port.
        ports: the ports on which this agent may listen. None: any port.
        interface: the network interface with this address. "": it is not known, or there is no
            other node.
        signals: the numbers of the signals in `signals_to_handle`.
        error_file: the file for the first failure of the job. "": none.
        is_requeued: see `Header`.
    """

    launch: Launch
    config: Config
    num_slots: int
    logs: LogsSpecs
    limits: Limits
    run_id: str
    log_suffix: str = ""
    role: str = "default"
    node: str = "localhost"
    rack: str = ""
    node_rank: int = 0
    held_name: NodeName | None = None
    host: str = "127.0.0.1"
    ports: range | None = None
    interface: str = ""
    rendezvous: RendezvousOptions = field(default_factory=RendezvousOptions)
    master_port: int = 0
    memory_checkpoint_every: int | None = None
    commits: str = "auto"
    signals_to_handle: str = "SIGTERM,SIGINT,SIGHUP,SIGQUIT"
    signals: tuple[int, ...] = field(default=(15, 2, 1, 3))
    virtual_local_rank: bool = False
    log_line_prefix_template: str = ""
    duplicate_stdout_filters: Sequence[str] = ()
    duplicate_stderr_filters: Sequence[str] = ()
    error_file: str = ""
    is_requeued: bool = False
    new_processes: bool = False
    adapt: bool = False
    program_runner: str = ""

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
            is_durable=self.config.is_durable,
            kill_timeout_s=self.config.kill_timeout_s,
            has_peers=self.rendezvous.has_peers,
            ttl_s=self.rendezvous.ttl_s,
            connect_timeout_s=self.rendezvous.connect_timeout_s,
            detects_hangs=not self.limits.is_off,
            rack=self.rack,
            node_rank=self.node_rank,
            start_timeout_s=self.config.start_timeout_s,
        )
