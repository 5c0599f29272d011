"""How fast a pipeline trains after it has lost a rank for good.

The layers sleep instead of computing, so that many ranks run in parallel on a few processors. Each
row is one job. It prints the speed after the loss in percent of the speed before it, next to the
estimate by which the job has chosen its mesh, and with the advice that the job prints.
"""

import argparse
import itertools
import statistics
import time
from collections import defaultdict
from pathlib import Path

from bench.harness import command_of, parser_for, run, scratch
from resilient import Parallel
from resilient.core.protocol.mesh.choice import advice_on_depth, expected_throughput

NUM_LAYERS, WIDTH, STEPS_PER_MESH = 6, 4, 6
ROWS = (
    Parallel(pipeline=(2,), tensor=(2,), max_replicas=2, pipeline_microbatches=8),
    Parallel(pipeline=(2, 3), tensor=(2,), max_replicas=2, pipeline_microbatches=8),
    Parallel(pipeline=(2,), max_replicas=4, pipeline_microbatches=8),
)
"""Each job begins with 8 ranks."""


def train(args: argparse.Namespace) -> None:
    """Run in the worker. The ranks of a tensor-parallel group only do the same work."""
    import torch
    from torch.distributed.pipelining import PipelineStage, Schedule1F1B

    import resilient

    class Sleep(torch.autograd.Function):
        @staticmethod
        def forward(context: object, x: torch.Tensor) -> torch.Tensor:
            time.sleep(args.layer_s * len(x))
            return x.clone()

        @staticmethod
        def backward(context: object, gradient: torch.Tensor) -> torch.Tensor:  # type: ignore[override]
            time.sleep(2 * args.layer_s * len(gradient))
            return gradient

    class Layers(torch.nn.ModuleDict):
        def forward(self, x: torch.Tensor) -> torch.Tensor:
            for layer in self.values():
                x = Sleep.apply(layer(x))
            return x

    parallel = ROWS[args.row]

    @resilient.train(parallel=parallel)
    def main(job: resilient.Job) -> None:
        (pp, dp, tp), number = job.mesh.shape, job.mesh.get_local_rank("pp")
        own = range(NUM_LAYERS * number // pp, NUM_LAYERS * (number + 1) // pp)
        model = Layers({str(layer): torch.nn.Linear(WIDTH, WIDTH) for layer in own})
        optimizer = torch.optim.SGD(model.parameters())
        batch_size = parallel.pipeline_microbatches
        data = torch.ones(2 * STEPS_PER_MESH * batch_size * (parallel.max_replicas or 1), WIDTH)
        loader = job.loader(data, batch_size)
        job.protect(model=model, optimizer=optimizer, loader=loader)
        stage = PipelineStage(model, number, pp, job.device, group=job.mesh.get_group("pp"))
        pipeline = job.pipeline(Schedule1F1B, stage, torch.nn.functional.mse_loss, loader)
        for _ in job.epochs(1):
            for x in loader:
                pipeline.step(x, target=x)
                optimizer.step()
                optimizer.zero_grad()
                if job.rank == 0:
                    with (args.out / "times.txt").open("a") as file:
                        file.write(f"{pp} {dp} {tp} {time.monotonic()}\n")

    main()


def measure(row: int, layer_s: float) -> dict[tuple[int, int, int], float]:
    """Return the median time of a step on the first and on the second mesh, in seconds."""
    times: dict[tuple[int, int, int], list[float]] = defaultdict(list)
    with scratch() as directory:
        out = directory / "run"
        command = [*command_of("resilient-run"), "--nproc-per-node=8", "--replace=no"]
        command += [f"--inject=kill:rank=7,step={STEPS_PER_MESH}", __file__]
        run([*command, f"--row={row}", f"--layer-s={layer_s}", f"--out={out}"], out)
        for pp, dp, tp, now_s in map(str.split, (out / "times.txt").read_text().splitlines()):
            times[int(pp), int(dp), int(tp)].append(float(now_s))
    return {
        mesh: statistics.median(end - start for start, end in itertools.pairwise(ends))
        for mesh, ends in times.items()
    }


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--layer-s", type=float, default=0.02, help="forward pass of one sample")
    parser.add_argument("--row", type=int, help=argparse.SUPPRESS)
    parser.add_argument("--out", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.out is not None:
        train(args)
        return
    for row, parallel in enumerate(ROWS):
        (before, before_s), (after, after_s) = measure(row, args.layer_s).items()
        estimate = expected_throughput(parallel, after) / expected_throughput(parallel, before)
        print(
            f"pipeline={parallel.pipeline}: {before} with {before_s:.2f} s, then {after} with "
            f"{after_s:.2f} s: {before_s / after_s:.0%} (estimate {estimate:.0%})",
            flush=True,
        )
        if advice := advice_on_depth(parallel, {"": 7}):
            print(f"  {advice}", flush=True)


if __name__ == "__main__":
    main()
