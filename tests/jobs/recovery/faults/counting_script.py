"""A script in which each value of an aborted collective shows at once.

Each right step lowers the weight by exactly 12, and each collective of the script itself adds
exactly 1 to a protected sum. Every rank checks both after each restore and each checkpoint, and
describes a wrong state in the file `wrong`. The control thread of rank 0 hears late of each abort.
"""

import argparse
import os
import signal
import time
from contextlib import suppress
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel as DDP

import resilient.core.loop.votes
from resilient.core.process.agent_client import AgentClient
from tests.support.waiting import ENDLESS, is_last_step, wait_at_gate

PLACES = ("optimizer", "after-step", "subgroup", "message", "section", "task")
GRADIENT = 12.0  # the shares of three and of four ranks have no rounding error
STRUCK_STEP = 5

parser = argparse.ArgumentParser()
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--steps", type=int, default=0, help="0: until the test says so")
parser.add_argument("--late-s", type=float, default=0.03, help="of the control thread of rank 0")
parser.add_argument("--late-after-garbage", action="store_true", help="it first waits for that")
parser.add_argument("--collectives", nargs="*", choices=PLACES, default=[], help="in each step")
parser.add_argument("--strike", help="rank 1 dies once, instead of joining this collective")
parser.add_argument("--odd-section", choices=("alone", "fails"), help="what rank 1 does in it")
ARGS = parser.parse_args()


def on_abort_late(client: AgentClient, generation: int, on_abort=AgentClient.abort) -> None:
    if os.environ.get("RANK") == "0":
        if ARGS.late_after_garbage:
            wait_at_gate((ARGS.out / "garbage-0").exists)
        time.sleep(ARGS.late_s)
    on_abort(client, generation)


AgentClient.abort = on_abort_late


if ARGS.strike == "save":  # the abort must come within this wait, however busy the machine is
    resilient.core.loop.votes._MAX_WAITING_SHARE = 1e9
    resilient.core.loop.votes._ABORT_SPREAD_S = 30.0

if ARGS.strike == "order":
    resilient.core.loop.votes.ABORT_WAIT_S = 0.0  # none comes


class Sum:
    def __init__(self) -> None:
        self.value, self.num_terms = 0.0, 0

    def add(self, term: float) -> None:
        self.value += term
        self.num_terms += 1

    def state_dict(self) -> dict:
        return dict(vars(self))

    def load_state_dict(self, state: dict) -> None:
        vars(self).update(state)


def note(name: str, text: str) -> None:
    with open(ARGS.out / name, "a") as file:
        print(text, file=file)


@resilient.train
def main(job: resilient.Job) -> None:
    net = torch.nn.Linear(8, 1, bias=False, device=job.device)
    torch.nn.init.zeros_(net.weight)
    model, total = DDP(net), Sum()
    optimizer = torch.optim.SGD(net.parameters(), lr=1.0)
    inputs = torch.full((1, 8), GRADIENT, device=job.device)
    first_three = dist.new_group([0, 1, 2]) if "subgroup" in ARGS.collectives else None

    def is_struck(place: str) -> bool:
        return (place, job.generation) == (ARGS.strike, 0) and job.step >= STRUCK_STEP

    def before(place: str) -> None:
        """Let rank 1 die when the next rank of the ring waits for it on its device."""
        if is_struck(place) and job.rank == 1:
            wait_at_gate((ARGS.out / "launched-2").exists)
            if job.device.type == "cuda":  # or the others may be stuck in the vote of the step
                torch.cuda.synchronize()
            os.kill(os.getpid(), signal.SIGKILL)

    def read(place: str, result: torch.Tensor, expected: float) -> float:
        if is_struck(place):
            note(f"launched-{job.rank}", place)
        value = result.min().item()
        if value != expected:
            note(f"garbage-{job.rank}", f"{place}: {value}")
        return value

    def add_one(place: str) -> None:
        """Add 1 to the sum, by way of a collective."""
        if place not in ARGS.collectives and not is_struck(place):
            return
        one, size = torch.ones(1, device=job.device), 1
        before(place)
        if place == "message":  # from rank 1 around the ring to rank 0
            if job.rank != 1:
                dist.recv(one.zero_(), (job.rank - 1) % job.world_size)
            if job.rank != 0:
                dist.send(one, (job.rank + 1) % job.world_size)
        elif place != "subgroup" or job.rank < 3:
            group = first_three if place == "subgroup" else None
            dist.all_reduce(one, group=group)
            size = dist.get_world_size(group)
        total.add(read(place, one, size) / size)

    def check() -> None:
        weights = net.weight.flatten().tolist()
        if set(weights) != {-GRADIENT * job.step} or total.value != total.num_terms:
            note("wrong", f"rank {job.rank}, step {job.step}: {weights}, {total.state_dict()}")

    optimizer.register_step_post_hook(lambda *_: add_one("optimizer"))
    if "task" in ARGS.collectives:
        job.every(2, lambda: add_one("task"), name="task")
    job.mark_handled("optimizer.<hooks>")  # it only writes to the protected values
    job.mark_handled("total.value", "total.num_terms")  # a fault may undo their first change
    job.protect(model=model, optimizer=optimizer, total=total)
    while job.step < (ARGS.steps or ENDLESS):
        step = job.step
        if job._call.steps.checkpoints.step == step:
            check()
        if not ARGS.steps and is_last_step(ARGS.out, step):
            break
        if ARGS.strike == "in-place" and step == STRUCK_STEP:  # as local SGD does it
            before("in-place")
            dist.all_reduce(net.weight.data, dist.ReduceOp.AVG)
            read("in-place", net.weight, -GRADIENT * step)
        before("gradients")
        model(inputs).sum().backward()
        if is_struck("gradients"):
            read("gradients", net.weight.grad, GRADIENT)
        if is_struck("order") and job.rank != 1:  # this meets the word of rank 1
            dist.all_reduce(torch.ones((), dtype=torch.int64, device=job.device))
        optimizer.step()
        optimizer.zero_grad()
        if ARGS.strike == "update" and step == STRUCK_STEP:  # as a sharded optimizer does it
            before("update")
            dist.all_reduce(count := torch.ones(1, device=job.device))
            net.weight.detach().div_(read("update", count, job.world_size) == job.world_size)
            with job.section("save"):
                check()
        if is_struck("save"):
            if job.rank == 0:
                os.system(f"head -c 9 /dev/zero > {ARGS.out}/saved")  # a good file
            before("save")
            dist.all_reduce(count := torch.ones(1, device=job.device))
            value = read("save", count, job.world_size)
            if job.rank == 0:
                torch.save(value, ARGS.out / "saved")
                if torch.load(ARGS.out / "saved") != job.world_size:
                    note("wrong", f"step {step} has saved {value}")
        if ARGS.odd_section == "fails" or (
            ARGS.odd_section and (job.rank, step) == (1, STRUCK_STEP)
        ):
            with suppress(OSError), job.section("upload"):
                add_one("section")
                if ARGS.odd_section == "fails" and job.rank == 1:
                    raise OSError
        for place in ("after-step", "subgroup", "message"):
            add_one(place)
        if "section" in ARGS.collectives:
            with job.section("evaluation"):
                add_one("section")
        job.commit()
    with job.section("result"):
        check()
    if ARGS.strike == "end":  # the last checkpoint has such changes
        factor = torch.ones(1, device=job.device)
        before("end")
        dist.all_reduce(factor)
        net.weight.detach().mul_(read("end", factor, job.world_size) / job.world_size)


main()
