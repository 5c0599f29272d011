"""The trainings whose checkpoints the tests keep: stored_script.py CASE [STOP].

Earlier releases run this script, too. So a case must never change: add another one.

The results are the same on every processor. All data and all gradients are small integers, and all
rates are powers of two, so no sum is rounded. Each rank prints its whole final state.
"""

import json
import random
import sys

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.data import DataLoader, Dataset, IterableDataset

import resilient

CASE, *STOP = sys.argv[1:]
STOP_STEP, NUM_STEPS = 6, 11  # the stop comes within the second epoch


def sample(index):
    return (torch.arange(4.0) + index) % 7


class Noisy(Dataset):
    def __len__(self):
        return 16

    def __getitem__(self, index):
        return sample(index) + torch.randint(3, (4,))


class Stream(IterableDataset):
    def __iter__(self):
        return map(sample, random.Random(1).sample(range(16), 16))


class Net(nn.Module):
    """The gradient of each weight is a sum of inputs."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(4, 4))
        self.frozen = nn.Parameter(torch.ones(4), requires_grad=False)
        self.scale = nn.Parameter(torch.zeros(1))

    def forward(self, x):
        return (self.weight * (x + torch.randint(2, (4,))).sum(0)).sum() + self.scale.sum()


class Counting(torch.optim.SGD):
    """An optimizer with state that only its own `state_dict()` has."""

    count = 0

    def step(self):
        self.count += 1
        self.param_groups[0]["lr"] = 2.0 ** -(self.count % 3)
        super().step()

    def state_dict(self):
        return {**super().state_dict(), "count": self.count}

    def load_state_dict(self, state):
        super().load_state_dict(state)
        self.count = state["count"]


class Summing(torch.optim.SGD):
    """An optimizer with state that belongs to its shard, so that no resharding can move it."""

    def step(self):
        for param in self.param_groups[0]["params"]:
            if param.grad is not None:
                state = self.state[param]
                state["own"] = state.get("own", torch.zeros(3)) + local(param).sum()
        for param in self.param_groups[0]["params"]:
            if param.grad is not None:
                param.detach().sub_(param.grad)


class Meter:
    def __init__(self):
        self.sums = []


def local(tensor):
    return (tensor.to_local() if hasattr(tensor, "to_local") else tensor).detach()


def sgd(params):
    return torch.optim.SGD(params, lr=1.0, momentum=0.5, foreach=False)


def halving(optimizer):
    return torch.optim.lr_scheduler.StepLR(optimizer, 4, 0.5)


def state_of(model, optimizer, *more):
    states = [tensor for state in optimizer.state.values() for tensor in state.values()]
    return [[local(tensor).tolist() for tensor in (*model.parameters(), *states)], *more]


def fit(job, model, optimizer, loader, after_epoch=lambda: None, **objects):
    meter, stats = Meter(), resilient.State(total=torch.zeros(4))
    job.protect(
        model=model, optimizer=optimizer, loader=loader, meter=meter, stats=stats, **objects
    )
    for _ in job.epochs(max_steps=NUM_STEPS):
        for x in loader:
            model(x).backward()
            meter.sums.append(x.sum().item())
            stats.total += x.sum(0)
            optimizer.step()
            optimizer.zero_grad()
            if "scheduler" in objects:
                objects["scheduler"].step()
        after_epoch()
    return state_of(model, optimizer, meter.sums, stats.total.tolist())


# ---------------------------------------------------------------- loops of the script


def ddp(job):
    model, workers = DistributedDataParallel(Net()), {"num_workers": 1, "persistent_workers": True}
    optimizer = sgd(model.parameters())
    loader, other = job.loader(Noisy(), 2, shuffle=True, **workers), job.loader(range(4), **workers)
    return fit(job, model, optimizer, loader, lambda: list(other), scheduler=halving(optimizer))


def unprotected(job):
    """Only the model and the optimizer are protected, and no step clears its gradients."""

    def next_number():
        nonlocal count
        count += 1
        return count

    model, count, draws = Net(), 0, random.Random(1)
    optimizer, meter, labels, total = sgd(model.parameters()), Meter(), {"a": 0}, torch.zeros(4)
    model = DistributedDataParallel(model)
    job.protect(model=model, optimizer=optimizer)
    for _ in range(job.step, NUM_STEPS):
        x = torch.full((2, 4), float(draws.randrange(4)))
        model(x).backward()
        meter.sums.append(labels.setdefault(f"{next_number() % 3}", len(labels)))
        total.add_(x[0])
        optimizer.step()
        job.commit()
    return state_of(model, optimizer, meter.sums, total.tolist())


def stream(job):
    model = DistributedDataParallel(Net())
    return fit(job, model, Counting(model.parameters(), momentum=0.5), job.loader(Stream(), 2))


def fsdp(job):
    model = torch.distributed.fsdp.fully_shard(Net())
    return fit(job, model, Summing(model.parameters()), job.loader(Noisy(), 2, shuffle=True))


def mesh(job):
    from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module

    class Layer(nn.Sequential):
        def forward(self, x):
            return super().forward(x).sum()

    model = Layer(nn.Linear(4, 4, bias=False))
    nn.init.zeros_(model[0].weight)
    parallelize_module(model, job.mesh["tp"], {"0": ColwiseParallel()})
    loader = job.loader([sample(index) for index in range(16)], 2, shuffle=True)
    return fit(job, model, Summing(model.parameters()), loader)


def diloco(job):
    model = DistributedDataParallel(Net())
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)  # a checkpoint has one group's state
    return fit(job, model, optimizer, job.loader(Noisy(), 1, shuffle=True))


def kept(job):
    model = DistributedDataParallel(Net())
    own = DataLoader([sample(job.rank + 2 * index) for index in range(8)], 2, shuffle=True)
    return fit(job, model, sgd(model.parameters()), job.loader(own))


def trainings(job, earlier=None):
    model = DistributedDataParallel(Net())
    return [earlier, fit(job, model, sgd(model.parameters()), job.loader(Noisy(), 2))]


# ---------------------------------------------------------------- frameworks


def trainer(job):
    import transformers

    class Model(Net):
        def forward(self, x):
            return {"loss": super().forward(x)}

    class Callback(transformers.TrainerCallback):
        def __init__(self):
            self.steps = []

        def on_step_end(self, args, state, control, **_):
            self.steps.append(state.global_step)

    arguments = transformers.TrainingArguments(
        "output", max_steps=NUM_STEPS, per_device_train_batch_size=2, max_grad_norm=0,
        use_cpu=True, save_strategy="no", logging_strategy="no", disable_tqdm=True,
    )  # fmt: skip
    model, callback = Model(), Callback()
    optimizer, data = sgd(model.parameters()), [{"x": sample(index)} for index in range(16)]
    made = transformers.Trainer(
        model, arguments, train_dataset=data, callbacks=[callback],
        optimizers=(optimizer, halving(optimizer)),
    )  # fmt: skip
    job.adapt(made)
    made.train()
    return state_of(model, optimizer, callback.steps)


def lightning(job):
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net, self.sums, self.is_late = Net(), [], False

        def training_step(self, x):
            self.sums.append(x.sum().item())
            print(f"step {self.global_step} finds is_late={self.is_late}\n", end="")
            self.is_late = self.global_step >= 2
            return self.net(x + self.is_late)

        def configure_optimizers(self):
            return sgd(self.parameters())

    made = lightning.Trainer(
        max_steps=NUM_STEPS, accelerator="cpu", devices=job.world_size, strategy="ddp",
        logger=False, enable_checkpointing=False, enable_progress_bar=False,
        enable_model_summary=False,
    )  # fmt: skip
    job.adapt(made)
    made.fit(module := Module(), DataLoader(Noisy(), 2, shuffle=True))
    return state_of(module, made.optimizers[0], module.sums)


def accelerate(job):
    import accelerate

    accelerator, model = accelerate.Accelerator(cpu=True), Net()
    loader = job.loader(Noisy(), 2)
    job.mark_handled("loader")  # it shares a generator with the model, as it did in each format
    return fit(job, *accelerator.prepare(model, sgd(model.parameters()), loader))


def zero(job, stage):
    import deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # it takes minutes to compile
    config = {
        "train_micro_batch_size_per_gpu": 2,
        "zero_optimization": {"stage": stage},
        "zero_allow_untested_optimizer": True,
        "gradient_clipping": 0,
    }
    model, loader = Net(), job.loader(Noisy(), 2, shuffle=True)
    engine, *_ = deepspeed.initialize(model=model, optimizer=sgd(model.parameters()), config=config)
    job.mark_handled("losses")
    job.protect(engine=engine, loader=loader)
    losses = []
    for _ in job.epochs(max_steps=NUM_STEPS):
        for x in loader:
            engine.backward(loss := engine(x))
            losses += [loss.item()] * (job.step >= STOP_STEP)
            engine.step()
    return losses


def zero2(job):
    return zero(job, 2)


def zero3(job):
    return zero(job, 3)


OPTIONS = {
    "mesh": {"parallel": resilient.Parallel(tensor=(2,))},
    "diloco": {"diloco": resilient.DiLoCo(2, lr=0.5, momentum=0.5, group_size=1)},
}


@resilient.train(**OPTIONS.get(CASE, {}))
def main(job, is_last, *earlier):
    def stop(*_):
        if STOP and is_last and job.step + 1 == STOP_STEP:
            job.stop()

    first_step = job.step
    torch.manual_seed(job.rank)
    with register_optimizer_step_post_hook(stop):
        return [job.rank, first_step, globals()[CASE](job, *earlier)]


if __name__ == "__main__":
    earlier = [main(False)[2]] if CASE == "trainings" else []
    print(f"RESULT {json.dumps(main(True, *earlier))}\n", end="")
