"""Measures how much smaller checkpoints become with compression, and with delta encoding.

    python bench/compression.py

The benchmark trains examples/char_gpt.py with AdamW in float32, and takes the tensors of its
checkpoints. It prints their compressed size, and the speed in processor time.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
import torch
import zstandard

from resilient.state import checkpoint_reader, checkpoint_writer
from resilient.state.checkpoint_files import DATA, DiskRequest, step_dir

SCRIPT = Path(__file__).parents[1] / "examples" / "char_gpt.py"
NUM_STEPS = 200


def words_of(directory: Path, step: int) -> np.ndarray:
    """Return the bits of all floating-point numbers in a checkpoint."""
    tensors = checkpoint_reader.read_tensors(step_dir(directory, step))
    floats = [its.flatten() for _, its in sorted(tensors.items()) if its.dtype is torch.float32]
    return torch.cat(floats).view(torch.int32).numpy()


def shuffled_size(words: np.ndarray) -> int:
    """Return the compressed size if bytes of the same significance are stored together."""
    return len(zstandard.compress(words.view(np.uint8).reshape(-1, 4).T.tobytes(), 1))


def show(name: str, num_bytes: int, size: Callable[[], int]) -> None:
    """Call `size`, and print its result as a share of `num_bytes`."""
    began_s = time.process_time()
    ratio = size() / num_bytes
    speed = num_bytes / (time.process_time() - began_s) / 1e6
    print(f"{name}: {ratio:.2f} of the size, {speed:.0f} MB/s")


def main(base: Path) -> None:
    """Train, and print the figures."""
    trained = base / "trained"
    command = [sys.executable, "-m", "resilient_run", "--standalone", f"--log-dir={base}"]
    command += [f"--checkpoint-dir={trained}", "--checkpoint-every=10", "--checkpoint-keep=20"]
    command += [str(SCRIPT), f"--steps={NUM_STEPS}", "--width=256", "--layers=2", "--batch=2"]
    subprocess.run([*command, "--max-replicas=1"], check=True, stdout=subprocess.DEVNULL)
    snapshot = checkpoint_reader.load(trained, NUM_STEPS)

    def written_size(name: str, compress: bool) -> int:
        checkpoint_writer.write_record(base / name, NUM_STEPS, 0, b"")
        checkpoint_writer.save(DiskRequest(str(base / name), compress=compress), snapshot)
        return (step_dir(base / name, NUM_STEPS) / DATA).stat().st_size

    num_bytes = written_size("first", False)
    print(f"a checkpoint has {num_bytes / 1e6:.0f} MB")
    show("written without compression", num_bytes, lambda: written_size("plain", False))
    show("written with zstd", num_bytes, lambda: written_size("zstd", True))
    newest = words_of(trained, NUM_STEPS)
    show("byte shuffle and zstd", newest.nbytes, lambda: shuffled_size(newest))
    for distance in (10, 100):
        # The job skips a checkpoint while it still writes the one before.
        steps = checkpoint_reader.complete_steps(trained)
        step = next(step for step in steps if step <= NUM_STEPS - distance)
        older = words_of(trained, step)
        name = f"the same of the difference over {NUM_STEPS - step} steps"
        show(name, newest.nbytes, lambda older=older: shuffled_size(newest - older))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        main(Path(directory))
