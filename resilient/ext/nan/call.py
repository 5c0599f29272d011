"""Notices wrong numbers, and finds the step and the rank on which they began.

Theory of operation
-------------------

A healthy step is not looked at. The state is scanned for poison only when it is copied (see
ext/nan/poison.py), when the ranks compare it, before code that may save the model,
and at the end. A rank that finds poison leaves the generation. The job then returns to its newest
checkpoint.

The ranks *watch* the steps that they repeat; see ext/nan/watch.py. **No rank commits a watched step
before all ranks have found their states finite.** If the poison does not come again, the job has
the bits of a run without faults. Otherwise the ranks report a `WrongStep`. The next generation
makes a checkpoint just before this step. So each further attempt costs only one step, and the last
good step can be written to disk.

Only the state decides whether a step is wrong. A loss or a gradient that is not finite is no fault,
because a gradient scaler, the script or the optimizer may deal with it.

`--verify-every` also finds wrong steps with finite results; see ext/verify/repetition.py. The leader
treats both kinds alike; see ext/nan/policy.py.

Only the user knows what a spike is, and asks for a roll-back; see ext/nan/roll_backs.py.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

import torch
from msgspec.structs import replace
from torch import Tensor, nn
from torch.optim import Optimizer

from resilient.devices.device import is_capturing
from resilient.devices.generation import GenerationContext
from resilient.errors import ConfigError
from resilient.ext.nan.roll_backs import RollBacks
from resilient.ext.nan.watch import StepWatch
from resilient.ext.verify.repetition import NO_LOADER, CheckSite
from resilient.gradients.local import LocalGradients
from resilient.loop.batch_hooks import describe_batches
from resilient.loop.context import NoAgent, ProcessContext
from resilient.loop.steps import Steps
from resilient.protocol.anomalies import Spike, describe_steps
from resilient.stderr import say


class Anomalies:
    """The search for anomalies in one call of the train function."""

    def __init__(
        self,
        context: ProcessContext,
        generation_context: GenerationContext,
        steps: Steps,
        device: torch.device,
    ) -> None:
        self._context, self._generation_context, self._steps = context, generation_context, steps
        self._protected, self._device = context.protected, device
        self._precautions = generation_context.resume_point.precautions
        self._modules: dict[str, nn.Module] = {}
        self._gradients: LocalGradients | None = None
        self._watch: StepWatch | None = None
        self._repeat_every = 0
        self._must_repeat = False  # the step in progress is computed again
        self._scanned_step = -1
        generators = self._protected.rank_state.generators
        self._place = CheckSite(generation_context, device, context.node_directory, generators)
        context.repetitions.inputs = None  # they belong to an interrupted step
        places = context.checkpoints, context.node_directory
        self._roll_backs = RollBacks(self._protected, *places, generation_context.resume_point)

    def attach(self, objects: Mapping[str, Any]) -> None:
        """Add the search to the steps, after these have begun."""
        steps, skipped = self._steps, self._protected.skipped.steps
        self._modules = {name: its for name, its in objects.items() if isinstance(its, nn.Module)}
        self._refuse_poisoned_start()
        self._repeat_every = self._interval_of_repetitions()
        if self._repeat_every:
            limit = "" if steps.has_loaders else NO_LOADER
            self._context.repetitions.name_limit(limit, self._place)
            self._name_unverified_start()
        steps.finite_checks.append(self._check_finite)
        steps.before_optimizer.append(self._compare_gradients)
        steps.before_commit.append(self._end_step)
        steps.after_commit.append(self._begin_step)
        steps.between_steps.insert(0, lambda: steps.leave_with(self._protected.poison.refused))
        self._begin_step()
        if skipped and self._generation_context.rank == self._generation_context.generation == 0:
            say(f"this training skips {describe_steps(skipped)}")
        self._continue_roll_back()

    def _refuse_poisoned_start(self) -> None:
        if (poison := self._protected.poison.at_start) is None:
            return
        problem = "before the first step: initialise it or load other weights"
        if poison.step:
            problem = f"in the checkpoint of step {poison.step}: choose another with --resume-from"
        error = ConfigError(f"{poison.tensor} has a NaN {problem}, or pass --on-nan ignore")
        self._steps.leave_with(error)

    def _interval_of_repetitions(self) -> int:
        """Return how often a step is computed again, or 0 if two runs may rightly differ.

        Raises:
            ConfigError: `--verify-every` could find nothing, because there are no replicas either.
        """
        every, place = self._protected.context.verify_every, self._generation_context
        if not every or self._device.type == "cpu" or torch.are_deterministic_algorithms_enabled():
            return every
        advice = "call torch.use_deterministic_algorithms(True) before job.protect()"
        if not self._protected.live.placement.is_whole:
            raise ConfigError(f"with shards, --verify-every needs deterministic kernels: {advice}")
        if place.rank == place.generation == 0:
            say(f"--verify-every only compares the replicas. To find wrong gradients, {advice}")
        return 0

    def _name_unverified_start(self) -> None:
        """Say so if this start continues from a stop between two checks."""
        place, point = self._generation_context, self._generation_context.resume_point
        num_steps = point.step % self._repeat_every
        if num_steps and point.is_start and not place.rank and not self._precautions.first_result:
            say(
                f"--verify-every has not verified the steps from {point.step - num_steps} to this "
                f"checkpoint of step {point.step}. If it now names a device that has computed "
                "them, continue from an older checkpoint with --resume-from"
            )

    def _continue_roll_back(self) -> None:
        """Drop what a roll-back has given up, and raise Interrupted if one is still to be made."""
        place, memory = self._generation_context, self._protected.context.memory_checkpoints
        if self._precautions.spike and memory is not None:
            memory.give_up_after(place.resume_point.step)
        reads = place.rank == 0 or self._context.checkpoints is None
        if reads and not isinstance(self._context.client, NoAgent):
            self._steps.leave_with(self._roll_backs.unfinished())

    def roll_back(self, num_steps: int, skip: range | None) -> None:
        """See `Job.roll_back`."""
        self._steps.settle()  # the request is written to disk
        step, skipped = self._steps.step, self._protected.skipped
        if isinstance(self._context.client, NoAgent):
            self._roll_backs.refuse(step, "start the script with resilient-run")
        elif step not in skipped and not self._steps.is_skipped:
            skip = skip or range(step - num_steps, step + 1)
            target = max(min(step - num_steps, skip.start), 0)
            spike = Spike(step, target, ((max(skip.start, 0), skip[-1]),), skipped.steps)
            self._steps.leave_with(self._roll_backs.ask(spike))

    def _begin_step(self) -> None:
        """Keep only the hooks that the next step needs. A healthy step needs none."""
        step, place = self._context.step, self._generation_context
        self._must_repeat = bool(self._repeat_every) and self._is_due(step)
        self._context.repetitions.begin_step(self._place, step, is_repeated=self._must_repeat)
        if step >= self._precautions.watch_until:
            self._end_watch()
        elif self._watch is None:
            batches = partial(describe_batches, self._steps)
            self._watch = StepWatch(self._modules, place, self._device, batches)
        if not (self._watch or self._must_repeat or "backward" in self._context.injector.points):
            self._remove_hooks()
        elif self._gradients is None:
            if self._repeat_every:  # each run must see the gradients at the same point
                self._steps.gradients.weights.hook_now()
            self._gradients = LocalGradients(self._modules, self._see_gradient)

    def _is_due(self, step: int) -> bool:
        """Return whether the ranks must verify this step."""
        first, running = self._precautions.first_result, self._precautions.running_recomputation
        if running is not None and step < running.step:
            return False  # a check would end the generation, whose steps are compared anyway
        if first is not None and step <= first.step:
            return step == first.step
        is_first = step == self._generation_context.resume_point.step
        return (step + 1) % self._repeat_every == 0 or (
            is_first and self._precautions.verifies_at_once
        )

    def _see_gradient(self, name: str, gradient: Tensor) -> Tensor:
        if self._steps.is_in_section or is_capturing(self._device):
            return gradient
        gradient = self._context.injector.spoil(gradient, self._context.step)
        if self._watch is not None:
            self._watch.see_gradient(name, gradient)
        if self._must_repeat:
            self._context.repetitions.see_gradient(name, gradient)
        return gradient

    def _compare_gradients(self, optimizer: Optimizer | None) -> None:
        """Compare the gradients of the first optimizer of a repeated step. Collective.

        Args:
            optimizer: None: this rank has skipped its optimizer, but other ranks may wait for it.
        """
        registry = self._protected.live.registry
        if not self._must_repeat or registry is None:
            return
        self._must_repeat = False
        gradients = {
            name: param.grad
            for entry in registry.optimizers
            for name, param in zip(entry.names, entry.params, strict=True)
            if entry.optimizer is optimizer and param.grad is not None
        }
        repetitions, step = self._context.repetitions, self._context.step
        self._steps.leave_with(repetitions.compare(step, gradients, self._place))

    def _end_step(self) -> None:
        """Raise Interrupted on all ranks if a watched step has poisoned the state of any."""
        step = self._context.step
        if self._watch is None or self._scanned_step == step + 1:
            return
        self._steps.vote_for_step(None)  # other ranks may still wait before their optimizers
        wrong = self._watch.end_step(step, self._protected.poison.in_objects(step + 1))
        self._steps.leave_with(wrong and replace(wrong, was_skipped=self._steps.is_skipped))
        self._scanned_step = step + 1

    def _check_finite(self, votes: bool) -> None:
        steps = self._steps
        if steps.is_made:
            self._end_step()
        if (step := steps.step + steps.is_made) != self._scanned_step:
            steps.leave_with(self._protected.poison.in_objects(step))
            if votes and self._protected.live.placement.num_shards > 1:
                steps.votes.wait_for_all()  # no rank may save its shard if another one is poisoned
            self._scanned_step = step

    def finish(self) -> None:
        """Raise Interrupted if the train function has returned with a poisoned state."""
        poison = self._protected.poison
        self._steps.leave_with(poison.refused or poison.in_committed())

    def _end_watch(self) -> None:
        if self._watch is not None:
            self._watch.close()
        self._watch = None

    def _remove_hooks(self) -> None:
        if self._gradients is not None:
            self._gradients.close()
        self._gradients = None

    def close(self) -> None:
        """Release the objects of the script."""
        self._end_watch()
        self._remove_hooks()
        self._modules = {}
