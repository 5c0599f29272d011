"""Measures the processor time and the memory of one rank for the bookkeeping of a large restore.

The job has FSDP2 with 8 ranks on each node, and has lost one rank. The messages of all other ranks
are computed, and no state is moved. The memory is the peak of each part, in a second run.
"""

from __future__ import annotations

import argparse
import gc
import sys
import time
import tracemalloc

from common import ROOT

sys.path.insert(0, str(ROOT))

from tests.simulation.scale.large_restore import NUM_SLOTS, LargeRestore


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--nodes", type=int, nargs="+", default=[128, 1000, 4000])
    print("| nodes | part | s | MB |")
    for num_nodes in parser.parse_args().nodes:
        timed, traced = (LargeRestore(NUM_SLOTS * num_nodes) for _ in range(2))
        gc.freeze()  # as the zygote does with its imports
        for part, again in zip(timed.parts, traced.parts, strict=True):
            began_s = time.process_time()
            part()
            took_s = time.process_time() - began_s
            tracemalloc.start()
            again()
            _, peak_bytes = tracemalloc.get_traced_memory()
            tracemalloc.stop()
            name = part.__name__.replace("_", " ")
            print(f"| {num_nodes:,} | {name} | {took_s:.2f} | {peak_bytes / 1e6:.0f} |", flush=True)


if __name__ == "__main__":
    main()
