"""A script with DiLoCo, and the same training without `resilient`.

Each rank appends a line for each batch to OUT/batches-PID.txt: GENERATION ROUND EPOCH SAMPLES. It
saves the moments with which a generation begins to OUT/restored-RANK.json, and its last parameters
to OUT/final-RANK.pt.
"""

import argparse
import copy
import json
import os
import signal
from pathlib import Path

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import resilient
from tests.support.waiting import must_leave, wait_at_gate

INNER_STEPS, BATCH_SIZE, NUM_EPOCHS, NUM_SAMPLES = 4, 5, 2, 200
"""On four ranks, an epoch has two whole rounds and a short one."""

inputs = torch.randn(NUM_SAMPLES, 6, generator=torch.Generator().manual_seed(3))
SAMPLES = TensorDataset(inputs, inputs[:, :3].argmax(dim=1), torch.arange(NUM_SAMPLES))


def make_model(seed: int, device: torch.device | str = "cpu") -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Linear(16, 3)).to(device)


def make_optimizer(model: nn.Module) -> tuple[torch.optim.Optimizer, object]:
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
    return optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)


def batches_of(rank: int, world_size: int, epoch: int) -> DataLoader:
    sampler = DistributedSampler(SAMPLES, world_size, rank, seed=0)
    sampler.set_epoch(epoch)
    return DataLoader(SAMPLES, BATCH_SIZE, sampler=sampler)


def simulate(
    groups: list[list[int]], lr: float = 0.7, momentum: float = 0.9, num_batches: int | None = None
) -> list[torch.Tensor]:
    """Return the result of algorithm 1 of arXiv 2311.08105, computed in one process.

    Args:
        groups: the ranks of each group.
        num_batches: the loop of each epoch ends after this number of batches.
    """
    world_size, shared = sum(map(len, groups)), make_model(0)
    outer = torch.optim.SGD(shared.parameters(), lr, momentum, nesterov=momentum > 0)
    models = [copy.deepcopy(shared) for _ in groups]
    optimizers = [make_optimizer(model) for model in models]
    for epoch in range(NUM_EPOCHS):
        ranks = (batches_of(rank, world_size, epoch) for rank in range(world_size))
        steps = list(zip(*ranks, strict=True))[:num_batches]
        for first in range(0, len(steps), INNER_STEPS):
            for group, model, (optimizer, scheduler) in zip(
                groups, models, optimizers, strict=True
            ):
                model.load_state_dict(shared.state_dict())
                for step in steps[first : first + INNER_STEPS]:
                    x, y = (torch.cat([step[rank][part] for rank in group]) for part in (0, 1))
                    nn.functional.cross_entropy(model(x), y).backward()
                    optimizer.step()
                    optimizer.zero_grad()
                    scheduler.step()
            for name, param in shared.named_parameters():
                moved = [param.data - model.get_parameter(name).data for model in models]
                weights = [len(group) / world_size for group in groups]
                param.grad = sum(map(torch.mul, moved, weights))
            outer.step()
    return [param.detach() for param in shared.parameters()]


