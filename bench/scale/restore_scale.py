"""Measures the processor time and the memory of one rank for the bookkeeping of a large restore.

The job has FSDP2 with 8 ranks on each node, and has lost one rank. The messages of all other ranks
are computed, and no state is moved. A second run measures the memory. The figures of a part include
all that the earlier parts have kept.
"""

import gc
import time
import tracemalloc

from bench.harness import parser_for
from tests.simulation.scale.large_restore import NUM_SLOTS, LargeRestore


def times_of(restore: LargeRestore) -> dict[str, float]:
    """Return the processor seconds of each part."""
    gc.freeze()  # as the zygote does with its imports
    found = {}
    for part in restore.parts:
        began_s = time.process_time()
        part()
        found[part.__name__] = time.process_time() - began_s
    return found


def memory_of(restore: LargeRestore) -> dict[str, tuple[int, int]]:
    """Return the bytes at the peak of each part, and at its end."""
    found = {}
    tracemalloc.start()
    for part in restore.parts:
        tracemalloc.reset_peak()
        part()
        kept_bytes, peak_bytes = tracemalloc.get_traced_memory()
        found[part.__name__] = peak_bytes, kept_bytes
    tracemalloc.stop()
    return found


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--nodes", type=int, nargs="+", default=[128, 1000, 4000])
    print("| nodes | part | s | peak, MB | kept, MB |")
    for num_nodes in parser.parse_args().nodes:
        times_s = times_of(LargeRestore(NUM_SLOTS * num_nodes))
        memory = memory_of(LargeRestore(NUM_SLOTS * num_nodes))
        times_s["all"] = sum(times_s.values())
        memory["all"] = max(peak for peak, _ in memory.values()), [*memory.values()][-1][1]
        for name, took_s in times_s.items():
            sizes = " | ".join(f"{num_bytes / 1e6:.1f}" for num_bytes in memory[name])
            print(f"| {num_nodes:,} | {name.replace('_', ' ')} | {took_s:.2f} | {sizes} |")


if __name__ == "__main__":
    main()
