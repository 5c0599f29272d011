"""A training that keeps a number in a place which `job.protect` does not get.

All ranks train on the same batches, so plain torch in one process gives the right result.
"""

import argparse
import collections
from pathlib import Path

import torch
from torch import nn

import resilient

NUM_STEPS = 17
TOTALS = {"calls": 0}


class Settings(collections.OrderedDict):
    def __init__(self, **values):
        super().__init__(values)
        self.__dict__.update(values)


class Net(nn.Linear):
    num_calls = 0

    def __init__(self):
        super().__init__(4, 2)
        self._settings = Settings(kind=nn.Linear, size=4)

    def width(self):
        return self.in_features


class Forgetful:
    def __init__(self):
        self.count = 0

    def advance(self):
        self.count += 1
        return self.count

    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        pass


def scaling_hook():
    count = 0

    def hook(module, inputs, output):
        nonlocal count
        count += 1
        return output * (1 + count / 8)

    return hook


def set_up(place: str):
    torch.manual_seed(0)
    net = Net()
    if place == "closure":
        net.register_forward_hook(scaling_hook())
    return net, torch.optim.Adam(net.parameters(), 0.01), Forgetful()


def count_in_attributes(model, net, keeper, step: int) -> int:
    Net.num_calls += 1
    net.bias.num_calls = getattr(net.bias, "num_calls", 0) + 1
    model.num_steps = getattr(model, "num_steps", 0) + 1
    return Net.num_calls + net.bias.num_calls + model.num_steps


def renew_settings(model, net, keeper, step: int) -> int:
    """Do what some libraries do in each step."""
    model.width = net.width
    net._settings = Settings(**net._settings)
    return 1


def count_globally(model, net, keeper, step: int) -> int:
    TOTALS["calls"] += step >= 3
    return 1 + TOTALS["calls"]


# The check of the loop's source cannot tell which of these functions a step calls.
SCALES = {
    "attributes": count_in_attributes,
    "harmless": renew_settings,
    "global": count_globally,
    "state_dict": lambda model, net, keeper, step: keeper.advance(),
    "closure": lambda *_: 1,
}


def make_step(model, net, optimizer, keeper, step: int, place: str) -> None:
    scale = SCALES[place](model, net, keeper, step)
    inputs = torch.randn(6, 4, generator=torch.Generator().manual_seed(step))
    optimizer.zero_grad()
    (model(inputs.to(net.bias.device)).square().mean() * scale).backward()
    optimizer.step()


def plain_result(place: str) -> dict:
    Net.num_calls = 0
    net, optimizer, keeper = set_up(place)
    for step in range(NUM_STEPS):
        make_step(net, net, optimizer, keeper, step, place)
    return net.state_dict()


@resilient.train
def main(job, args: argparse.Namespace) -> None:
    net, optimizer, keeper = set_up(args.place)
    model = nn.parallel.DistributedDataParallel(net)
    declared = keeper if args.place == "state_dict" else None
    job.protect(model=model, optimizer=optimizer, keeper=declared)
    for step in range(job.step, NUM_STEPS):
        make_step(model, net, optimizer, keeper, step, args.place)
        job.commit()
    torch.save(net.state_dict(), args.out / f"final-{job.rank}.pt")


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--out", type=Path)
    parser.add_argument("--place")
    main(parser.parse_args())
