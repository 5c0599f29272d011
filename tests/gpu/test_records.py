"""The GPU completes the records of its rank, and the host does not wait for it."""

import pytest

from tests.gpu import record_checks as checks
from tests.gpu.conftest import only_emulated

pytestmark = pytest.mark.gpu


@only_emulated  # a real driver may wait for the stopped stream when it loads a kernel
@pytest.mark.parametrize(
    "check",
    [
        checks.a_step_does_not_wait_and_its_page_restores_a_new_process,
        checks.a_write_that_the_host_does_not_see_is_restored_and_undone,
        checks.a_record_has_a_copy_that_is_on_its_way_to_pinned_memory,
        checks.the_records_are_those_of_a_cpu,
        checks.the_digest_shows_a_parameter_and_a_learning_rate,
        checks.after_a_bad_verdict_only_the_record_of_the_step_before_counts,
        checks.the_next_node_gets_a_record_when_the_device_has_completed_it,
        checks.a_seal_does_not_wait_and_an_old_snapshot_outlasts_its_area,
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
        from resilient.core.checks import suspicions
        from resilient.core.state.small_state.rng import RandomState
        from resilient.ext.script_checks.script import refusal_of_rnn_dropout
        with_dropout = torch.nn.Sequential(torch.nn.GRU(2, 2, 2, dropout=0.5).cuda())
        harmless = torch.nn.GRU(2, 2, 2).cuda(), torch.nn.LSTM(2, 2, 2, dropout=0.5), None
        torch.backends.cudnn.enabled = False
        assert not refusal_of_rnn_dropout([with_dropout])
        torch.backends.cudnn.enabled = True
        assert refusal_of_rnn_dropout([with_dropout]) and not refusal_of_rnn_dropout(harmless)
        assert not suspicions.found and not refusal_of_rnn_dropout([with_dropout.eval()])
        assert list(suspicions.found) == ["rnn_dropout"]
        suspicions.handled.add("rnn_dropout")
        assert not refusal_of_rnn_dropout([with_dropout.train()])

        saved = (state := RandomState()).read()
        with mock.patch("torch.cuda.set_rng_state", wraps=torch.cuda.set_rng_state) as setter:
            state.write(saved)
            assert not setter.called
            torch.rand(1, device="cuda")
            state.write(saved)
            assert setter.called and state.read() == saved
        """
    )


def test_a_garbage_collection_may_unpin_memory_during_a_capture(python):
    python(
        """
        import mmap
        from resilient.core.state.small_state import record_writer
        words = torch.frombuffer(mmap.mmap(-1, 1 << 16), dtype=torch.int64)
        count = torch.zeros((), device="cuda")
        assert not int(torch.cuda.cudart().cudaHostRegister(words.data_ptr(), words.nbytes, 0))
        with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
            count += 1
            record_writer._unregister(words)
        graph.replay()
        assert count == 1 and not words.is_pinned()
        """
    )
