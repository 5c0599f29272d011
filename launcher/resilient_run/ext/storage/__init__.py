"""Writes checkpoints to a disk or a bucket, and resumes from them.
Begin to read at agent.py.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

    from resilient.core.protocol.model import Config
    from resilient.core.protocol.node_memory.images import NodeMemory
    from resilient_run.core.agent.context import AgentContext
    from resilient_run.core.agent.service import AgentService
    from resilient_run.core.decisions.cluster.node_policy import NodePolicy
    from resilient_run.core.decisions.cluster.node_state import NodeConfig
    from resilient_run.core.decisions.policy import Policy
    from resilient_run.core.helpers.writer_process import SlotSink
    from resilient_run.options import Options
    from resilient_run.output.narrator import Narrator


def agent_service(options: Options, agent: AgentContext) -> AgentService | None:
    if not options.checkpoint_dir:
        return None
    from resilient_run.ext.storage.agent import StorageService

    return StorageService(options, agent)


def create_node_policy(config: NodeConfig) -> NodePolicy | None:
    if not config.is_durable:
        return None
    from resilient_run.ext.storage.node_policy import DiskPolicy

    return DiskPolicy()


def create_policy(config: Config) -> Policy | None:
    if not config.is_durable:
        return None
    from resilient_run.ext.storage.policy import StoragePolicy

    return StoragePolicy()


def preloaded_modules(options: Options) -> Iterator[str]:
    if options.checkpoint_dir:
        yield "resilient.core.process.disk_orders"
        yield "resilient.core.loop.disk_trigger"
        yield "resilient.core.state.training.disk"
        yield "resilient.core.loop.final_weights"
        yield "resilient_run.ext.storage.sink"


def slot_sink(memory: NodeMemory) -> SlotSink:
    from resilient_run.ext.storage.sink import DirectorySink

    return DirectorySink(memory)


def create_narrator(config: Config) -> Narrator | None:
    if not config.is_durable:
        return None
    from resilient_run.ext.storage.narrator import WriteNarrator

    return WriteNarrator()
