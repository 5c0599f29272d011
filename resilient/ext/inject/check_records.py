"""The order for one run of `resilient check`, and the records that its ranks write.

Each rank writes one file in each generation. The first line is a `Heading`, and each further line
describes one call of `optimizer.step()`. A value has a few numbers there, however large it is.
"""

import os
from collections import Counter
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path

import msgspec

from resilient.ext.inject.messages import CHECK_VARIABLE

"""The environment variable in which the ranks get their `TrialRun`, as JSON."""

CUT = "cut"
"""The file with which a rank says that it has ended the train function early."""

PATHS = "paths.json"
"""The file in which rank 0 lists each path of the protected objects, its fate and the reason."""

TRIAL_SEED = 1


class TrialRun(msgspec.Struct, frozen=True):
    """What the ranks of a run must do.

    Attributes:
        num_steps: the run ends after this number of steps.
        is_plain: the script gets a job that has only torch's own parts.
        is_seeded: the training has `TRIAL_SEED`, also for the generators that the preamble seeds.
        is_simplified: dropout is off, and BatchNorm normalises each sample by itself. So the
            gradient of a sample does not depend on the rank that computes it.
        stop_step: the job stops before this step, as after `job.stop()`.
        lists_paths: rank 0 writes the file `PATHS`.
        directory: the place for the records.
    """

    num_steps: int
    is_plain: bool = False
    is_seeded: bool = False
    is_simplified: bool = False
    stop_step: int | None = None
    lists_paths: bool = False
    directory: str = ""


def read_trial() -> TrialRun | None:
    """Return the order of `resilient check`, if this command has started the process."""
    text = os.environ.get(CHECK_VARIABLE)
    return msgspec.json.decode(text, type=TrialRun) if text else None


class Heading(msgspec.Struct, frozen=True):
    """What a rank knows about its script when it begins to train.

    Attributes:
        step: the step from which the generation continues.
        has_loader: the script protects a loader of the job.
        has_random_data: the data set or `collate_fn` draws random numbers.
        has_seeded_workers: the loader has data workers, and gives each batch a seed.
        not_plain: a feature of the script that plain torch does not have; "" if there is none.
        is_fixed: the script protects a `Shard` or a kept loader, so its size cannot change.
    """

    step: int
    is_exact: bool = False
    has_batch_norm: bool = False
    has_loader: bool = False
    has_random_data: bool = False
    has_seeded_workers: bool = False
    not_plain: str = ""
    is_fixed: bool = False


class Role(IntEnum):
    """The role of a value in a step. Causes come before their effects."""

    RATE = 0  # or another hyperparameter of an optimizer
    GRADIENT = 1
    OPTIMIZER = 2
    PARAMETER = 3
    ARRAY = 4  # of floating-point numbers in another object, such as an average of the weights
    BUFFER = 5
    OBJECT = 6
    HIDDEN = 7  # an attribute that its object does not show as state


class Digest(msgspec.Struct, frozen=True, array_like=True):
    """The summary of one value.

    Attributes:
        group: the values with this name are measured together, such as all gradients of a model.
            One of them alone may consist only of rounding errors.
        bits: a checksum.
        sketch: a few numbers that change about as much as the value does. A number is its own
            sketch, and a string has none.
    """

    role: Role
    group: str
    bits: int
    sketch: list[float]


class StepRecord(msgspec.Struct, frozen=True):
    """One rank after one call of `optimizer.step()`.

    Attributes:
        num_samples, samples: the number of rows in the input of the model, and the sum of their
            checksums. Both can be added up over the ranks.
        is_random: the step has drawn from a global or a protected random number generator.
        epsilon: the precision of the forward pass, as in `torch.finfo`.
    """

    step: int
    values: dict[str, Digest]
    num_samples: int = 0
    samples: int = 0
    is_random: bool = False
    epsilon: float = 0.0


@dataclass(frozen=True)
class Recording:
    """The records of one run.

    Attributes:
        headings: one for each generation that has begun to train.
        steps: for each call of `optimizer.step()`, the records by rank.
        is_cut: the run has ended before the train function would have returned.
        paths: the rows of the file `PATHS`.
    """

    headings: list[Heading]
    steps: list[dict[int, StepRecord]]
    is_cut: bool = False
    paths: tuple[tuple[str, str, str], ...] = ()


def read_recording(*directories: Path) -> Recording:
    """Read the files GENERATION-RANK.jsonl. If a step was repeated, its last repetition counts.

    Args:
        directories: one for each start of the job, in their order.
    """
    headings: dict[tuple[int, int], Heading] = {}  # by start and generation
    steps: dict[tuple[int, int], dict[int, StepRecord]] = {}  # a step can have several calls
    files = {
        (start, *map(int, path.stem.split("-"))): path
        for start, directory in enumerate(directories)
        for path in directory.glob("*.jsonl")
    }
    for (start, generation, rank), path in sorted(files.items()):
        lines = path.read_bytes().split(b"\n")[:-1]  # a killed rank may leave an incomplete line
        if lines and (start, generation) not in headings:
            heading = headings[start, generation] = msgspec.json.decode(lines[0], type=Heading)
            steps = {key: ranks for key, ranks in steps.items() if key[0] < heading.step}
        num_calls: Counter[int] = Counter()
        for line in lines[1:]:
            record = msgspec.json.decode(line, type=StepRecord)
            num_calls[record.step] += 1
            steps.setdefault((record.step, num_calls[record.step]), {})[rank] = record
    is_cut = (directories[-1] / CUT).exists()
    table = directories[-1] / PATHS
    paths = tuple(map(tuple, msgspec.json.decode(table.read_bytes()))) if table.exists() else ()
    in_order = [steps[key] for key in sorted(steps)]
    return Recording(list(headings.values()), in_order, is_cut, paths)
