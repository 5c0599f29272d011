"""The rows whose code must run when and as torch runs it, although the job has hooks there. See
table.py."""

from __future__ import annotations

import functools

import torch

from tests.jobs.equivalence.parts import Points, loss_of, net, parallel
from tests.jobs.equivalence.table import row

# ------------------------------------------------------------ the arguments of `optimizer.step`


class Sam(torch.optim.Optimizer):
    """Climbs along the gradient, calls its closure there, and descends from the old weights."""

    @torch.no_grad()
    def step(self, closure, scale=1.0):
        params = self.param_groups[0]["params"]
        before = [param.clone() for param in params]
        for param in params:
            param.add_(param.grad, alpha=0.5)
        self.zero_grad()
        with torch.enable_grad():
            closure()
        for param, old in zip(params, before, strict=True):
            param.copy_(old - scale * self.defaults["lr"] * param.grad)


class Descent(torch.optim.Optimizer):
    """Takes a factor as its first argument, and never calls its closure."""

    @torch.no_grad()
    def step(self, factor, closure=None):
        for param in self.param_groups[0]["params"]:
            param.sub_(param.grad, alpha=factor * self.defaults["lr"])


def fit_with(job, kind, step):
    """Run the usual loop. `step` gets the optimizer, and a function that computes the gradients."""
    model = parallel(net())
    optimizer, loader = kind(model.parameters(), {"lr": 0.1}), job.loader(Points(), 4)
    job.protect(model=model, optimizer=optimizer, loader=loader)

    def backward(batch):
        optimizer.zero_grad()
        (loss := loss_of(model, batch)).backward()
        return loss

    for _ in job.epochs(2):
        for batch in loader:
            step(optimizer, functools.partial(backward, batch))
    return {"model": model, "optimizer": optimizer}


@row("rank=1,step=5,at=second-batch rank=0,step=15,at=optimizer", also_in=("fsdp",), is_quick=True)
def closure_after_a_climb(job):
    def step(optimizer, backward):
        backward()
        optimizer.step(backward, scale=0.5)

    return fit_with(job, Sam, step)


@row("rank=1,step=5")
def number_and_unused_closure(job):
    def step(optimizer, backward):
        backward()
        optimizer.step(0.5, **{"closure": backward} if job.step % 2 else {})

    return fit_with(job, Descent, step)


@row("rank=1,step=5,at=optimizer", also_in=("gpu", "exact"), without=("fewer",))
def closure_as_in_lightning(job):
    def adam(params, defaults):
        return torch.optim.Adam(params, **defaults, fused=True)

    return fit_with(job, adam, lambda optimizer, backward: optimizer.step(closure=backward).item())
