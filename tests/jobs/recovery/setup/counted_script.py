"""A small DDP job that prints what each generation costs the training thread, up to its first step.

It counts the calls of our functions, the collectives and messages for which the thread waits, and
how often the state is hashed. The calls within a wait do not count, because they depend on time.
"""

import json
import os
import sys
from collections import Counter

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import TensorDataset

import resilient

WIDTH = 512
STATE_BYTES = 3 * 4 * 2 * (WIDTH + 1) * WIDTH


def count_from_now_on():
    """Keep the counts in a closure, where no recovery looks for state of the script."""
    counts, waiting, ours = Counter(), [], os.path.dirname(resilient.__file__) + os.sep
    messages, other_waits = ("wait", "wait_for_message"), ("connect", "abort_connections")

    def count(frame, event, _):
        code = frame.f_code
        if waiting and event == "return" and frame is waiting[0]:
            waiting.clear()
        elif waiting or event != "call":
            return
        elif code is stepped.__code__:
            if counts["generations"]:
                print(f"{json.dumps({'rank': os.environ['RANK'], **counts})}\n", end="")
            counts.clear()
        elif code.co_filename.startswith(ours):
            name, is_gloo = code.co_name, code.co_filename.endswith("gloo.py")
            if name == "leave_after" or (name == "_next_order" and not counts["faults"]):
                counts.clear()
            counts.update(calls=1, faults=name == "leave_after")
            counts["generations"] += code.co_qualname == "RankGeneration.join"
            counts["waits"] += is_gloo and name in messages
            if name == "hashes_at":
                counts["passes"] += sum(frame.f_locals["sizes"]) / STATE_BYTES
            if (is_gloo and name in messages) or name in other_waits:
                waiting.append(frame)

    sys.setprofile(count)


def stepped():
    pass


@resilient.train
def main(job):
    torch.manual_seed(0)
    model = DistributedDataParallel(nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)))
    optimizer = torch.optim.AdamW(model.parameters())
    loader = job.loader(data, batch_size=4, shuffle=True)
    job.protect(model=model, optimizer=optimizer, loader=loader)
    for _ in job.epochs(1):
        for (inputs,) in loader:
            model(inputs).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            stepped()


data = TensorDataset(torch.randn(80, WIDTH, generator=torch.Generator().manual_seed(1)))
count_from_now_on()
main()
