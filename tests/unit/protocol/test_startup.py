"""The messages that a worker finds in its environment."""

import os

import pytest

from resilient.core.protocol import startup


def test_a_handover_is_taken_once_and_may_have_a_path_that_is_not_utf_8(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    handover = startup.Handover(3, 4, 5, os.fsdecode(b"caf\xe9"), continuation=(6, 7))
    monkeypatch.setenv(startup.HANDOVER, startup.as_variable(handover)[startup.HANDOVER])
    assert startup.take_handover() == handover
    assert startup.take_handover() is None
