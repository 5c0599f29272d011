"""The script of the tests of moments: a step in which every place has a name, and scripts that are
deliberately odd.

A fault is "rank:step:moment:kind". It strikes once, whoever has the rank by then: a file says so.
Each rank writes a line for each batch and the bits of its loss, and at the end its state.
"""

import argparse
import os
import signal
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.optim.swa_utils import AveragedModel, update_bn

import resilient
from tests.support.step_gate import wait_for_step
from tests.support.waiting import is_last_step

NUM_SAMPLES, NUM_FEATURES, NUM_CLASSES = 192, 12, 5  # an epoch has 8 steps
VARIANTS = (
    "usual", "gan", "scaler", "logged", "lbfgs", "ascent", "twice", "epochs", "plain", "momentum",
    "swa", "fused", "freeze", "gan-forward", "accumulated",
)  # fmt: skip


class Samples(torch.utils.data.Dataset):
    def __init__(self) -> None:
        draw = torch.Generator().manual_seed(7)
        self.inputs = torch.randn(NUM_SAMPLES, NUM_FEATURES, generator=draw)
        self.targets = self.inputs[:, :NUM_CLASSES].argmax(dim=1)

    def __len__(self) -> int:
        return NUM_SAMPLES

    def __getitem__(self, index: int):
        return self.inputs[index], self.targets[index], index


class Raised(RuntimeError):
    """Told to."""


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--variant", choices=VARIANTS, default="usual")
    parser.add_argument("--steps", type=int, default=0, help="0: until the test says so")
    parser.add_argument("--exact", action="store_true")
    parser.add_argument("--fault", action="append", default=[])
    return parser.parse_args()


ARGS = parse()
SAMPLES = Samples()


class Moments:
    """Strikes where a fault says so."""

    def __init__(self, job: resilient.Job) -> None:
        self.job, self.step = job, job.step
        self.faults = {}
        for fault in ARGS.fault:
            rank, step, moment, kind = fault.split(":")
            if int(rank) == job.rank:
                self.faults.setdefault((int(step), moment), []).append((fault, kind))

    def at(self, moment: str) -> None:
        for fault, kind in self.faults.get((self.step, moment), ()):
            marker = ARGS.out / f"struck-{fault}"
            if marker.exists():
                continue
            with marker.open("a") as file:  # a recovery hides other new files
                file.write(str(self.job.generation))
            if kind == "kill":
                os.kill(os.getpid(), signal.SIGKILL)
            if kind == "stop":
                os.kill(os.getpid(), signal.SIGSTOP)
            if kind == "raise":
                # Each of its own class: the same one twice at a step is a bug by policy.
                raise type(f"Raised{ARGS.fault.index(fault)}", (Raised,), {})(fault)


class FailoverInputs(torch.autograd.Function):
    """The same numbers; in the backward pass a moment."""

    @staticmethod
    def forward(ctx, x, moments, moment):
        ctx.moments, ctx.moment = moments, moment
        return x.clone()

    @staticmethod
    def backward(ctx, grad):
        ctx.moments.at(ctx.moment)
        return grad, None, None


