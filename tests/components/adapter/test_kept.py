"""The kept loader of a framework gives the same batches after a fault at any step."""

import pytest
from torch.utils.data import DataLoader

from resilient.adapter.kept import KeptFrameworkLoader
from resilient.core.data.base import LoaderContext
from resilient.core.data.streams.shards import Shards
from tests.components.data.loaders import Hooks


def begin_call(hooks: Hooks, damaged: int, state: dict | None, looks_ahead: bool):
    def collate(number: int) -> int:
        assert number != damaged
        return number

    context = LoaderContext(hooks, (0, 1), True, 1, {}, Shards)
    loader = KeptFrameworkLoader(context, DataLoader(range(5), None, collate_fn=collate))
    loader.looks_ahead = looks_ahead
    loader.load_state_dict(state or loader.state_dict())
    loader.begin_training("loader")
    loader.restore()
    return loader


@pytest.mark.parametrize("looks_ahead", [False, True])
@pytest.mark.parametrize("has_faults", [False, True])
@pytest.mark.parametrize(
    ("damaged", "expected"),
    [(9, [0, 1, 2, 3, 4]), (0, [1, 1, 2, 3, 4]), (2, [0, 1, 1, 3, 4]), (4, [0, 1, 2, 3, 3])],
)
def test_each_step_gets_its_batch_or_a_substitute(damaged, expected, has_faults, looks_ahead):
    hooks, found = Hooks(), []
    hooks.skipped = ((damaged, damaged),)
    loader = begin_call(hooks, damaged, None, looks_ahead)
    while (batch := next(iter(loader.for_framework()), None)) is not None:
        found.append(batch)
        hooks.step += 1
        assert loader.num_done == hooks.step
        assert loader.is_last_batch == (looks_ahead and hooks.step == 5)
        if has_faults:
            hooks.update()
            loader = begin_call(hooks, damaged, loader.state_dict(), looks_ahead)
    assert found == expected
