"""Imports the choice of a mesh as soon as the job may need it, so that no recovery waits for it."""

from __future__ import annotations

import importlib

from resilient_run.core.agent.context import AgentContext
from resilient_run.core.agent.service import AgentService
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.options import Options


class MeshPreloader(AgentService):
    """Waits for a rank with a sharded state. A script that only calls `fully_shard` asks for no
    mesh, so its first fault would be the first use. Among several nodes, one without a rank may
    become the leader, so each of them imports the module at once."""

    def __init__(self, options: Options, agent: AgentContext) -> None:
        self._agent, self._is_loaded = agent, False
        if options.rendezvous.has_peers:
            self._load()

    def on_decision(self, event: nm.NodeEvent, now_s: float) -> None:
        if self._is_loaded:
            return
        rank = next(iter(self._agent.heartbeats.living_ranks().values()), None)
        if rank is not None and rank.page.read().num_shards > 1:
            self._load()

    def _load(self) -> None:
        importlib.import_module("resilient.core.protocol.mesh.choice")
        self._is_loaded = True
