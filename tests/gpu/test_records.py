"""A record has the values that are on the GPU."""

import pytest

from tests.gpu import record_checks as checks
from tests.gpu.conftest import only_emulated

pytestmark = pytest.mark.gpu


@only_emulated  # a real driver may wait for the stopped stream when it loads a kernel
@pytest.mark.parametrize(
    "check",
    [
        checks.a_record_restores_a_new_process,
        checks.many_values_need_one_transfer,
        checks.a_write_that_the_host_does_not_see_is_restored_and_undone,
        checks.a_record_has_a_copy_that_is_on_its_way_to_pinned_memory,
        checks.the_records_are_those_of_a_cpu,
        checks.the_digest_shows_a_parameter_and_a_learning_rate,
        checks.a_logged_value_is_written_on_arrival_unless_its_verdict_is_bad,
        checks.a_record_follows_a_buffer_to_other_memory,
    ],
)
def test_records(python, check):
    python(f"import {checks.__name__} as checks; checks.{check.__name__}()")


def test_the_dropout_of_an_rnn_is_refused_and_never_seeded_without_need(python):
    """The emulator has no cuDNN, so test_one_gpu.py compares the results."""
    python(
        """
        from unittest import mock
        from resilient.core.state.small_state.rng import RandomState
        from resilient.ext.script_checks.script import rnns_with_dropout
        with_dropout = torch.nn.Sequential(torch.nn.GRU(2, 2, 2, dropout=0.5).cuda())
        harmless = torch.nn.GRU(2, 2, 2).cuda(), torch.nn.LSTM(2, 2, 2, dropout=0.5), None
        torch.backends.cudnn.enabled = False
        assert not rnns_with_dropout([with_dropout])
        torch.backends.cudnn.enabled = True
        assert rnns_with_dropout([with_dropout, *harmless]) == [with_dropout[0]]

        saved = (state := RandomState()).read()
        with mock.patch("torch.cuda.set_rng_state", wraps=torch.cuda.set_rng_state) as setter:
            state.write(saved)
            assert not setter.called
            torch.rand(1, device="cuda")
            state.write(saved)
            assert setter.called and state.read() == saved
        """
    )
