"""The ranks on which a NaN began are told from those that have only received it."""

from resilient.ext.nan.origin import Sighting, find_origin

RECEIVED = Sighting(in_state="weight")


def saw(turn: int, *, in_gradient: bool = True) -> Sighting:
    return Sighting(f"tensor {turn}", f"batch {turn}", turn, in_gradient, "weight")


def test_a_value_that_has_reached_no_gradient_is_harmless():
    wrong = find_origin(7, [saw(0, in_gradient=False), RECEIVED, saw(1), saw(2)], (1, 4, 1))
    assert str(wrong) == "tensor 1 was not finite on ranks 2 and 3, with batch 1"


def test_only_the_earliest_stage_of_a_replica_is_named_with_its_whole_group():
    first_stage = [RECEIVED, RECEIVED, saw(3), saw(4)]
    last_stage = [RECEIVED, RECEIVED, saw(2), saw(1)]
    assert find_origin(7, first_stage + last_stage, (2, 2, 2)).ranks == ((6, 7),)
    assert find_origin(7, last_stage + first_stage, (2, 2, 2)).ranks == ((2, 3),)


def test_after_finite_gradients_the_ranks_with_the_poison_are_named():
    wrong = find_origin(7, [Sighting(), RECEIVED], (1, 2, 1))
    assert str(wrong) == "weight was not finite on rank 1"
