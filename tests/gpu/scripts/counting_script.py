"""Counts what each step waits for. Each rank writes the counts of its steps by row to a file.

On the emulator's clock, each product takes a minute. So the GPU is always behind the host, and no
wait is left out because its event has already been reached.
"""

import json
import sys
from collections import Counter, defaultdict
from contextlib import suppress
from pathlib import Path

import gpu_emulator
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import resilient
from resilient.core.loop import checkpoints

KIND, OUT = sys.argv[1:]
STEPS_PER_ROW = 6  # the rows lie between two powers of two, which get checkpoints
ROWS = [*["start"] * 6, "fused", "zeroed", "scaler", "foreach"]
WAITS = "num_drains", "num_fresh_waits", "num_old_waits", "num_sync_copies"


def counts_of(clock) -> Counter:
    counts = Counter({name: value for name, value in clock.read().items() if name in WAITS})
    for group in dist.distributed_c10d._world.pg_map:
        with suppress(RuntimeError):  # the group has only NCCL
            gloo = group._get_backend(torch.device("cpu"))
            counts["num_gloo_operations"] += gloo._get_sequence_number_for_group()
    return counts


@resilient.train
def main(job: resilient.Job) -> None:
    checkpoints.SLOW_SHARE = float("inf")
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Dropout(), nn.Linear(8, 2))
    model.constant = torch.ones(8, device=job.device)
    model = (fully_shard if KIND == "FSDP2" else DistributedDataParallel)(model.to(job.device))
    optimizer = torch.optim.AdamW(model.parameters(), fused=True, capturable=True)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
    scaler, stats = torch.GradScaler(), resilient.State(total=torch.zeros((), device=job.device))
    data, has_loader = torch.randn(1000, 8), "job.commit" not in KIND
    loader = job.loader(data, batch_size=4, shuffle=True) if has_loader else None
    others = {"scheduler": scheduler, "scaler": scaler, "stats": stats, "loader": loader}
    job.mark_handled("found", "row", "before")
    job.protect(model=model, optimizer=optimizer, **others)
    clock, found, row, before = gpu_emulator.Clock(), defaultdict(list), "start", Counter()
    clock.start(60)
    for _ in job.epochs(1) if has_loader else range(1):
        for batch in loader or data.split(4)[job.step :]:
            found[row].append(counts_of(clock) - before)
            if job.step == len(ROWS) * STEPS_PER_ROW:
                Path(OUT, f"counts-{job.rank}.json").write_text(json.dumps(found))
                return
            row, before = ROWS[job.step // STEPS_PER_ROW], counts_of(clock)
            optimizer.param_groups[0].update(fused=row != "foreach", foreach=row == "foreach")
            assert job.step < 28 or not job.stop_requested()
            loss = model(batch.pin_memory().to(job.device, non_blocking=True)).square().mean()
            stats.total += loss.detach()
            if row in ("start", "scaler"):
                scaler.scale(loss).backward()
                scaler.step(optimizer)
                scaler.update()
            else:
                loss.backward()
                optimizer.step()
            scheduler.step()
            optimizer.zero_grad(set_to_none=row != "zeroed")
            if not has_loader:
                job.commit()


main()
