"""The checkers find what they are for, and nothing else: histories written by hand."""

import pytest
import torch

from multinode_tests import checkers
from multinode_tests.history import History, parse

MICROBATCH = 4  # samples; two ranks, one part each, 8 samples a step: an epoch has 60 steps


def indexes(step, rank):
    first = (step * 2 + rank) * MICROBATCH % checkers.NUM_SAMPLES
    return list(range(first, first + MICROBATCH))


class Diaries:
    """Two processes, "a" with rank 0 and "b" with rank 1; a step takes 1,000 ns."""

    def __init__(self):
        self.texts = {}
        self.now_ns = 0

    def write(self, process, what, *numbers):
        line = " ".join(map(str, [what, self.now_ns, *numbers]))
        self.texts[process] = self.texts.get(process, "") + line + "\n"
        self.now_ns += 1

    def enter(self, generation, step, processes="ab"):
        for rank, process in enumerate(processes):
            self.write(process, "enter", generation, rank, step, len(processes))

    def steps(
        self, generation, first, last, processes="ab", loss="0x1.0p+0", commit=True, kept=None
    ):
        """From the first to before the last. kept: the step of the memory checkpoint."""
        for step in range(first, last):
            self.now_ns = max(self.now_ns, step * 1000)
            for rank, process in enumerate(processes):
                used = (generation, rank, step, loss, *indexes(step, rank))
                self.write(process, "used", *used)
            if commit:
                for rank, process in enumerate(processes):
                    self.write(process, "commit", generation, rank, step, kept or step + 1)

    @property
    def history(self):
        lines = [line for name, text in self.texts.items() for line in parse(text, name)]
        return History(tuple(sorted(lines)))


def unbroken(num_steps=60):
    diaries = Diaries()
    diaries.enter(0, 0)
    diaries.steps(0, 0, num_steps)
    return diaries.history


def recovered(resumed=20, num_steps=60, processes="ac", kept=None):
    """Up to step 20 in generation 0, then process "c" in place of "b"."""
    diaries = Diaries()
    diaries.enter(0, 0)
    diaries.steps(0, 0, 20, kept=kept)
    diaries.steps(0, 20, 21, commit=False)
    diaries.enter(1, resumed, processes)
    diaries.steps(1, resumed, num_steps, processes)
    return diaries


def check_all(history, expected, num_steps=60, exact=True):
    checkers.every_step_once(history, num_steps)
    checkers.every_sample_once(history)
    checkers.one_world(history)
    checkers.one_rank_each(history)
    checkers.same_losses(history, expected, exact=exact)


def test_nothing_is_wrong():
    check_all(unbroken(), unbroken())
    check_all(recovered().history, unbroken())


def test_a_step_that_only_a_lost_process_had_committed_may_be_made_again():
    diaries = Diaries()
    diaries.enter(0, 0)
    diaries.steps(0, 0, 20)
    diaries.write("b", "used", 0, 1, 20, "0x1.0p+0", *indexes(20, 1))
    diaries.write("b", "commit", 0, 1, 20, 21)
    diaries.enter(1, 20, "ac")
    diaries.steps(1, 20, 60, "ac")
    check_all(diaries.history, unbroken())


def test_a_step_is_missing():
    with pytest.raises(AssertionError):
        checkers.every_step_once(recovered(resumed=22).history, 60)


def test_a_committed_step_is_made_again():
    with pytest.raises(AssertionError, match="kept 20 steps"):
        checkers.every_step_once(recovered(resumed=19).history, 60, unrecorded={18})
    checkers.every_step_once(recovered(resumed=19).history, 60, unrecorded={19})


def test_only_a_fault_may_return_to_the_memory_checkpoint():
    checkers.every_step_once(recovered(resumed=16, kept=16).history, 60)
    with pytest.raises(AssertionError, match="kept 16 steps"):
        checkers.every_step_once(recovered(resumed=15, kept=16).history, 60)
    with pytest.raises(AssertionError, match="kept 20 steps"):
        checkers.every_step_once(recovered(resumed=16, kept=16).history, 60, planned={1})


def test_a_sample_twice():
    diaries = Diaries()
    diaries.enter(0, 0)
    diaries.steps(0, 0, 60)
    diaries.texts["a"] = diaries.texts["a"].replace("0 1 2 3\n", "0 1 2 8\n", 1)
    with pytest.raises(AssertionError, match="twice"):
        checkers.every_sample_once(diaries.history)


def test_a_microbatch_twice_in_one_generation():
    diaries = recovered()
    diaries.write("c", "used", 1, 1, 30, "0x1.0p+0", *indexes(30, 0))
    with pytest.raises(AssertionError, match="twice in one generation"):
        diaries.history.microbatches()


def test_two_worlds_at_once():
    diaries = recovered()
    for step in (21, 22):
        diaries.write("b", "commit", 0, 1, step, step + 1)
    with pytest.raises(AssertionError, match="beside"):
        checkers.one_world(diaries.history)


def test_the_step_in_hand_is_no_second_world():
    diaries = recovered()
    diaries.write("b", "commit", 0, 1, 20, 21)
    checkers.one_world(diaries.history)


def test_two_processes_with_one_rank():
    diaries = recovered()
    diaries.write("d", "used", 1, 1, 59, "0x1.0p+0", 470, 471)
    with pytest.raises(AssertionError):
        checkers.one_rank_each(diaries.history)


@pytest.mark.parametrize(("loss", "exact"), [("0x1.0000001p+0", True), ("0x1.1p+0", False)])
def test_another_loss(loss, exact):
    diaries = Diaries()
    diaries.enter(0, 0)
    diaries.steps(0, 0, 59)
    diaries.steps(0, 59, 60, loss=loss)
    with pytest.raises(AssertionError, match="step 59: "):
        check_all(diaries.history, unbroken(), exact=exact)


def test_almost_the_same_loss():
    diaries = Diaries()
    diaries.enter(0, 0)
    diaries.steps(0, 0, 60, loss="0x1.0000001p+0")
    check_all(diaries.history, unbroken(), exact=False)


def test_no_losses_at_all():
    with pytest.raises(AssertionError, match="no steps"):
        checkers.same_losses(History(()), History(()), exact=True)


@pytest.mark.parametrize(
    ("weights", "world_size", "text"),
    [([1.0], 2, "is missing"), ([1.0, 2.0], 2, "differs"), ([1.0, 2.0], 1, "differs")],
)
def test_the_final_state_of_the_second_rank(tmp_path, weights, world_size, text):
    for name, of_ranks in {"out": weights, "unbroken": [1.0, 1.0]}.items():
        (tmp_path / name).mkdir()
        for rank, weight in enumerate(of_ranks):
            torch.save({"weight": torch.tensor(weight)}, tmp_path / name / f"final-{rank}.pt")
    with pytest.raises(AssertionError, match=f"final-1.pt.* {text}"):
        checkers.same_state(tmp_path / "out", tmp_path / "unbroken", world_size, exact=True)


def test_a_line_that_was_not_written_whole():
    assert len(parse("enter 1 0 0 0 2\ncommit 2 0 0", "a")) == 1
