"""Imports the decisions that only some jobs need, early enough that no recovery waits for them."""

import importlib

from resilient_run.core.agent.context import AgentContext
from resilient_run.core.agent.service import AgentService
from resilient_run.core.decisions.cluster import node_messages as nm
from resilient_run.options import Options


class Preloader(AgentService):
    """Imports the choice of a mesh when a rank has a sharded state. A script that only calls
    `fully_shard` asks for no mesh, so its first fault would be the first use. Among several nodes,
    one without a rank may become the leader, so each of them imports everything at once."""

    def __init__(self, options: Options, agent: AgentContext) -> None:
        self._agent, self._is_loaded = agent, False
        if options.rendezvous.has_peers:
            importlib.import_module("resilient_run.core.decisions.job.departures")
            self._load()

    def on_decision(self, event: nm.NodeEvent, now_s: float) -> None:
        if self._is_loaded:
            return
        rank = next(iter(self._agent.heartbeats.living_ranks().values()), None)
        if rank is not None and rank.page.read().num_shards > 1:
            self._load()

    def _load(self) -> None:
        importlib.import_module("resilient_run.core.decisions.members.mesh_members")
        self._is_loaded = True
