"""Opens the rendezvous for the option `--rdzv-backend`.

Only the agent imports this module, after it has forked the zygote. The rendezvous of several nodes
starts threads, and a process with threads cannot be forked safely.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING

from resilient_run.core.decisions.cluster.job_store import JobStore
from resilient_run.core.rendezvous.local import LocalRendezvous
from resilient_run.core.rendezvous_options import RendezvousOptions

if TYPE_CHECKING:
    from resilient_run.core.rendezvous.interface import Rendezvous


async def open_rendezvous(
    options: RendezvousOptions, say: Callable[[str], None]
) -> tuple[Rendezvous, bool]:
    """Return the rendezvous, and whether this agent serves it to the others.

    This does not wait for a connection. An endpoint that cannot be reached causes an error at the
    first call.

    Args:
        say: prints one line for the user.

    Raises:
        ConfigError: the options are wrong, or the port of the endpoint is in use on this machine.
    """
    if options.backend == "etcd3":
        from resilient_run.core.rendezvous.etcd.connection import connect

        # Call this first, because its error names missing packages.
        client = connect(options.etcd)
        from resilient_run.core.rendezvous.etcd import backend

        in_etcd = backend.EtcdRendezvous(
            client,
            options.run_id,
            spec=options.spec,
            ttl_s=options.ttl_s,
            secret=options.secret,
            prefix=options.etcd.prefix,
            remember_s=options.etcd.remember_s,
        )
        return in_etcd, False
    if options.backend == "c10d":
        from resilient_run.core.rendezvous.tcp import served

        rendezvous = await served.open_served(
            options.host,
            options.port,
            options.run_id,
            secret=options.secret,
            spec=options.spec,
            ttl_s=options.ttl_s,
            is_host=options.is_host,
            say=say,
        )
        if rendezvous.serves and not options.secret:
            who = "" if options.run_id == "none" else " and knows its --rdzv-id"
            say(
                f"anyone who can connect to port {options.port} of this host{who} can join this "
                "job, because it has --rdzv-conf secret=none"
            )
        return rendezvous, rendezvous.serves
    return LocalRendezvous(JobStore(first_incarnation=0)), False
