"""What torch must do for resilient/core/torch_private/elastic.py."""

import inspect
from dataclasses import fields

import pytest
from torch.distributed import TCPStore
from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs
from torch.distributed.elastic.rendezvous.dynamic_rendezvous import RendezvousBackend
from torch.numa import binding

from resilient.core.torch_private import elastic
from resilient.core.torch_private.torchrun_handler import (
    AgentStoreHandler,
    NodeDesc,
    RendezvousState,
)
from resilient_run.core.rendezvous.etcd.torchrun_backend import TorchrunNode, TorchrunState


class InMemory(RendezvousBackend):
    name = "memory"
    state: tuple[bytes, int] | None = None

    def get_state(self):
        return self.state

    def set_state(self, state, token=None):
        self.state = (state, (token or 0) + 1)
        return *self.state, True


def test_the_state_has_the_attributes_that_are_stored() -> None:
    assert vars(RendezvousState()).keys() == set(TorchrunState.__struct_fields__)
    assert tuple(field.name for field in fields(NodeDesc)) == TorchrunNode.__struct_fields__


@pytest.mark.slow
def test_a_handler_takes_the_stores_of_each_round_from_rank_0() -> None:
    served = TCPStore("localhost", 0, is_master=True, wait_for_workers=False)
    handler = AgentStoreHandler.from_backend("x", served, InMemory(), 1, 1, "localhost")
    try:
        rounds = [handler.next_rendezvous() for _ in range(2)]
        (agent,) = handler._state_holder.state.participants
        assert agent.local_id == served.port
        for number, found in enumerate(rounds):
            found.store.set("round", str(number))
        assert [found.store.get("round") for found in rounds] == [b"0", b"1"]
        ports = {found.bootstrap_store_info.master_port for found in rounds}
        assert len(ports) == 2, "torch has kept the store of the workers"
    finally:
        handler.shutdown()


def test_options_of_torchrun() -> None:
    assert elastic.parse_rendezvous_config("a=1,b=x") == {"a": "1", "b": "x"}
    with pytest.raises(ValueError):
        elastic.parse_rendezvous_config("a")
    assert elastic.logs_specs_class(None) is DefaultLogsSpecs
    with pytest.raises(ValueError):
        elastic.logs_specs_class("no_such_class")


def test_the_binding_to_a_numa_node_takes_a_device_and_options() -> None:
    """A machine without a GPU cannot show more."""
    names = list(inspect.signature(binding._maybe_apply_numa_binding_to_current_process).parameters)
    assert names in (["gpu_index", "numa_options"], ["device_index", "numa_options"])
    assert binding.NumaOptions(binding.AffinityMode("node"))
