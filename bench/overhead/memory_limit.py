"""Runs a job in a real cgroup, whose limit is only a little above its peak under torchrun.

The job is that of real_size.py, or one with 10M samples, 10,000 tensors or 12 MB of protected
values. It must end with torchrun's bits, and the kernel must kill nothing. This needs root.
"""

import os
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from bench.harness import OUTPUT, TRANSFORMER, command_of, logged_events, parser_for, run, scratch
from resilient.core.host_memory import memory_cgroups

MIB = 1 << 20
OF_MODEL, OF_INPUTS = ("ddp", "fsdp"), ("samples", "tensors", "values")


class Outcome(NamedTuple):
    """The end of a job. `digests` has the checksum of each rank."""

    peak_bytes: int
    num_oom_kills: int
    digests: dict[int, int]


def run_in_cgroup(
    command: Sequence[str], out: Path, limit_bytes: int | None, **env: str
) -> Outcome:
    own = memory_cgroups()[0]
    limit, peak, events = (
        ("memory.max", "memory.peak", "memory.events")
        if own.is_v2
        else ("memory.limit_in_bytes", "memory.max_usage_in_bytes", "memory.oom_control")
    )
    (group := own.path / f"resilient-bench-{os.getpid()}").mkdir()
    try:
        if limit_bytes:
            (group / limit).write_text(str(limit_bytes))
        enter = ["sh", "-c", 'echo 0 >"$0" && exec "$@"', str(group / "cgroup.procs")]
        run([*enter, *command, f"--out={out}"], out, timeout_s=900, **env)
        counters = dict(map(str.split, (group / events).read_text().splitlines()))
        digests = {event.rank: event.digest for event in logged_events(out, "ended")}
        return Outcome(int((group / peak).read_text()), int(counters["oom_kill"]), digests)
    finally:
        while (group / "cgroup.procs").read_text():
            time.sleep(0.1)
        group.rmdir()


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--kinds", nargs="+", choices=(*OF_MODEL, *OF_INPUTS), default=OF_MODEL)
    parser.add_argument("--layers", type=int, default=3, help="12 gives 124M parameters")
    parser.add_argument("--steps", type=int, default=30)
    parser.add_argument("--factor", type=float, default=1.05, help="the limit, in peaks")
    args, has_failed = parser.parse_args(), False
    for kind in args.kinds:
        script = [str(TRANSFORMER), f"--layers={args.layers}"]
        if kind in OF_INPUTS:
            script = [str(TRANSFORMER.with_name("large_inputs.py"))]
        job = ["--nproc-per-node=2", *script, f"--kind={kind}", f"--steps={args.steps}"]
        with scratch() as directory:
            theirs, out = directory / "theirs", directory / "ours"
            command = [*command_of("torchrun"), *job, "--plain"]
            # A cgroup pays for the files that it reads first, which would raise torchrun's peak.
            run([*command, f"--out={directory / 'first'}"], directory / "first", timeout_s=900)
            # Without this variable, the script would take our settings of malloc.
            plain = run_in_cgroup(command, theirs, None, GLIBC_TUNABLES="")
            limit_bytes = int(args.factor * plain.peak_bytes)
            ours = run_in_cgroup([*command_of("resilient-run"), *job], out, limit_bytes)
            lines = [its for its in (out / OUTPUT).read_text().splitlines() if "memory" in its]
        is_equal = bool(ours.digests) and ours.digests == plain.digests
        print(
            f"{kind}: torchrun {plain.peak_bytes // MIB} MiB, limit {limit_bytes // MIB} MiB, "
            f"resilient-run {ours.peak_bytes // MIB} MiB, {ours.num_oom_kills} kills, "
            f"{'equal' if is_equal else 'OTHER'} bits",
            *lines,
            sep="\n  ",
        )
        has_failed |= bool(ours.num_oom_kills) or not is_equal
    sys.exit(has_failed)


if __name__ == "__main__":
    main()
