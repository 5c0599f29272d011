"""`resilient.launch_on_ray`, which runs a function as a job on a Ray cluster.

Each node of the job is a Ray task that runs `resilient-run`. Ray knows nothing of the ranks, so it
does not disturb a recovery. An actor on the node of the driver serves the rendezvous. A Ray job
ends with its driver anyway, so any other node may be lost.
"""

import os
import re
import secrets
import signal
from collections.abc import Callable, Mapping
from typing import Any

from resilient.errors import ConfigError, JobFailed
from resilient_run.commands.launch.draining import deadline_of_node, notice_command
from resilient_run.commands.launch.local import AgentEnd, run_agent
from resilient_run.core.network.endpoints import join_host_port
from resilient_run.core.rendezvous.conf import DEFAULT_TTL_S, parse_lease
from resilient_run.core.rendezvous.tcp.server import Server
from resilient_run.core.rendezvous_options import read_conf


def launch_on_ray(
    function: Callable[..., Any],
    *args: Any,
    nnodes: int | str,
    nproc: int = 1,
    resources: Mapping[str, float] | None = None,
    **options: Any,
) -> Any:
    """Do what `resilient.launch` does, on several nodes of the Ray cluster.

    If a node is lost, Ray is asked for another one, which joins the job when it comes. A node
    that Ray drains hands over its state first.

    Args:
        nnodes: the number of nodes, or "MIN:MAX" as for `--nnodes`.
        nproc: the number of ranks on each node.
        resources: the Ray resources of each node, such as `{"GPU": 8, "CPU": 64}`. The default is a
            GPU for each rank if the cluster has GPUs now, and otherwise a CPU for each rank.
    """
    import ray

    if not (counts := re.fullmatch(r"(?:\d+:)?([1-9]\d*)", str(nnodes))):
        raise ConfigError(f'nnodes={nnodes!r}: must be a number, or "MIN:MAX"')
    conf = options.get("rdzv_conf", "")
    settings = read_conf(conf)
    if any(key.startswith("secret") for key in settings):
        raise ConfigError("a job on Ray makes its own secret: remove the secret from rdzv_conf")
    ttl_s = parse_lease(settings.get("lease", str(DEFAULT_TTL_S)))
    run_id, secret = f"ray-{secrets.token_hex(4)}", secrets.token_hex(32)
    here = ray.util.scheduling_strategies.NodeAffinitySchedulingStrategy(
        ray.get_runtime_context().get_node_id(), soft=False
    )
    host = ray.remote(num_cpus=0, scheduling_strategy=here)(_RendezvousHost).remote()
    needs = dict(resources or {"GPU" if "GPU" in ray.cluster_resources() else "CPU": nproc})
    # Ray must not retry a task itself, because the job may have ended by then.
    task = ray.remote(max_retries=0, max_calls=1, scheduling_strategy="SPREAD")(_run_node).options(
        num_cpus=needs.pop("CPU", 0), num_gpus=needs.pop("GPU", 0), resources=needs
    )
    # Ray would give each rank as many threads as the whole node has CPUs.
    variables = {"OMP_NUM_THREADS": os.environ.get("OMP_NUM_THREADS", "1")}
    variables["RESILIENT_RDZV_SECRET"] = secret
    try:
        options |= {"nnodes": nnodes, "nproc_per_node": nproc, "rdzv_id": run_id}
        options["rdzv_endpoint"] = ray.get(host.serve.remote(run_id, secret, ttl_s))
        options |= {"rdzv_backend": "c10d", "rdzv_conf": f"is_host=no,{conf}".rstrip(",")}
        call = ray.put((function, args, options, variables))
        ends = _keep_nodes(lambda: task.remote(host, call), int(counts[1]), host)
    finally:
        ray.kill(host)
    # All nodes know how the job has ended, but only one of them has the result or the error.
    end = max(ends, key=lambda end: (bool(end.results or end.error), bool(end.text), end.code >= 0))
    if end.code == 0 and not end.results:
        raise JobFailed("the job is done, but its result was lost with the node of rank 0", 0)
    return end.get()


def _keep_nodes(start: Callable[[], Any], num_nodes: int, host: Any) -> list[AgentEnd]:
    """Keep this number of tasks until the job ends, and return the ends of the last ones."""
    import ray
    from ray import exceptions

    losses = (
        exceptions.LocalRayletDiedError,
        exceptions.NodeDiedError,
        exceptions.ObjectLostError,
        exceptions.OutOfMemoryError,
        exceptions.WorkerCrashedError,
    )
    tasks, ends = [start() for _ in range(num_nodes)], []
    try:
        while tasks:
            (done,), tasks = ray.wait(tasks)
            try:
                end = ray.get(done)
            except losses:
                end = AgentEnd(-signal.SIGKILL)
            has_ended, has_nodes, begun = ray.get(host.look.remote())
            if has_ended:
                ends += [end] if end else []
                for waiting in [task for task in tasks if task.task_id().hex() not in begun]:
                    tasks.remove(waiting)
                    ray.cancel(waiting)
            elif end.code < 0 or (has_nodes and end.code not in (1, 2)):
                tasks.append(start())
            else:  # another task would fail in the same way
                return [end]
        return ends
    finally:
        for task in tasks:
            ray.cancel(task)  # its agent gets SIGTERM, and needs the rendezvous to save the step
        if tasks:
            ray.wait(tasks, num_returns=len(tasks))


def _run_node(host: Any, call: tuple[Any, ...]) -> AgentEnd | None:
    """Run the agent of one node in a Ray task. Return None if the job has ended before."""
    import ray

    # In `ray.get`, a task lends its CPUs, and Ray would start a further agent on this node.
    may_begin = host.begin.remote(ray.get_runtime_context().get_task_id()).future().result()
    if not may_begin:
        return None
    function, args, options, variables = call
    with notice_command(deadline_of_node, options.get("notice")) as command:
        return run_agent(function, args, options | {"notice": command}, variables)


class _RendezvousHost:
    """The actor that serves the rendezvous, and that knows which tasks have begun."""

    async def serve(self, run_id: str, secret: str, ttl_s: int) -> str:
        """Start the server, and return its endpoint."""
        import ray

        address = ray.util.get_node_ip_address()
        self._server = Server([address], 0, run_id, secret=secret.encode(), ttl_s=ttl_s)
        self._begun: set[str] = set()
        await self._server.start()
        return join_host_port(address, self._server.port)

    async def begin(self, task_id: str) -> bool:
        """Return whether this task may start an agent."""
        if self._server.store.closed is None:
            self._begun.add(task_id)
        return task_id in self._begun

    async def look(self) -> tuple[bool, bool, set[str]]:
        """Return whether the job has ended, whether it has nodes, and the tasks that have begun."""
        return self._server.store.closed is not None, bool(self._server.store.nodes), self._begun