def with_torchft(out: Path) -> None:
    """Train with torchft under torchrun. Each rank is a replica group of its own."""
    from datetime import timedelta

    import torch.distributed as dist
    from torchft import Manager, ProcessGroupGloo
    from torchft.coordination import LighthouseServer
    from torchft.local_sgd import DiLoCo

    dist.init_process_group("gloo")
    rank, world_size = dist.get_rank(), dist.get_world_size()
    endless = timedelta(days=1)  # the test has a limit
    limit = {"heartbeat_timeout_ms": endless // timedelta(milliseconds=1)}
    lighthouse = LighthouseServer("127.0.0.1:0", world_size, **limit) if rank == 0 else None
    ports = [lighthouse and lighthouse.address().rpartition(":")[2]]
    dist.broadcast_object_list(ports)
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    model = make_model(0)
    optimizer, scheduler = make_optimizer(model)
    manager = Manager(
        ProcessGroupGloo(), lambda state: None, dict, world_size, use_async_quorum=False,
        rank=0, world_size=1, store_addr="127.0.0.1", store_port=store.port, hostname="127.0.0.1",
        lighthouse_addr=f"http://127.0.0.1:{ports[0]}", replica_id=str(rank), init_sync=False,
        timeout=endless, quorum_timeout=endless, connect_timeout=endless,
    )  # fmt: skip
    outer = torch.optim.SGD(model.parameters(), 0.7, 0.9, nesterov=True)
    with DiLoCo(manager, [model], optimizer, outer, INNER_STEPS, pin_memory=False):
        for epoch in range(NUM_EPOCHS):
            for x, y, _ in batches_of(rank, world_size, epoch):
                optimizer.zero_grad()
                nn.functional.cross_entropy(model(x), y).backward()
                optimizer.step()
                scheduler.step()
    torch.save([param.detach() for param in model.parameters()], out / f"final-{rank}.pt")
    dist.barrier()
    manager.shutdown(wait=False)


def main(job: resilient.Job, args: argparse.Namespace) -> None:
    net = make_model(job.rank, job.device)  # DDP must give all groups the weights of rank 0
    net[0].requires_grad_(args.mistake != "unfreeze")
    model = net if args.mistake == "no-ddp" else DDP(net, find_unused_parameters=args.freeze)
    optimizer, scheduler = make_optimizer(model)
    loader = job.loader(SAMPLES, BATCH_SIZE, shuffle=True)
    job.protect(model=model, optimizer=optimizer, scheduler=scheduler, loader=loader)
    moments = [
        state[key] for state in optimizer.state.values() for key in ("exp_avg", "exp_avg_sq")
    ]
    # A repeated torch.save would keep the file of the first call.
    text = json.dumps([moment.flatten().tolist() for moment in moments])
    (args.out / f"restored-{job.rank}.json").write_text(text)
    if args.mistake == "late-init":
        nn.init.zeros_(net[0].weight)
    log = (args.out / f"batches-{os.getpid()}.txt").open("a", buffering=1)
    kill = dict(enumerate(args.kill)).get(job.generation)
    for epoch in job.epochs(NUM_EPOCHS):
        if epoch == 1:
            net[0].requires_grad_(not args.freeze)
        if (epoch, job.generation) == (1, 0):
            torch.save(net[0].weight.cpu(), args.out / f"middle-{job.rank}.pt")
        if args.new_loaders:
            loader = job.loader(SAMPLES, BATCH_SIZE, shuffle=True)
        for index, (x, y, numbers) in enumerate(loader, loader.num_done):
            print(job.generation, job.step, epoch, *numbers.tolist(), file=log)
            if [job.rank, epoch, index] == kill:
                os.kill(os.getpid(), signal.SIGKILL)
            if args.wait_for_abort and (job.generation, job.step) == (0, 1):
                wait_at_gate(lambda: job._call.context.client.is_aborted(0))
            if index % args.step_every == 0:
                optimizer.zero_grad()
            nn.functional.cross_entropy(model(x.to(job.device)), y.to(job.device)).backward()
            if (index + 1) % args.step_every == 0 and [job.rank, index] != args.leave_out:
                optimizer.step()
                scheduler.step()
            if args.mistake == "skip":
                job.skip()
            if index + 1 == args.leave_after:
                break
            if (epoch, index) == (1, 6) and args.stop == "call":
                job.stop()
            if (epoch, index) == (1, 6) and args.stop == "signal":
                (args.out / "waits").touch()
                wait_at_gate(lambda: must_leave(job))
        if [job.rank, epoch, -1] == kill:
            os.kill(os.getpid(), signal.SIGKILL)
    torch.save([its.detach().cpu() for its in net.parameters()], args.out / f"final-{job.rank}.pt")


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--group-size", type=int)
    parser.add_argument("--outer", type=float, nargs=2, default=[0.7, 0.9])
    parser.add_argument(
        "--kill", type=int, nargs=3, action="append", default=[],
        help="rank, epoch and batch; one for each generation",
    )  # fmt: skip
    parser.add_argument("--leave-after", type=int)
    parser.add_argument("--leave-out", type=int, nargs=2, help="rank and batch without a step")
    parser.add_argument("--step-every", type=int, default=1, help="accumulates by hand")
    parser.add_argument("--freeze", action="store_true", help="the first layer, in the last epoch")
    parser.add_argument("--new-loaders", action="store_true", help="one for each epoch")
    parser.add_argument("--stop", choices=["call", "signal"])
    parser.add_argument("--wait-for-abort", action="store_true", help="in the second round")
    parser.add_argument("--mistake")
    parser.add_argument("--torchft", action="store_true")
    args = parser.parse_args()
    if args.torchft:
        with_torchft(args.out)
    else:
        diloco = resilient.DiLoCo(INNER_STEPS, *args.outer, group_size=args.group_size)
        resilient.train(main, diloco=diloco)(args)
