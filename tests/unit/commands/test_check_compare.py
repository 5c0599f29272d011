"""Which differences between two runs count, and which repetition of a step is compared."""

import msgspec
import pytest

from resilient.ext.inject.check_records import (
    Digest,
    Heading,
    Recording,
    Role,
    StepRecord,
    read_recording,
)
from resilient_run.commands.check.compare import Demand, first_gap, noise_of

ROUNDING = Demand(allows_rounding=True)


def record(step: int, role: Role = Role.GRADIENT, **values: float) -> StepRecord:
    digests = {name: Digest(role, role.name, hash(its), [its]) for name, its in values.items()}
    return StepRecord(step, digests, epsilon=2.0**-23)


def run_of(*values: float, role: Role = Role.GRADIENT) -> Recording:
    return Recording([], [{0: record(step, role, w=its)} for step, its in enumerate(values)])


def first_step(reference: Recording, run: Recording, demand: Demand) -> int | None:
    gap, _ = first_gap(reference, run, demand)
    return gap and gap.index_of_step


@pytest.mark.parametrize(
    ("values", "demand", "step"),
    [
        ((1, 1, 1, 1), Demand(), None),
        ((1, 1, 1 + 1e-15, 1), Demand(), 2),
        ((1, 1 + 1e-3, 1 + 8e-3, 1 + 5e-2), ROUNDING, None),  # rounding errors that grow
        ((1, 1 + 1e-7, 1 + 1e-7, 1 + 5e-2), ROUNDING, 3),  # a jump
    ],
)
def test_rounding_errors_may_grow_but_not_jump(values, demand, step):
    assert first_step(run_of(1, 1, 1, 1), run_of(*values), demand) == step


def test_rates_may_not_differ_by_rounding():
    assert (
        first_step(run_of(1, 1, role=Role.RATE), run_of(1, 1.0001, role=Role.RATE), ROUNDING) == 1
    )


def test_a_gradient_that_is_only_a_rounding_error_is_measured_with_the_others():
    """The bias before a BatchNorm has such a gradient."""
    a, b = (Recording([], [{0: record(0, w=1.0, bias=its)}]) for its in (1e-9, -1e-9))
    assert first_step(a, b, ROUNDING) is None and first_step(a, b, Demand()) == 0


def test_noise_hides_only_differences_of_its_own_size():
    reference = run_of(1, 1)
    demand = Demand(allows_rounding=True, noise=noise_of(reference, run_of(1, 1.05)))
    assert first_step(reference, run_of(1.1, 1), demand) is None
    assert first_step(reference, run_of(2, 1), demand) == 0


def test_each_rank_is_compared_and_a_missing_value_differs():
    a = Recording([], [{0: record(0, w=1.0), 1: record(0, w=2.0, v=3.0)}])
    b = Recording([], [{0: record(0, w=1.0), 1: record(0, w=2.0)}])
    gap, _ = first_gap(a, b, Demand())
    assert (gap.rank, gap.name) == (1, "v")
    assert first_step(a, b, Demand(is_like=False)) is None


def test_optimizer_state_may_move_to_another_rank_and_leave_an_old_copy():
    def ranks(*values):
        records = [record(0, Role.OPTIMIZER, momentum=its) for its in values]
        return Recording([], [dict(enumerate(records))])

    demand = Demand(is_like=False, by_rank=False)
    assert first_step(ranks(2.0), ranks(1.0, 2.0), demand) is None
    assert first_step(ranks(2.0), ranks(1.0, 1.0), demand) == 0


def test_the_last_repetition_of_a_step_counts(tmp_path):
    files = {
        "2-0": [Heading(0), record(0, w=1.0), record(0, w=2.0), record(1, w=9.0), record(2, w=9.0)],
        "10-0": [Heading(1), record(1, w=3.0)],
    }
    for name, lines in files.items():
        text = b"".join(msgspec.json.encode(line) + b"\n" for line in lines)
        (tmp_path / f"{name}.jsonl").write_bytes(text + b'{"step": 3, "val')
    steps = read_recording(tmp_path).steps
    assert [ranks[0].values["w"].sketch for ranks in steps] == [[1.0], [2.0], [3.0]]


def test_the_second_start_continues_the_steps_of_the_first_one(tmp_path):
    """Both starts have a generation 0."""
    starts = {
        tmp_path / "b": [Heading(0), record(0, w=1.0), record(1, w=9.0)],
        tmp_path / "a": [Heading(1), record(1, w=2.0)],
    }
    for directory, lines in starts.items():
        directory.mkdir()
        text = b"".join(msgspec.json.encode(line) + b"\n" for line in lines)
        (directory / "0-0.jsonl").write_bytes(text)
    recording = read_recording(*starts)
    assert [heading.step for heading in recording.headings] == [0, 1]
    assert [ranks[0].values["w"].sketch for ranks in recording.steps] == [[1.0], [2.0]]
