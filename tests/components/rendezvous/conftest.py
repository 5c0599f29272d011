"""No timer of a client or a server runs out, unless a test is about this timer and sets it."""

from collections.abc import Iterator

import pytest

from resilient_run.core.rendezvous import DEFAULT_TIMEOUT_S
from resilient_run.core.rendezvous.etcd import backend
from resilient_run.core.rendezvous.etcd import client as etcd_client
from resilient_run.core.rendezvous.store_client import StoreClient
from resilient_run.core.rendezvous.tcp import client, endpoint_probe, served, server
from tests.components.timeouts import lift_timeouts
from tests.support.waiting import ENDLESS_S

TIMERS = {
    backend: ["DEFAULT_TIMEOUT_S"],
    etcd_client: ["ATTEMPT_S"],
    client: ["CONNECT_S", "HELLO_S"],
    endpoint_probe: ["HANG_UP_S", "PROBE_S"],
    served: ["LOOKUP_S"],
    server: ["HELLO_S", "IDLE_S"],
}


@pytest.fixture(scope="module", autouse=True)  # the servers of a module are set up after this
def endless_timers() -> Iterator[None]:
    calls = [
        method
        for kind in (StoreClient, client.ServedRendezvous, backend.EtcdRendezvous)
        for method in vars(kind).values()
        if (getattr(method, "__kwdefaults__", None) or {}).get("timeout_s") == DEFAULT_TIMEOUT_S
    ]
    with pytest.MonkeyPatch.context() as patch:
        lift_timeouts(patch, *calls)
        for module, names in TIMERS.items():
            for name in names:
                patch.setattr(module, name, ENDLESS_S)
        yield
