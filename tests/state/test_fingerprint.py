"""Fingerprints: of bits, type and shape, and of nothing else."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from resilient.state.fingerprint import Recorder, of_snapshot, of_tensor
from resilient.state.snapshot import RANK, StateSnapshot

DTYPES = [torch.float32, torch.bfloat16, torch.float64, torch.int64, torch.uint8, torch.bool,
          torch.complex64]  # fmt: skip


@given(st.integers(1, 40), st.data())
def test_any_bit_counts(size: int, data: st.DataObject) -> None:
    tensor = torch.randn(size)
    changed = tensor.clone()
    place = data.draw(st.integers(0, 4 * size - 1))
    changed.view(torch.uint8)[place] ^= 1 << data.draw(st.integers(0, 7))
    assert of_tensor(changed) != of_tensor(tensor)


def test_order_type_and_shape_count() -> None:
    base = torch.arange(12.0).view(3, 4)
    others = [base.flip(0), base.t(), base.view(4, 3), base.view(-1), base.double(), base[:2]]
    others += [torch.zeros(3), -torch.zeros(3), torch.zeros(3, dtype=torch.int32), torch.zeros(0)]
    assert len({of_tensor(tensor) for tensor in [base, *others]}) == 1 + len(others)


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_strides_and_views_do_not_count(dtype: torch.dtype) -> None:
    base = torch.randint(0, 2, (6, 5, 4)).to(dtype)
    strided = torch.empty(4, 5, 6, dtype=dtype).permute(2, 1, 0).copy_(base)
    inner = torch.nn.functional.pad(base, (1, 1))[..., 1:-1] if dtype.is_floating_point else base
    assert of_tensor(base) == of_tensor(strided) == of_tensor(inner)
    assert of_tensor(base[0, 0, 0]) == of_tensor(base[0, 0, 0].clone())
    if dtype.is_complex:
        assert of_tensor(base.conj()) == of_tensor(base.conj().resolve_conj())


def test_a_snapshot_names_everything() -> None:
    tensors = {"model.weight": torch.ones(2)}
    snapshot = StateSnapshot(3, {"scheduler": {"a": 1}}, tensors, {"model.mean": torch.zeros(1)})
    other = StateSnapshot(3, {"scheduler": {"a": 2}}, tensors, {"model.mean": torch.zeros(1)})
    ours, theirs = of_snapshot(snapshot), of_snapshot(other)
    assert list(ours) == ["model.weight", "model.mean", "scheduler (all but tensors)"]
    assert [name for name in ours if ours[name] != theirs[name]] == ["scheduler (all but tensors)"]


def test_a_storage_that_refuses_ends_the_recording(tmp_path: Path) -> None:
    notes: list[str] = []
    (tmp_path / "file").write_text("")
    recorder = Recorder(str(tmp_path / "file" / "in"), 2, notes.append)
    assert [recorder.is_due(step) for step in range(5)] == [True, False, True, False, True]
    for _ in range(2):
        recorder.record(StateSnapshot(2), rank=0, world_size=1, generation=0)
    assert not recorder.is_due(2)
    assert len(notes) == 2 and notes[0].startswith("fingerprints are not recorded any more")


def test_names_are_said_once_a_generation(tmp_path: Path) -> None:
    recorder = Recorder(str(tmp_path / "f"), 1, print)
    snapshot = StateSnapshot(1, {}, {"w": torch.ones(1)})
    for generation in (0, 0, 1):
        recorder.record(snapshot, rank=1, world_size=2, generation=generation, prefix="shard 1: ")
    (path,) = (tmp_path / "f").iterdir()
    lines = [json.loads(line) for line in path.read_text().splitlines()]
    assert ["names" in line for line in lines] == [True, False, False, True, False]
    assert lines[0]["names"] == ["shard 1: w"]


def test_a_process_with_the_number_of_one_that_died_has_a_file_of_its_own(tmp_path: Path) -> None:
    snapshot = StateSnapshot(1, {}, {"w": torch.ones(1)})
    for rank in range(2):  # each recorder is a process's
        Recorder(str(tmp_path), 1, print).record(snapshot, rank=rank, world_size=2, generation=rank)
        (newest,) = (path for path in tmp_path.iterdir() if path.read_bytes().endswith(b"\n"))
        newest.write_bytes(newest.read_bytes()[:-1])  # torn
    assert len(list(tmp_path.iterdir())) == 2


def test_recording_does_not_change_what_it_records(tmp_path: Path) -> None:
    weight = torch.nn.Parameter(torch.randn(4, 3))
    (weight.t() ** 2).sum().backward()
    before, version, random = weight.detach().clone(), weight._version, torch.get_rng_state()
    snapshot = StateSnapshot(1, {}, {"w": weight, "g": weight.grad, "t": weight.t()})
    Recorder(str(tmp_path), 1, print).record(snapshot, rank=0, world_size=1, generation=0)
    assert torch.equal(weight, before) and weight._version == version and weight.grad_fn is None
    assert torch.equal(torch.get_rng_state(), random)


def test_swapped_rows_and_values_count() -> None:
    base = torch.arange(24.0).view(6, 4)
    seen = {of_tensor(base)}
    for first in range(6):
        for second in range(first):
            rows, values = base.clone(), base.clone()
            rows[[first, second]] = base[[second, first]]
            values.view(-1)[[first, second]] = base.view(-1)[[second, first]]
            seen |= {of_tensor(rows), of_tensor(values)}
    assert len(seen) == 1 + 2 * 15


def test_the_small_state_of_a_rank_does_not_count() -> None:
    snapshot = StateSnapshot(1, {RANK: [b"record", {}], "stats": None}, {"w": torch.ones(1)})
    assert list(of_snapshot(snapshot)) == ["w"]
