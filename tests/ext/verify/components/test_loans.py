"""A partner gets the batches and the random numbers of their owner, bit for bit."""

import random
from collections import UserDict, namedtuple

import numpy
import torch

from resilient.core.state.encoding import decode, encode
from resilient.ext.verify.loans import BorrowedInputs, OwnInputs, StepInput

Pair = namedtuple("Pair", "tokens names")


def batch_of(rank: int) -> UserDict:
    images = torch.full((2, 3, 4, 4), float(rank)).contiguous(memory_format=torch.channels_last)
    tokens = torch.arange(8 * rank + 8).view(2, -1)[:, :-1]
    mask = torch.tensor(rank).expand(3)
    return UserDict(images=images, pair=Pair(tokens, ["a"] * rank), mask=mask, ids=numpy.ones(rank))


def draw() -> tuple[float, float]:
    return random.random(), torch.rand(()).item()


def sent(recording: OwnInputs, **generators) -> BorrowedInputs:
    return BorrowedInputs(decode(encode(recording.deliveries), list[StepInput]), generators)


def test_a_batch_keeps_its_classes_its_strides_and_its_first_values():
    recording, batch = OwnInputs({}), batch_of(2)
    assert recording.deliver("loader", (3.0,), batch)[1] is batch
    batch["images"].zero_()
    numbers, replay = draw(), sent(recording)
    weights, got = replay.deliver("loader", (1.0,), batch_of(1))
    assert (weights, draw(), replay.is_exact) == ((3.0,), numbers, True)
    expected = batch_of(2)
    assert type(got) is UserDict and type(got["pair"]) is Pair and got["pair"].names == ["a", "a"]
    torch.testing.assert_close(got["images"], expected["images"], check_stride=True)
    torch.testing.assert_close(got["pair"].tokens, expected["pair"].tokens, check_stride=True)
    assert got["mask"].tolist() == [2, 2, 2] and got["ids"].shape == (2,)


def test_a_protected_generator_is_lent_and_a_sparse_view_takes_no_further_memory():
    owner, partner = random.Random(1), random.Random(2)
    recording = OwnInputs({"coin": owner})
    recording.deliver("loader", (), torch.ones(100, 100)[:, 0].requires_grad_())
    _, got = sent(recording, coin=partner).deliver("loader", (), torch.ones(()))
    assert partner.random() == owner.random()
    assert got.requires_grad and got.untyped_storage().nbytes() == 400


def test_a_look_at_a_batch_uses_nothing_up():
    recording = OwnInputs({})
    recording.deliver("loader", (), "looked at")
    recording.take_back("loader")
    recording.deliver("loader", (), "other")
    replay = sent(recording)
    torch.manual_seed(1)
    replay.deliver("loader", (), "own")
    replay.take_back("loader")
    assert torch.initial_seed() == 1 and not replay.is_exact
    assert replay.deliver("loader", (), "own") == ((), "other") and replay.is_exact
    assert replay.deliver("loader", (), "own") == ((), "own") and not replay.is_exact


def test_inputs_that_cannot_be_lent_are_named():
    recording, other = OwnInputs({}), OwnInputs({})
    recording.deliver("loader", (), {"next": iter(())})
    assert recording.problem.endswith("another rank: batch.next (builtins.tuple_iterator)")
    recording.deliver("loader", (), [torch.nn.Parameter(torch.ones(1))])
    assert recording.problem.endswith("another rank: batch.0 is a Parameter")
    assert "numbers of batches" in recording.problem_with(other.deliveries)