class Net(nn.Module):
    """Gradients of the head arrive first, those of the body last."""

    moments: Moments | None = None

    def __init__(self) -> None:
        super().__init__()
        self.body = nn.Linear(NUM_FEATURES, 32)
        self.norm = nn.BatchNorm1d(32)
        self.dropout = nn.Dropout(0.2)
        self.head = nn.Linear(32, NUM_CLASSES)
        if ARGS.variant == "momentum":  # an average that forward itself moves
            self.average = nn.Linear(NUM_FEATURES, 32).requires_grad_(False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        moments = self.moments if self.training else None
        if moments is None:
            return self.head(self.norm(self.body(x)).relu())
        if ARGS.variant == "momentum":
            for old, new in zip(self.average.parameters(), self.body.parameters(), strict=True):
                old.data.mul_(0.9).add_(new.data, alpha=0.1)
        hidden = self.norm(self.body(x))
        moments.at("forward")
        if ARGS.variant == "momentum":
            hidden = hidden + self.average(x)
        hidden = FailoverInputs.apply(hidden, moments, "backward-late")
        hidden = self.dropout(hidden.relu())
        hidden = FailoverInputs.apply(hidden, moments, "backward-mid")
        return FailoverInputs.apply(self.head(hidden), moments, "backward-early")


class ToldSGD(torch.optim.SGD):
    """Parameter by parameter, with a moment after the second."""

    moments: Moments | None = None

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for number, param in enumerate(group["params"]):
                if param.grad is None:
                    continue
                state = self.state[param]
                if "momentum_buffer" not in state:
                    state["momentum_buffer"] = torch.zeros_like(param)
                state["momentum_buffer"].mul_(group["momentum"]).add_(param.grad)
                param.data.add_(state["momentum_buffer"], alpha=-group["lr"])
                if number == 1:
                    self.moments.at("optimizer-mid")


class Plain:
    """An optimizer that torch knows nothing of."""

    def __init__(self, params) -> None:
        self.params = list(params)
        self.num, self.lr = 0, 0.05

    def step(self) -> None:
        self.num += 1
        for number, param in enumerate(self.params):
            if param.grad is not None:
                param.data -= self.lr * param.grad
            if number == 1:
                self.moments.at("optimizer-mid")

    def zero_grad(self) -> None:
        for param in self.params:
            param.grad = None

    def state_dict(self):
        return {"num": self.num}

    def load_state_dict(self, state) -> None:
        self.num = state["num"]


def build_net() -> nn.Module:
    torch.manual_seed(1)
    return Net()


def build_critic() -> nn.Module:
    torch.manual_seed(2)
    return nn.Sequential(nn.Linear(NUM_CLASSES, 16), nn.ReLU(), nn.Linear(16, 1))


def make_optimizer(net: nn.Module):
    trained = [p for p in net.parameters() if p.requires_grad]
    if ARGS.variant == "lbfgs":
        return torch.optim.LBFGS(trained, lr=0.1, max_iter=3)
    if ARGS.variant == "plain":
        return Plain(trained)
    if ARGS.variant == "fused":
        return torch.optim.AdamW(trained, lr=3e-3, fused=True)
    if ARGS.variant in ("scaler", "epochs", "swa"):
        return torch.optim.AdamW(trained, lr=3e-3, foreach=True)
    return ToldSGD(trained, lr=0.05, momentum=0.9)


@resilient.train(exact=ARGS.exact)
def main(job: resilient.Job) -> None:
    torch.set_num_threads(1)
    variant = ARGS.variant
    net = job.build(build_net)
    model = DDP(net, find_unused_parameters=ARGS.variant == "freeze")
    optimizer = make_optimizer(net)
    max_batch_size = 4 if variant == "accumulated" else None
    loader = job.loader(SAMPLES, 4, shuffle=True, num_replicas=6, max_batch_size=max_batch_size)
    kept = {"model": model, "optimizer": optimizer, "loader": loader}
    scheduler = None
    if variant != "plain":
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=3, gamma=0.9)
        kept["scheduler"] = scheduler
    net.moments = None  # a copy of it is made
    average = AveragedModel(net) if variant == "swa" else job.build(build_net)
    kept["average"] = average.requires_grad_(False)
    is_gan = variant.startswith("gan")
    if is_gan:
        critic = DDP(job.build(build_critic))
        critic_optimizer = torch.optim.Adam(critic.parameters(), lr=2e-3)
        kept |= {"critic": critic, "critic_optimizer": critic_optimizer}
    scaler = torch.amp.GradScaler(job.device.type, init_scale=1024.0, growth_interval=4)
    if variant == "scaler":
        kept["scaler"] = scaler
    torch.manual_seed(100 + job.rank)
    job.mark_handled("optimizer.moments")
    job.protect(**kept)
    used = open(ARGS.out / f"parts-{os.getpid()}.txt", "a", buffering=1)
    moments = net.moments = optimizer.moments = Moments(job)

    def backward(inputs, targets, indexes) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the loss and the outputs."""
        moments.at("before-forward")
        outputs = model(inputs)
        loss = functional.cross_entropy(outputs, targets)
        if is_gan:
            critic.requires_grad_(not ARGS.exact)  # otherwise `step_once` clears its gradients
            loss = loss - 0.01 * critic(outputs).mean()
            critic.requires_grad_(True)
        if variant == "scaler" and job.step % 5 == 3:
            loss = loss * float("inf")  # the scaler skips this one
        if loader.batch_weight:
            numbers = " ".join(map(str, indexes.tolist()))
            used.write(f"{job.step} {job.generation} {loss.item().hex()} {numbers}\n")
        (scaler.scale(loss) if variant == "scaler" else loss).backward()
        moments.at("after-backward" if loader.step_due else "between-batches")
        return loss.detach().clone(), outputs.detach()

    def backward_of_critic(batch, outputs) -> None:
        inputs, targets, _ = batch
        if variant == "gan-forward":  # moves the generator's buffers once more
            with torch.no_grad():
                outputs = model(inputs)
        real = functional.one_hot(targets, NUM_CLASSES).float()
        (critic(outputs).mean() - critic(real).mean()).backward()

    def step_with_closure(batch) -> None:
        def closure() -> torch.Tensor:
            optimizer.zero_grad()
            loss, _ = backward(*batch)
            dist.all_reduce(loss)
            return loss / job.world_size

        moments.at("before-optimizer")
        optimizer.step(closure)
        moments.at("after-optimizer")

    def step_once(batch, loss, outputs) -> None:
        if is_gan and not ARGS.exact:
            critic.zero_grad()
        if variant == "ascent":  # SAM's, with a second backward over the same batch
            trained = [p for p in net.parameters() if p.requires_grad]
            moves = [0.05 * p.grad / (p.grad.norm() + 1e-12) for p in trained]
            for param, move in zip(trained, moves, strict=True):
                param.data.add_(move)
            optimizer.zero_grad()
            moments.at("between-backwards")
            backward(*batch)
            for param, move in zip(trained, moves, strict=True):
                param.data.sub_(move)
        if variant == "scaler":
            scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(net.parameters(), 1.0)
        moments.at("before-optimizer")
        if variant == "scaler":
            scaler.step(optimizer)
            moments.at("before-update")
            scaler.update()
        else:
            optimizer.step()
        moments.at("after-optimizer")
        if variant == "twice":  # the same batch once more
            optimizer.zero_grad()
            backward(*batch)
            optimizer.step()
        if is_gan:
            moments.at("between-optimizers")
            if not ARGS.exact:
                backward_of_critic(batch, outputs)
            critic_optimizer.step()
            critic.zero_grad()
            for param in critic.parameters():
                param.data.clamp_(-0.5, 0.5)
        if variant == "logged":
            dist.all_reduce(loss)
            moments.at("logged")

    for _ in job.epochs(max_steps=ARGS.steps or None):
        for inputs, targets, indexes in loader:
            batch = inputs.to(job.device), targets.to(job.device), indexes
            moments.step = step = job.step
            wait_for_step(ARGS.out, step, job)
            if variant == "freeze" and step >= 6:
                net.body.requires_grad_(False)
            if variant == "lbfgs":
                step_with_closure(batch)
            else:
                loss, outputs = backward(*batch)
                if is_gan and ARGS.exact:  # no backward pass may follow an optimizer step
                    backward_of_critic(batch, outputs)
                if not loader.step_due:
                    continue
                step_once(batch, loss, outputs)
            if variant not in ("plain", "epochs"):
                scheduler.step()
            moments.at("after-scheduler")
            if variant == "swa":
                if step % 2:
                    average.update_parameters(net)
                if step % 10 == 9:
                    update_bn(SAMPLES.inputs[:128].split(64), average, job.device)
            else:
                pairs = zip(average.parameters(), net.parameters(), strict=True)
                for number, (old, new) in enumerate(pairs):
                    old.data.mul_(0.9).add_(new.data, alpha=0.1)
                    if number == 1:
                        moments.at("average-mid")
            optimizer.zero_grad()
            if step % 4 == 3:
                with job.section("evaluate"), torch.no_grad():
                    net.eval()
                    moments.at("evaluation")
                    outputs = net(SAMPLES.inputs.to(job.device))
                    shown = functional.cross_entropy(outputs, SAMPLES.targets.to(job.device))
                    dist.all_reduce(shown)
                    net.train()
            moments.at("before-fetch")
            if not ARGS.steps and is_last_step(ARGS.out, step):
                break
        if not ARGS.steps and is_last_step(ARGS.out, job.step - 1):
            break
        if variant == "epochs":
            scheduler.step()
    used.close()
    state = {name: value.state_dict() for name, value in kept.items()}
    state["drawn"] = torch.rand(3) if ARGS.exact else 0
    torch.save(state, ARGS.out / f"final-{job.rank}.pt")


main()
