"""A hook that no checkpoint can hold is refused as soon as a recovery would lack it."""

import pytest
from torch import nn

from resilient.ext.script_checks.new_code import NewCode
from tests.components.state.test_rank_state import attached


@pytest.mark.parametrize("is_renewed", [False, True])
def test_a_hook_must_be_made_in_each_epoch(is_renewed):
    objects = {"model": (model := nn.Linear(1, 1))}
    code, handle, refusals = NewCode(objects, attached(objects).fields, ()), None, []
    for epoch in range(3):
        code.begin_epoch()
        if epoch == 1 or (epoch and is_renewed):
            if handle is not None:
                handle.remove()
            handle = model.register_forward_hook(lambda *_: None)
        refusals += code.begin_step(), code.refusal()
    assert refusals[:4] == [None] * 4
    assert refusals[4] is None if is_renewed else '"model.<hooks>"' in str(refusals[4])
